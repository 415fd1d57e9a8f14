//! Front ends as processes, which clients ask over HTTP.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use futures_util::stream::{StreamExt, unfold};
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Clock};
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use super::{Body, FrontEnds};
use crate::cluster::signal_to;
use crate::processes::Fleet;

/// Pause before a front end that did not start is started again.
const RETRY: Duration = Duration::from_millis(100);

/// Front ends, which end when this is dropped.
pub(super) struct FrontEndProcesses {
    program: PathBuf,
    cluster_file: PathBuf,
    /// Each with its address.
    slots: Mutex<Vec<(Child, String)>>,
}

impl FrontEndProcesses {
    pub(super) async fn start_all(
        program: &Path,
        cluster_file: PathBuf,
        count: usize,
    ) -> Result<Arc<Self>> {
        let all = Self {
            program: program.to_owned(),
            cluster_file,
            slots: Mutex::default(),
        };
        for _ in 0..count {
            let started = all.start_one().await?;
            all.slots.lock().push(started);
        }
        Ok(Arc::new(all))
    }

    async fn start_one(&self) -> Result<(Child, String)> {
        let mut child = Command::new(&self.program)
            .arg("--cluster")
            .arg(&self.cluster_file)
            .args(["-o", "json", "etcd", "--listen", "127.0.0.1:0"])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let mut line = String::new();
        let stdout = child.stdout.take().context("it has an output")?;
        BufReader::new(stdout).read_line(&mut line).await?;
        let printed: Value = serde_json::from_str(&line).context("a front end did not start")?;
        let url = printed["url"].as_str().unwrap_or_default();
        let (_, address) = url.split_once("://").context("it prints its URL")?;
        Ok((child, address.to_owned()))
    }
}

impl Fleet for FrontEndProcesses {
    const NAME: &str = "front end";

    fn count(&self) -> u64 {
        self.slots.lock().len() as u64
    }

    async fn start(&self, slot: usize) -> Result<()> {
        // None starts while all servers are down.
        let started = loop {
            match self.start_one().await {
                Ok(started) => break started,
                Err(_) => Clock::real().sleep(RETRY).await,
            }
        };
        self.slots.lock()[slot] = started;
        Ok(())
    }

    async fn kill(&self, slot: usize) -> Result<()> {
        // It is reaped when the next one takes its slot.
        Ok(self.slots.lock()[slot].0.start_kill()?)
    }

    fn signal(&self, slot: usize, signal: Signal) -> Result<()> {
        signal_to(self.slots.lock()[slot].0.id(), signal)
    }
}

impl FrontEnds for FrontEndProcesses {
    fn count(&self) -> u64 {
        Fleet::count(self)
    }

    fn send(
        &self,
        front_end: u64,
        path: &'static str,
        request: &Value,
    ) -> BoxFuture<'static, Option<Body>> {
        let address = self.slots.lock()[front_end as usize].1.clone();
        post(address, path, request)
    }
}

/// The front ends of machines, by their addresses. They fail with their machines.
pub(super) struct MachineFrontEnds(pub(super) Vec<String>);

impl FrontEnds for MachineFrontEnds {
    fn count(&self) -> u64 {
        self.0.len() as u64
    }

    fn send(
        &self,
        front_end: u64,
        path: &'static str,
        request: &Value,
    ) -> BoxFuture<'static, Option<Body>> {
        post(self.0[front_end as usize].clone(), path, request)
    }
}

fn post(address: String, path: &str, request: &Value) -> BoxFuture<'static, Option<Body>> {
    let request = request.to_string();
    let length = request.len();
    let request = format!("POST /v3/{path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{request}");
    Box::pin(async move {
        let mut stream = TcpStream::connect(address).await.ok()?;
        stream.write_all(request.as_bytes()).await.ok()?;
        let mut reader = BufReader::new(stream);
        let mut line = String::new();
        while line != "\r\n" {
            line.clear();
            if reader.read_line(&mut line).await.ok()? == 0 {
                return None;
            }
        }
        let chunks = unfold(reader, |mut reader| async move {
            let chunk = Bytes::copy_from_slice(reader.fill_buf().await.ok()?);
            reader.consume(chunk.len());
            (!chunk.is_empty()).then_some((chunk, reader))
        });
        Some(chunks.boxed())
    })
}
