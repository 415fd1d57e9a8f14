//! `milonga node`: the machines of a cluster that consists of `milonga start`.

use std::path::PathBuf;
use std::time::Duration;

use indicatif::BinaryBytes;
use milonga_client::control::membership::{MembershipError, MembershipPreview};
use milonga_client::control::transfer::{is_restored, pending_restore};
use milonga_client::control::{caretaking, membership};
use milonga_client::{Log, ServerFailure};
use milonga_host::join_all;
use milonga_node::JoinToken;
use milonga_node::status::{MachineRow, machine_rows};
use milonga_wire::limits::TOKEN_SECONDS_MAX;
use milonga_wire::{
    Address, Layout, MachineEntry, MachineReply, MachineRequest, MachineState, Refusal, ServerName,
    Term, WriteMode,
};

use super::context::CommandContext;
use super::genesis::print_layout;
use super::trust;
use super::trust::MachineClients;
use crate::dev::write_mode::{DEFAULT_WRITES, write_mode};
use crate::failure::{Failure, Outcome};
use crate::machine::request_founding;
use crate::output::{counted, make_stdout_private, notice, or_dash, printed, progress, show_on};
use crate::serve::front_ends::restore::{BackupToRestore, check_base_archive, restore_on_machine};

/// Pause between two polls of a change that caretakers carry out.
const POLL_PAUSE: Duration = Duration::from_millis(250);
/// Interval of messages that say what a command waits for.
const NOTICE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Subcommand)]
pub(super) enum NodeCommand {
    /// Prints a token with which one machine can join, once.
    #[command(after_help = "Example:
  milonga node token
  milonga start --dir data --listen 10.0.0.2:7000 --join TOKEN      # on the new machine
  milonga node token --revoke TOKEN")]
    Token {
        /// Time for which the token can be used, at most `7d`.
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_validity)]
        valid: u32,
        /// Revokes this unused token instead. `milonga certs replace` ends all tokens at once.
        #[arg(long, value_name = "TOKEN", conflicts_with = "valid")]
        revoke: Option<String>,
    },
    /// Lists the machines, with their states and their shares.
    #[command(after_help = "Example:
  milonga node list")]
    List,
    /// Moves all data and roles of a machine to the others. It stays a member, with its front ends.
    #[command(after_help = "Example:
  milonga node drain node-4 --plan
  milonga node drain node-4")]
    Drain(MachineChange),
    /// Lets a drained machine take its share again.
    #[command(after_help = "Example:
  milonga node resume node-4")]
    Resume {
        /// The machine: its name or its address.
        machine: String,
    },
    /// Drains a machine, or rebuilds the share of a dead one, and removes it permanently.
    ///
    /// The other machines then replace the authority, so that its directory gives no access. All
    /// join tokens end. The certificates that it has issued for clients stay valid.
    #[command(after_help = "Example:
  milonga node remove node-4 --plan
  milonga node remove node-4")]
    Remove(MachineChange),
    /// Begins a cluster of machines that run as services, or have certificates from outside.
    ///
    /// With `--dir`, the next start on that directory begins the cluster. Without, all machines in
    /// the cluster file must run, with certificates from outside and with empty directories. If one
    /// of them has a cluster, nothing changes.
    #[command(after_help = "Example:
  milonga node init --dir /var/lib/milonga    # then start the service
  milonga node init --deadline 5m
  milonga node init --restore s3://backups/milonga")]
    Init {
        /// The empty directory of the first machine, which makes an authority of its own.
        #[arg(long, value_name = "DIR", conflicts_with_all = ["writes", "restore"])]
        dir: Option<PathBuf>,
        /// Order in which clients write to the units of a chain.
        #[arg(long, value_name = "MODE", value_parser = write_mode(), default_value_t = DEFAULT_WRITES)]
        writes: WriteMode,
        #[command(flatten)]
        backup: BackupToRestore,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct MachineChange {
    /// The machine: its name or its address.
    machine: String,
    /// Shows what would move, and changes nothing.
    #[arg(long)]
    plan: bool,
    /// Returns at once. The cluster carries the change out by itself, as it does after Ctrl-C.
    #[arg(long, conflicts_with = "plan")]
    no_wait: bool,
}

fn parse_validity(text: &str) -> Result<u32, &'static str> {
    let seconds = humantime::parse_duration(text)
        .ok()
        .and_then(|it| u32::try_from(it.as_secs()).ok());
    let seconds = seconds.filter(|it| (1..=TOKEN_SECONDS_MAX).contains(it));
    seconds.ok_or("expected a time from 1s to 7d, such as 10m")
}

