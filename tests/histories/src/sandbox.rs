//! Network and mount namespaces for runs with real faults, and the programs that make the faults.

use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail};
use runner::Network;

/// The environment variable of a process that runs in its own namespaces.
const ALONE: &str = "MILONGA_HISTORIES_ALONE";

/// Required programs: each with arguments that always succeed, and its package.
const NEEDED: [(&str, &[&str], &str); 6] = [
    (
        "unshare",
        &["--net", "--mount", "true"],
        "util-linux, and root",
    ),
    ("mkfs.ext4", &["-V"], "e2fsprogs"),
    ("faketime", &["-f", "+1d", "true"], "faketime"),
    ("ip", &["link"], "iproute2"),
    ("nft", &["--version"], "nftables"),
    ("strace", &["-V"], "strace"),
];

/// Runs this program again in its own network and mount namespaces. Returns `None` if it runs there
/// already.
///
/// # Errors
/// If a required program or permission is missing.
pub fn run_in_namespaces() -> Result<Option<ExitCode>> {
    if std::env::var_os(ALONE).is_some() {
        run("ip", &["link", "set", "lo", "up"])?;
        let table = "add table inet histories; \
            add chain inet histories lost { type filter hook input priority 0; }";
        run("nft", &[table])?;
        return Ok(None);
    }
    for (program, args, package) in NEEDED {
        run(program, args).with_context(|| format!("`{program}` is needed ({package})"))?;
    }
    run_again(Command::new("unshare").args(["--net", "--mount"]), "1").map(Some)
}

/// The network of [`run_on_router`], in the process that it has started.
pub fn own_network() -> Option<Network> {
    std::env::var(ALONE).ok().map(Network)
}

/// Runs this program again, with its own mounts, on the router of a new network with `nodes`.
///
/// # Errors
/// If a required program or permission is missing.
pub fn run_on_router(nodes: usize) -> Result<ExitCode> {
    let network = Network(format!("{}-0", std::process::id()));
    network.create().context("root and iproute2 are needed")?;
    (1..=nodes).try_for_each(|node| network.power_on(node))?;
    network.configure(Network::ROUTER, "link set lo up")?;

    let router = format!("--net={}", network.namespace(Network::ROUTER).display());
    let ended = run_again(
        Command::new("nsenter").args([&router, "unshare", "--mount"]),
        &network.0,
    );
    network.delete()?;
    ended
}

/// Runs this program with its arguments under `wrapper`, with `mark` as the value of [`ALONE`].
fn run_again(wrapper: &mut Command, mark: &str) -> Result<ExitCode> {
    let status = wrapper
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(ALONE, mark)
        .status()?;
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(code.map_or(ExitCode::FAILURE, ExitCode::from))
}

pub(super) fn run(program: &str, args: &[&str]) -> Result<()> {
    let output = Command::new(program).args(args).output()?;
    if !output.status.success() {
        bail!(
            "{program}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(())
}
