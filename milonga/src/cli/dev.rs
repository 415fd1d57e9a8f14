//! `milonga dev`: a local cluster, and its servers one by one.

use std::path::{Path, PathBuf};

use clap::Subcommand;

use super::connect::DEV_DIR;
use super::context::{CommandContext, block_on};
use crate::dev::{self, ControlRequest, ControlVerb, DevOptions};
use crate::failure::{Failure, Outcome};
use crate::output::printed;
use crate::serve::local_path::local_path;

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  milonga dev --dir /tmp/m
  milonga dev --writes chain
  milonga dev --chains 1 --replicas 2 --layout-servers 1
  milonga dev restart unit-2")]
pub(super) struct DevArguments {
    #[command(subcommand)]
    verb: Option<DevCommand>,
    /// Directory of the cluster; an existing cluster is started again [default: milonga-dev; for
    /// `restart` and `stop` the folder of the cluster file, if there is one].
    #[arg(long, global = true, value_parser = local_path())]
    dir: Option<PathBuf>,
    #[command(flatten)]
    options: DevOptions,
    /// Dies with the parent process, which has this id, so that a test leaves no server behind.
    #[arg(long, value_name = "PID", help_heading = "For tests")]
    parent: Option<u32>,
}

#[derive(Debug, Subcommand)]
enum DevCommand {
    /// Restarts a server, or starts a stopped one.
    #[command(after_help = "Example:
  milonga dev restart sequencer-1 --kill
  milonga dev restart unit-2 --program ../next/milonga    # test two builds together")]
    Restart {
        #[command(flatten)]
        one: ServerArgument,
        /// Runs this build of `milonga` until the server's next start.
        #[arg(long, value_name = "FILE")]
        program: Option<PathBuf>,
    },
    /// Stops a server.
    #[command(after_help = "Example:
  milonga dev stop unit-2")]
    Stop(ServerArgument),
}

#[derive(Debug, clap::Args)]
struct ServerArgument {
    /// Name of the server, as in `processes.json`.
    name: String,
    /// Kills the server instead of draining it.
    #[arg(long)]
    kill: bool,
}

impl DevArguments {
    pub(super) fn run(self, context: &CommandContext) -> Outcome {
        if let Some(verb) = &self.verb {
            return verb.run(context, &self.running(context));
        }
        if let Some(parent) = self.parent {
            crate::serve::end_with(parent)?;
        }
        let dir = self.dir.unwrap_or_else(|| DEV_DIR.into());
        block_on(context, self.options.run_until_signal(&dir))
    }

    /// The directory of the cluster that `restart` and `stop` address.
    fn running(&self, context: &CommandContext) -> PathBuf {
        let beside_file = || {
            let folder = context.cluster.path().ok()?.parent()?.to_owned();
            folder.join("processes.json").exists().then_some(folder)
        };
        let given = self.dir.clone();
        given.or_else(beside_file).unwrap_or_else(|| DEV_DIR.into())
    }
}

impl DevCommand {
    fn run(&self, context: &CommandContext, dir: &Path) -> Outcome {
        let (verb, one, program, done) = match self {
            Self::Restart { one, program } => {
                (ControlVerb::Restart, one, program.as_ref(), "runs again")
            }
            Self::Stop(one) => (ControlVerb::Stop, one, None, "is stopped"),
        };
        let find = |program: &PathBuf| {
            let found = program.canonicalize();
            found.map_err(|why| Failure::file(program, why))
        };

        let ServerArgument { name, kill } = one;
        let asked = ControlRequest {
            verb,
            name: name.clone(),
            kill: *kill,
            program: program.map(find).transpose()?,
        };

        let pid = dev::ask(dir, &asked)?;
        let text = || format!("{name} {done}");
        context.output.one(&printed! { name, pid }, text)
    }
}