impl NodeCommand {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        if let Self::Init { dir: Some(dir), .. } = &self {
            request_founding(dir)?;
            let text = || format!("the next start on {} begins a new cluster", dir.display());
            return context.output.one(&printed! { dir }, text);
        }

        let log = context.cluster.connect_passive(None)?;
        match self {
            Self::Token {
                revoke: Some(token),
                ..
            } => {
                let token = JoinToken::decode(&token).map_err(|_| {
                    Failure::usage("the value of `--revoke` is not a whole token; expected the one line that `milonga node token` prints")
                })?;
                trust::revoke(context, &token.pair.certificate).await
            }
            Self::Token { valid, .. } => token(context, &log, valid).await,
            Self::List => list(context, &log).await,
            Self::Drain(change) => change.run(context, &log, MachineState::Draining).await,
            Self::Remove(change) => change.run(context, &log, MachineState::Removing).await,
            Self::Resume { machine } => {
                let newest = log.newest_layout().await?;
                let name = &membership::find_machine(&newest.layout, &machine)?.name;
                membership::set_machine_state(&log, name, MachineState::Active).await?;
                let state = MachineState::Active;
                context.output.one(&printed! { name, state }, || {
                    format!("{name} takes its share again")
                })
            }
            Self::Init { writes, backup, .. } => {
                Box::pin(init(context, &log, writes, &backup)).await
            }
        }
    }
}

async fn token(context: &CommandContext, log: &Log, valid_seconds: u32) -> Outcome {
    make_stdout_private()?;
    let newest = log.newest_layout().await?;
    let mut failure = Failure::from(MembershipError::NoMachines);
    let mut has_reason = false;
    for machine in newest.layout.machines.members() {
        let request = MachineRequest::IssueToken { valid_seconds };
        match membership::ask_machine(log, &machine.address, request).await {
            Ok(MachineReply::Token(token)) => {
                let token = token.0;
                return context
                    .output
                    .one(&printed! { token: &token }, || token.clone());
            }
            Err(refused @ ServerFailure::Refused(_, Refusal::WrongRole { .. })) => {
                return Err(refused.into());
            }
            // One machine's reason says more than another's silence.
            Err(refused @ ServerFailure::Refused(_, Refusal::Declined { .. })) => {
                (failure, has_reason) = (refused.into(), true);
            }
            _ if has_reason => {}
            Ok(_) => failure = Failure::failed(format!("{} runs another version", machine.name)),
            Err(other) => failure = other.into(),
        }
    }
    Err(failure)
}

async fn list(context: &CommandContext, log: &Log) -> Outcome {
    let newest = log.newest_layout().await?;
    if !newest.layout.has_machines() {
        return Err(MembershipError::NoMachines.into());
    }

    let rows = machine_rows(log, &newest.layout).await;
    let head = [
        "NAME", "ADDRESS", "STATE", "ROLES", "UNITS", "SHARE", "BYTES", "FREE",
    ];
    context.output.list(&rows, &head, |row: &MachineRow| {
        vec![
            row.name.clone(),
            row.address.clone(),
            row.state.clone(),
            if row.roles.is_empty() {
                "-".to_owned()
            } else {
                row.roles.join(",")
            },
            row.units.to_string(),
            format!("{} %", row.share_percent),
            or_dash(row.bytes.map(BinaryBytes)),
            or_dash(row.free_bytes.map(BinaryBytes)),
        ]
    })
}

