//! An ensemble of three ZooKeepers. One session.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::process::Command;
use zookeeper_client::{Acls, Client, CreateMode, Error};

use super::{Operation, Running, System, key};
use crate::servers::{Servers, port, until_ready};

/// Paths of Debian's package and of the project's archive.
const PLACES: [&str; 2] = [
    "/usr/share/zookeeper/bin/zkServer.sh",
    "/opt/zookeeper/bin/zkServer.sh",
];

struct Zookeeper {
    client: Client,
    value: Bytes,
}

fn program() -> Option<PathBuf> {
    PLACES
        .iter()
        .map(PathBuf::from)
        .find(|place| place.exists())
}

pub(super) async fn missing() -> Option<String> {
    program()
        .is_none()
        .then(|| format!("there is no {}", PLACES[0]))
}

pub(super) async fn start(dir: &Path, value: Bytes) -> Result<Running> {
    let program = program().context("it was there a moment ago")?;
    let mut servers = Servers::default();
    let ports = [
        [port()?, port()?, port()?],
        [port()?, port()?, port()?],
        [port()?, port()?, port()?],
    ];
    let members: String = ports
        .iter()
        .enumerate()
        .map(|(number, [_, quorum, election])| {
            format!("server.{number}=127.0.0.1:{quorum}:{election}\n")
        })
        .collect();
    for (number, [client, _, _]) in ports.iter().enumerate() {
        let home = dir.join(number.to_string());
        std::fs::create_dir(&home)?;
        std::fs::write(home.join("myid"), number.to_string())?;
        let config = home.join("zoo.cfg");
        let text = format!(
            "tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir={}\nclientPort={client}\nadmin.enableServer=false\n{members}",
            home.display()
        );
        std::fs::write(&config, text)?;
        let mut command = Command::new(&program);
        command
            .arg("start-foreground")
            .arg(&config)
            .env("ZOO_LOG_DIR", &home);
        servers.start(&mut command, &home.join("said"))?;
    }
    let address = format!("127.0.0.1:{}", ports[0][0]);
    let client = until_ready(async || Ok(Client::connect(&address).await?)).await?;
    let system = Arc::new(Zookeeper { client, value });
    Ok(Running { system, servers })
}

impl System for Zookeeper {
    fn offers(&self, operation: Operation) -> bool {
        !matches!(operation, Operation::Scan | Operation::Watch)
    }

    fn prepare(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            for number in 0..super::KEYS {
                let path = format!("/{}", key(number));
                let options = CreateMode::Persistent.with_acls(Acls::anyone_all());
                match self.client.create(&path, b"", &options).await {
                    Ok(_) => {}
                    Err(Error::NodeExists) => break,
                    Err(error) => bail!(error),
                }
            }
            Ok(())
        })
    }

    fn operate(&self, operation: Operation, number: u64) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let path = format!("/{}", key(number));
            match operation {
                Operation::Append => {
                    let options = CreateMode::PersistentSequential.with_acls(Acls::anyone_all());
                    self.client.create("/log-", &self.value, &options).await?;
                }
                Operation::Put => drop(self.client.set_data(&path, &self.value, None).await?),
                Operation::Get => drop(self.client.get_data(&path).await?),
                Operation::Scan | Operation::Watch => bail!("it does not offer that"),
            }
            Ok(1)
        })
    }
}
