//! Generated files of a dev cluster: certificates, server configurations and cluster files.

use std::path::Path;

use milonga_client::ClusterConfig;
use milonga_host::{Clock, Random};
use milonga_wire::{Role as Certified, ServerName};
use toml::{Table, Value};

use super::folder::{CLUSTER_FILE, config_file, write_file};
use super::plan::{DevPlan, PlannedServer};
use crate::failure::{Failure, Outcome};
use crate::serve::ServerRole;

/// Validity of certificates, longer than a dev cluster lasts.
const DAYS: u32 = 3_650;
/// Maximum size of a log unit's files: a dev cluster has many units on one disk.
const FILE_BYTES: i64 = 32 << 20;
/// Client certificates; commands use the first by default.
const CLIENTS: [(&str, Certified); 5] = [
    ("admin", Certified::Admin),
    ("control", Certified::Control),
    ("trusted", Certified::Trusted),
    ("writer", Certified::Writer),
    ("reader", Certified::Reader),
];
/// Name of the certificate that all caretakers share.
const CARETAKER: &str = "caretaker";

/// Options of the caretakers, valid until the next start.
#[derive(Copy, Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "For tests")]
pub(crate) struct CaretakerOptions {
    /// Runs no caretakers this time, so failed servers are replaced only by clients with a control
    /// certificate.
    #[arg(long)]
    no_caretaker: bool,
    /// Milliseconds for which a removed log unit must answer before a caretaker takes it back
    /// [default: 60000].
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u32).range(1..))]
    return_after_ms: Option<u32>,
}

/// Creates missing files and updates the configurations.
pub(super) fn prepare(
    dir: &Path,
    plan: &DevPlan,
    care: CaretakerOptions,
    clock: &Clock,
    random: &Random,
) -> Outcome {
    let certs = dir.join("certs");
    if !certs.join("ca.pem").exists() {
        milonga_certs::create_authority(&certs, clock, random, DAYS, true)?;
    }

    for (name, role) in CLIENTS {
        issue(&certs, name, role, clock)?;
    }
    issue(&certs, CARETAKER, Certified::Control, clock)?;

    for server in &plan.servers {
        let role = match server.role {
            ServerRole::Layout => Certified::Layout,
            ServerRole::Sequencer => Certified::Sequencer,
            ServerRole::LogUnit => Certified::LogUnit,
        };
        issue(&certs, &server.name, role, clock)?;
        let text = settings(plan, server, care).to_string();
        for folder in ["config", "logs"] {
            let folder = dir.join(folder);
            std::fs::create_dir_all(&folder).map_err(|why| Failure::file(&folder, why))?;
        }
        write_file(&config_file(dir, &server.name), &text)?;
    }

    for (name, _) in CLIENTS {
        write_cluster(dir, plan, name)?;
    }
    Ok(())
}

fn issue(certs: &Path, name: &str, role: Certified, clock: &Clock) -> Outcome {
    if certs.join(format!("{name}.pem")).exists() {
        return Ok(());
    }
    let name: ServerName = name.parse()?;
    milonga_certs::issue(
        certs,
        &milonga_certs::ClusterMember::new(role, name),
        clock,
        DAYS,
        true,
    )?;
    Ok(())
}

/// Configuration of a server; its paths are relative to its folder.
fn settings(plan: &DevPlan, server: &PlannedServer, care: CaretakerOptions) -> Table {
    let layout = plan.layout_servers().into_iter().map(String::from);
    let mut keys: Vec<(&str, Value)> = vec![
        ("name", server.name.as_str().into()),
        ("listen", server.address().into()),
        ("admin", server.address().into()),
        ("layout", layout.collect::<Vec<_>>().into()),
        ("certs", "../certs".into()),
    ];

    if server.role != ServerRole::Sequencer {
        keys.push(("dir", format!("../{}", server.name).into()));
    }
    match server.role {
        ServerRole::Sequencer => {}
        ServerRole::LogUnit => keys.push(("file-bytes", FILE_BYTES.into())),
        ServerRole::Layout => {
            let return_after = care
                .return_after_ms
                .map(|millis| ("return-after-ms", millis.into()));
            keys.extend(return_after);
            keys.extend([
                ("caretaker", (!care.no_caretaker).into()),
                ("caretaker-cert", format!("../certs/{CARETAKER}.pem").into()),
                ("caretaker-key", format!("../certs/{CARETAKER}.key").into()),
            ]);
        }
    }

    keys.into_iter()
        .map(|(key, value)| (key.to_owned(), value))
        .collect()
}

/// Writes the cluster file of a client certificate; that of the admin has the default name.
fn write_cluster(dir: &Path, plan: &DevPlan, name: &str) -> Outcome {
    let certs = Path::new("certs");
    let config = ClusterConfig {
        layout: plan.layout_servers(),
        ca: certs.join("ca.pem"),
        cert: certs.join(format!("{name}.pem")),
        key: certs.join(format!("{name}.key")),
        deadline_ms: None,
        call_ms: None,
        return_after_ms: None,
    };

    let path = match name {
        "admin" => dir.join(CLUSTER_FILE),
        name => dir.join(format!("{name}.toml")),
    };
    let text = toml::to_string(&config).expect("a cluster file is a table of texts and numbers");
    write_file(&path, &text)
}