impl MachineChange {
    async fn run(self, context: &CommandContext, log: &Log, state: MachineState) -> Outcome {
        let newest = log.newest_layout().await?;
        let layout = &newest.layout;
        let is_removal = state == MachineState::Removing;
        let machine = match membership::find_machine(layout, &self.machine) {
            Ok(machine) => machine,
            Err(error) => {
                let unfinished = self.find_unfinished_removal(layout);
                let name = unfinished.filter(|_| is_removal).ok_or(error)?;
                return finish(context, log, name, MachineState::Removed).await;
            }
        };

        let name = &machine.name;
        let preview = membership::plan_machine_state(log, name, state).await?;
        let clients = if is_removal {
            MachineClients::of(log, machine).await?
        } else {
            MachineClients::NONE
        };
        if self.plan {
            return print_plan(context, log, layout, name, &preview, &clients).await;
        }

        membership::set_machine_state(log, name, state).await?;
        clients.describe(name).into_iter().for_each(notice);
        if self.no_wait || preview.needs_machine {
            if is_removal {
                if self.no_wait || membership::describe_machine(log, machine).await.is_ok() {
                    trust::warn_of_access(name);
                } else {
                    trust::end_access(log, name).await?;
                }
            }
            return context
                .output
                .one(&printed! { name, state, done: false }, || {
                    let when = if preview.needs_machine {
                        "once enough other machines run"
                    } else {
                        "now"
                    };
                    format!("{name} is {state}: its share moves {when}; see `milonga node list`")
                });
        }

        let state = await_empty(log, name, state).await?;
        finish(context, log, name, state).await
    }

    /// The machine, if it was removed, and its directory still gives access.
    fn find_unfinished_removal<'a>(&self, layout: &'a Layout) -> Option<&'a ServerName> {
        let wanted = self.machine.as_str();
        let is_wanted = |it: &&MachineEntry| {
            [it.name.as_str(), it.name.bare(), it.address.as_str()].contains(&wanted)
        };
        let found = layout.machines.entries.iter().find(is_wanted)?;
        (layout.trust.is_replacing() && !self.plan && !self.no_wait).then_some(&found.name)
    }
}

/// Reports that the machine has reached `state`. A removed one first loses its access.
async fn finish(
    context: &CommandContext,
    log: &Log,
    name: &ServerName,
    state: MachineState,
) -> Outcome {
    if state == MachineState::Removed {
        trust::end_access(log, name).await?;
    }
    context
        .output
        .one(&printed! { name, state, done: true }, || match state {
            MachineState::Removed => {
                format!("{name} was removed; delete its directory, which has copies of records")
            }
            _ => format!("{name} is drained; `milonga node remove {name}` removes it"),
        })
}

/// Waits until the machine has no servers, or was removed if that is its `state`.
async fn await_empty(log: &Log, name: &ServerName, state: MachineState) -> Outcome<MachineState> {
    let clock = &log.host().clock;
    let mut noticed = clock.now();
    loop {
        let newest = log.newest_layout().await?;
        let layout = &newest.layout;
        let now = layout
            .machines
            .get(name)
            .map_or(MachineState::Removed, |it| it.state);
        let left = layout
            .all_servers()
            .filter(|it| it.name.is_on(name))
            .count();

        if now == MachineState::Removed || now == MachineState::Draining && left == 0 {
            return Ok(now);
        }
        if now == MachineState::Active {
            let text = format!("{name} is no longer {state}: another command has resumed it");
            return Err(Failure::conflict(text));
        }

        if clock.now().since(noticed) >= NOTICE_INTERVAL {
            noticed = clock.now();
            let servers = counted(left, "server");
            let copies = counted(caretaking::gaps(layout).len(), "range");
            notice(format_args!(
                "{name} has {servers} left, and {copies} to be copied; see `milonga cluster status`"
            ));
        }
        clock.sleep(POLL_PAUSE).await;
    }
}

