//! The runner as a program, for scripts.
//!
//! `runner serve` owns the processes, so they outlive the script that asks for a start. A request
//! sends it its command line through a socket in its folder, and waits for the answer.

mod cluster;

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::{Parser, Subcommand};
use runner::{Disk, Network};

use crate::cluster::{Cluster, ClusterFlags, Request};

const SOCKET: &str = "runner.sock";
/// Begins the answer to a request that has succeeded.
const DONE: &str = "done\n";

/// Runs a cluster for a test. `DIR/cluster` has its cluster files and certificates.
#[derive(Parser)]
#[command(after_help = "Example:
  export RUNNER_DIR=$(mktemp -d)
  runner serve milonga -- '--etcd 127.0.0.1:2371' '--etcd 127.0.0.1:2372' '' &
  runner kill 1      # once `serve` has printed `ready`
  runner start 1
  runner stop")]
struct Cli {
    /// Folder for all directories and messages.
    #[arg(long, env = "RUNNER_DIR", default_value = ".")]
    dir: PathBuf,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Forms a cluster, prints `ready`, and serves the other commands.
    Serve(ClusterFlags),
    #[command(flatten)]
    Request(Request),
    /// Manages the loop disk at a mount point.
    Disk {
        path: PathBuf,
        #[command(subcommand)]
        verb: DiskVerb,
    },
    /// Manages network namespaces. The name is `PID-NUMBER`, with the process that owns them.
    Network {
        name: String,
        #[command(subcommand)]
        verb: NetworkVerb,
    },
}

#[derive(Subcommand)]
enum DiskVerb {
    /// Mounts an empty file system.
    Create { size_bytes: u64 },
    /// Drops all unsynced writes, and makes later ones fail.
    ShutDown,
    /// Makes it work again, once its processes are killed.
    Remount,
    /// Detaches it.
    Unmount,
}

#[derive(Subcommand)]
enum NetworkVerb {
    /// Creates the router.
    Create,
    /// Gives a node a new namespace. Prints its address and the namespace's file.
    PowerOn { node: usize },
    /// Takes the link of a node down, and kills its processes.
    CutPower { node: usize },
    /// Drops the packets that match a selector of `ip rule`.
    Block { selector: String },
    /// Reverts `block`.
    Unblock { selector: String },
    /// Deletes all nodes, and kills their processes.
    Delete,
}

fn main() -> Result<()> {
    let Cli { dir, verb } = Cli::parse();
    match verb {
        Verb::Serve(flags) => serve(&dir, flags),
        Verb::Request(_) => send_request(&dir),
        Verb::Disk { path, verb } => manage_disk(&Disk(path), verb),
        Verb::Network { name, verb } => manage_network(&Network(name), verb),
    }
}

fn serve(dir: &Path, flags: ClusterFlags) -> Result<()> {
    std::fs::create_dir_all(dir)?;
    let listener = UnixListener::bind(dir.join(SOCKET)).context("the folder was used before")?;
    let mut cluster = Cluster::form(dir, flags)?;
    writeln!(io::stdout(), "ready")?;

    // A script that took too long may be killed at any point of its request.
    loop {
        let (mut client, _) = listener.accept()?;
        let Ok(request) = read_request(&client) else {
            continue;
        };

        let _ = match cluster.handle(&request) {
            Ok(output) => write!(client, "{DONE}{output}"),
            Err(error) => write!(client, "{error:#}"),
        };
        if matches!(request, Request::Stop) {
            return Ok(());
        }
    }
}

fn send_request(dir: &Path) -> Result<()> {
    let mut server =
        UnixStream::connect(dir.join(SOCKET)).context("`runner serve` does not run")?;
    let words: Vec<String> = std::env::args().collect();
    writeln!(server, "{}", serde_json::to_string(&words)?)?;

    let answer = io::read_to_string(server)?;
    let Some(output) = answer.strip_prefix(DONE) else {
        bail!("{}: {answer}", words[1..].join(" "));
    };
    Ok(write!(io::stdout(), "{output}")?)
}

fn read_request(client: &UnixStream) -> Result<Request> {
    let mut line = String::new();
    BufReader::new(client).read_line(&mut line)?;

    let words: Vec<String> = serde_json::from_str(&line)?;
    let Verb::Request(request) = Cli::try_parse_from(words)?.verb else {
        bail!("it is no request");
    };
    Ok(request)
}

fn manage_disk(disk: &Disk, verb: DiskVerb) -> Result<()> {
    match verb {
        // A small disk would otherwise get smaller blocks than a real one.
        DiskVerb::Create { size_bytes } => disk.create(size_bytes, &["-T", "default"]),
        DiskVerb::ShutDown => disk.shut_down(),
        DiskVerb::Remount => disk.remount(),
        DiskVerb::Unmount => disk.unmount(),
    }
}

fn manage_network(network: &Network, verb: NetworkVerb) -> Result<()> {
    match verb {
        NetworkVerb::Create => network.create(),
        NetworkVerb::PowerOn { node } => {
            network.power_on(node)?;
            let (host, namespace) = (Network::host(node), network.namespace(node));
            Ok(writeln!(io::stdout(), "{host} {}", namespace.display())?)
        }
        NetworkVerb::CutPower { node } => network.cut_power(node),
        NetworkVerb::Block { selector } => network.set_blocked(&selector, true),
        NetworkVerb::Unblock { selector } => network.set_blocked(&selector, false),
        NetworkVerb::Delete => network.delete(),
    }
}
