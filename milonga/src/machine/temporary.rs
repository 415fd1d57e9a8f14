//! `milonga start --temporary`: a machine for a user's tests, which leaves nothing behind.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use serde_json::{Map, json};
use tempfile::TempDir;

use super::settings::MachineSettings;
use crate::dev::CLUSTER_FILE;
use crate::failure::{Failure, Outcome};
use crate::output::{OutputFormat, line};
use crate::serve::front_ends::plan::AskedFrontend;
use crate::serve::front_ends::table::FRONT_ENDS;

/// The front ends that it runs if the flags name none.
const USUAL_FRONT_ENDS: [&str; 3] = ["etcd", "kafka", "console"];

/// Gives `settings` a directory, ports and front ends, and prints those. The directory is deleted
/// when the result is dropped.
pub(super) fn prepare(settings: &mut MachineSettings, output: OutputFormat) -> Outcome<TempDir> {
    let folder = TempDir::with_prefix("milonga-").map_err(Failure::failed)?;
    folder.path().clone_into(&mut settings.dir);
    settings.new_cluster = true;

    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|it| it.local_addr());
    settings.listen = socket.map_err(Failure::failed)?.to_string().parse()?;

    let asked = &mut settings.front_ends.asked.0;
    if asked.is_empty() {
        let usual = FRONT_ENDS
            .iter()
            .filter(|it| USUAL_FRONT_ENDS.contains(&it.name));
        asked.extend(usual.map(|kind| AskedFrontend {
            kind,
            listen: kind.in_dev.1.parse().expect("it is an address"),
            options: vec![],
        }));
    }
    for front_end in &mut *asked {
        front_end.allow_anonymous_changes();
    }
    choose_ports(asked).map_err(Failure::failed)?;

    let addresses = asked.iter().map(|it| (it.kind.name, it.listen.to_string()));
    let file = folder.path().join(CLUSTER_FILE).display().to_string();
    let facts: Vec<_> = addresses.chain([("cluster", file)]).collect();
    if output.is_json() {
        let object: Map<_, _> = facts
            .iter()
            .map(|(key, it)| ((*key).to_owned(), json!(it)))
            .collect();
        output.one(&object, String::new)?;
    } else {
        facts
            .iter()
            .try_for_each(|(key, value)| line(&format!("{key:8} {value}")))?;
    }
    Ok(folder)
}

/// Replaces each port 0 by a free one.
fn choose_ports(asked: &mut [AskedFrontend]) -> std::io::Result<()> {
    let mut held = vec![];
    for listen in asked.iter_mut().map(|it| &mut it.listen) {
        if listen.port() == 0 {
            let bound = TcpListener::bind(*listen)?;
            *listen = SocketAddr::new(listen.ip(), bound.local_addr()?.port());
            held.push(bound);
        }
    }
    Ok(())
}