async fn print_plan(
    context: &CommandContext,
    log: &Log,
    layout: &Layout,
    name: &ServerName,
    preview: &MembershipPreview,
    clients: &MachineClients,
) -> Outcome {
    let rows = machine_rows(log, layout).await;
    let bytes = rows
        .iter()
        .find(|row| row.name == name.as_str())
        .and_then(|row| row.bytes);
    let copies = preview
        .copies
        .iter()
        .map(|(chain, to)| printed! { chain, to });
    let printed = printed! {
        name,
        bytes,
        copies: copies.collect::<Vec<_>>(),
        layout_servers: &preview.layout_servers,
        sequencer: &preview.sequencer,
        needs_machine: preview.needs_machine,
        ending_certificates: &clients.ending,
        staying_certificates: &clients.staying,
    };

    context.output.one(&printed, || {
        let mut lines = vec![];
        lines.extend(
            preview
                .copies
                .iter()
                .map(|(chain, to)| format!("chain {chain} gets a copy on {to}")),
        );
        lines.extend(bytes.map(|bytes| format!("at most {} are copied", BinaryBytes(bytes))));
        lines.extend(
            preview
                .layout_servers
                .iter()
                .map(|it| format!("{it} becomes a layout server")),
        );
        lines.extend(
            preview
                .sequencer
                .iter()
                .map(|it| format!("{it} issues positions")),
        );
        if preview.needs_machine {
            lines.push(format!(
                "{name} can leave only once enough other machines run"
            ));
        }
        lines.extend(clients.describe(name));
        lines.push("nothing was changed".to_owned());
        lines.join("\n")
    })
}

/// Begins the cluster at the first machine of the cluster file, empty or with `backup`.
async fn init(
    context: &CommandContext,
    log: &Log,
    writes: WriteMode,
    backup: &BackupToRestore,
) -> Outcome {
    let addresses: Vec<Address> = context.cluster.config()?.layout;
    let Some(first) = addresses.first() else {
        return Err(Failure::usage("the cluster file names no machine"));
    };

    if let Some(name) = find_member(log, &addresses).await? {
        if backup.is_given() {
            check_repeated_restore(log, backup, &name).await?;
        }
        let text = || format!("{name} has a cluster already; nothing was changed");
        return context.output.one(&printed! { exists: true }, text);
    }

    if let Some(mut plan) = backup.open().await? {
        let bar = progress(Some(0), "positions");
        let client = context.cluster.connect()?;
        let restored = restore_on_machine(&mut plan, &client, first, writes, &show_on(&bar)).await;
        bar.finish_and_clear();
        restored?;
        check_base_archive(log).await?;
        return print_layout(context, &log.newest_layout().await?.layout, "restored");
    }

    let begun = membership::fetch_layout_hint(log, &addresses).await;
    if begun.is_some_and(|it| it.layout.restore.is_unfinished) {
        return Err(Failure::conflict(
            "these machines have begun to restore a backup; pass `--restore` again, or empty their directories",
        ));
    }
    let decided = membership::found_cluster(log, first, writes).await?;
    print_layout(context, &decided.layout, "initialised")
}

/// The name of a machine that has a cluster; `None` once all answer as new ones. A silent one may
/// have the cluster (JOIN-2).
async fn find_member(log: &Log, addresses: &[Address]) -> Outcome<Option<ServerName>> {
    let clock = &log.host().clock;
    let began = clock.now();
    loop {
        let asked = addresses
            .iter()
            .map(|it| membership::ask_machine(log, it, MachineRequest::Describe));
        let mut silent = None;
        for answer in join_all(asked).await {
            match answer {
                Ok(MachineReply::Described(machine)) if !machine.is_new => {
                    return Ok(Some(machine.name));
                }
                Ok(_) => {}
                Err(failure) => silent = Some(failure),
            }
        }

        let Some(failure) = silent else {
            return Ok(None);
        };
        if clock.now().since(began) >= log.options().deadline {
            return Err(
                Failure::from(failure).about("all machines of the cluster file must answer")
            );
        }
        clock.sleep(POLL_PAUSE).await;
    }
}

/// A job may repeat a restore that has succeeded, also after its backup was deleted. Any other
/// restore to the cluster of the machine `name` must not seem to succeed.
async fn check_repeated_restore(log: &Log, backup: &BackupToRestore, name: &ServerName) -> Outcome {
    log.newest_layout().await?;
    let first = log.layout_of(Term::GENESIS).await;
    let restored = first.and_then(|it| pending_restore(&it.layout));

    let beginning = match (restored, backup.identity().await) {
        (None, _) => "without a backup",
        (Some(span), Some(identity)) if !is_restored(log, identity, span.end).await => {
            "with another backup"
        }
        (Some(_), _) => return check_base_archive(log).await,
    };
    Err(Failure::conflict(format!(
        "{name} has a cluster already, which began {beginning}; restore to machines with empty directories"
    )))
}
