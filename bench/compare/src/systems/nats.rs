//! Three NATS servers with JetStream, a stream of three replicas, each message synced. One
//! connection.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, bail};
use async_nats::jetstream::{self, Context, stream};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::process::Command;

use super::{Operation, Running, System};
use crate::servers::{self, Servers, port, until_ready};

struct Nats {
    context: Context,
    value: Bytes,
}

/// Skips servers before 2.10, which do not sync what they acknowledge, whatever their settings.
pub(super) async fn missing() -> Option<String> {
    if let Some(why) = servers::missing("nats-server".as_ref(), "--version").await {
        return Some(why);
    }
    let said = servers::version("nats-server", "--version").await.ok()?;
    let mut parts = said
        .rsplit_once('v')?
        .1
        .split('.')
        .map(|part| part.parse::<u32>().unwrap_or(0));
    let version = (parts.next()?, parts.next()?);
    (version < (2, 10)).then(|| {
        format!("{said} cannot sync each message (`sync_interval: always` came with 2.10)")
    })
}

pub(super) async fn start(dir: &Path, value: Bytes) -> Result<Running> {
    let mut servers = Servers::default();
    let ports = [(port()?, port()?), (port()?, port()?), (port()?, port()?)];
    let routes: Vec<String> = ports
        .iter()
        .map(|(_, route)| format!("\"nats://127.0.0.1:{route}\""))
        .collect();
    for (number, (client, route)) in ports.iter().enumerate() {
        let config = dir.join(format!("{number}.conf"));
        let store = dir.join(number.to_string());
        let text = format!(
            "server_name: n{number}\nlisten: \"127.0.0.1:{client}\"\n\
             jetstream {{ store_dir: \"{}\", sync_interval: always }}\n\
             cluster {{ name: compared, listen: \"127.0.0.1:{route}\", routes: [{}] }}\n",
            store.display(),
            routes.join(", ")
        );
        std::fs::write(&config, text)?;
        let mut command = Command::new("nats-server");
        command.arg("-c").arg(&config);
        servers.start(&mut command, &dir.join(format!("{number}.log")))?;
    }
    let address = format!("nats://127.0.0.1:{}", ports[0].0);
    let context = until_ready(async || {
        let client = async_nats::connect(&address).await?;
        let context = jetstream::new(client);
        let wanted = stream::Config {
            name: "log".to_owned(),
            subjects: vec!["log".to_owned()],
            storage: stream::StorageType::File,
            num_replicas: 3,
            ..stream::Config::default()
        };
        context.get_or_create_stream(wanted).await?;
        Ok(context)
    })
    .await?;
    let system = Arc::new(Nats { context, value });
    Ok(Running { system, servers })
}

impl System for Nats {
    fn offers(&self, operation: Operation) -> bool {
        operation == Operation::Append
    }

    fn operate(&self, operation: Operation, _: u64) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            if operation != Operation::Append {
                bail!("only appends are compared");
            }
            self.context
                .publish("log", self.value.clone())
                .await?
                .await?;
            Ok(1)
        })
    }
}
