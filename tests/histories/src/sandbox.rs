//! Network and mount namespaces for runs with real faults, and the programs that make the faults.

use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail};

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
    let mut again = Command::new("unshare");
    let again = again
        .args(["--net", "--mount"])
        .arg(std::env::current_exe()?);
    let status = again
        .args(std::env::args_os().skip(1))
        .env(ALONE, "1")
        .status()?;
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(Some(code.map_or(ExitCode::FAILURE, ExitCode::from)))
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
