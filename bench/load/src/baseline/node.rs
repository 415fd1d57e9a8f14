//! A bare server process: `milonga bench bare-server`.

use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use milonga_host::quic::{ByteReceiver, ByteSender, ByteService};
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, FsDisk};
use tokio::io::AsyncReadExt;

use super::disk::PreallocatedFile;
use super::frames::{BareRequest, FrameSplitter, ID, request_bytes};
use super::{BareEndpoint, credential_files, failed};
use crate::error::Outcome;

/// Arguments of a bare server.
#[derive(Clone, Debug, clap::Args)]
pub struct BareServerArgs {
    /// Reaction to a request.
    #[arg(long, value_enum)]
    kind: NodeKind,
    /// Name of the server.
    name: String,
    /// Directory with `ca.pem`, `NAME.pem` and `NAME.key`. Data goes to the folder `NAME` in it.
    dir: PathBuf,
}

/// Reactions of a bare server to a request.
#[derive(Copy, Clone, Debug, Eq, PartialEq, clap::ValueEnum)]
pub(crate) enum NodeKind {
    /// Answers at once.
    Echo,
    /// Answers after a durable write.
    Write,
}

impl NodeKind {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Echo => "echo",
            Self::Write => "write",
        }
    }
}

/// Runs a bare server on the calling thread until stdin closes. It first prints its address.
///
/// # Errors
/// If its certificate, its folder or a socket cannot be opened.
pub async fn serve_bare(args: &BareServerArgs) -> Outcome {
    let node = BareEndpoint::open(&credential_files(&args.dir, &args.name))?;
    let ring = match args.kind {
        NodeKind::Echo => None,
        NodeKind::Write => {
            let disk = FsDisk::at(&args.dir.join(&args.name)).map_err(failed)?;
            Some(PreallocatedFile::create(&disk, "ring").map_err(failed)?)
        }
    };
    let state = BareState { ring, count: 0 };
    let service = Arc::new(BareService(Arc::new(Mutex::new(state))));
    let listen = "127.0.0.1:0".parse().expect("it is an address");
    let handle = node
        .transport
        .serve_bytes(&listen, service)
        .await
        .map_err(failed)?;
    writeln!(std::io::stdout(), "{}", handle.local_address()).map_err(failed)?;
    // The parent writes nothing and holds the other end until it exits.
    let _ = tokio::io::stdin().read(&mut [0]).await;
    Ok(())
}

struct BareService(Arc<Mutex<BareState>>);

struct BareState {
    /// The file to write to, if any.
    ring: Option<PreallocatedFile>,
    /// Requests so far, which a bare sequencer issues as positions.
    count: u64,
}

impl ByteService for BareService {
    fn serve(&self, send: ByteSender, receive: ByteReceiver) -> BoxFuture<'static, ()> {
        let state = self.0.clone();
        Box::pin(async move {
            if let Err(why) = serve(&state, send, receive).await {
                tracing::debug!(%why, "a bare stream ended");
            }
        })
    }
}

/// Handles all received requests as a group: one write, one sync, one write of answers.
async fn serve(
    state: &Mutex<BareState>,
    mut send: ByteSender,
    mut receive: ByteReceiver,
) -> Result<(), String> {
    let mut cutter = FrameSplitter::default();
    let mut answers = BytesMut::new();
    let mut parts: Vec<Bytes> = vec![];
    loop {
        let mut broken = None;
        let goes_on = receive
            .read(|chunk| {
                let mut state = state.lock();
                let fed = cutter.feed(&chunk, request_bytes, |frame| {
                    state.take(&BareRequest::of(frame), &mut answers);
                });
                broken = fed.err().or(broken.take());
            })
            .await?;
        if let Some(why) = broken {
            return Err(why);
        }
        if !answers.is_empty() {
            state.lock().commit()?;
            parts.push(answers.split().freeze());
            send.write(&mut parts).await?;
        }
        if !goes_on {
            return Ok(());
        }
    }
}

impl BareState {
    fn take(&mut self, asked: &BareRequest<'_>, answers: &mut BytesMut) {
        self.count += 1;
        if let Some(ring) = &mut self.ring {
            ring.push(asked.id, asked.behind);
        }
        answers.put_u64_le(asked.id);
        let mut more = (asked.answered as usize).saturating_sub(ID);
        if more >= 8 {
            answers.put_u64_le(self.count);
            more -= 8;
        }
        answers.put_bytes(0, more);
    }

    fn commit(&mut self) -> Result<(), String> {
        match &mut self.ring {
            Some(ring) => ring.commit().map_err(|error| error.to_string()),
            None => Ok(()),
        }
    }
}
