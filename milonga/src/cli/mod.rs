//! The command line: its commands, global flags and logging. One file per group of commands.

mod archive;
mod arguments;
mod backup;
mod bench;
mod certs;
mod change;
mod cluster;
mod completions;
mod connect;
mod context;
mod cursor;
mod demo;
mod dev;
mod encoding;
mod explain;
mod front_ends;
mod genesis;
mod group;
mod help;
#[cfg(test)]
mod help_tests;
mod input;
mod inspect;
mod kv;
mod latency;
mod lines;
mod lock;
mod log;
mod man;
mod mirror;
mod namespace;
mod node;
mod object;
mod passwords;
mod printed_layout;
mod queue;
mod ready;
#[cfg(all(
    feature = "etcd",
    feature = "kafka",
    feature = "http",
    feature = "console"
))]
#[cfg(test)]
mod reference_tests;
mod retain;
mod servers;
mod settings;
mod start_file;
mod status;
mod stream;
mod topic;
mod trust;
mod txn;
mod upgrade;
mod user;
mod verify;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use rustix::process::Signal;
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::FmtSpan;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use self::connect::ClusterAccess;
use self::context::{CommandContext, block_on};
use crate::failure::{Failure, FailureKind, Outcome};
use crate::machine::settings::MachineSettings;
use crate::output::{OutputFormat, notice, sanitize};
use crate::serve::ServerRole;

/// Serves etcd's keys and Kafka's topics from one replicated log, with transactions across both.
#[derive(Debug, Parser)]
#[command(
    name = "milonga",
    version,
    propagate_version = true,
    max_term_width = help::COLUMNS_MAX
)]
#[command(after_help = "Example:
  milonga dev                        # starts a local cluster
  milonga log append 'hello'         # in another terminal
  milonga log read 0..

Exit codes: 0 done, 1 refused or failed, 2 bad usage, 3 unavailable (a retry may help), 4 conflict,
5 not found, 6 unknown outcome (prints the stamp to resume with), 10 damage or violation found.")]
struct Cli {
    #[command(flatten)]
    globals: GlobalArguments,
    #[command(subcommand)]
    command: Command,
}

/// Flags of every command.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "For every command")]
struct GlobalArguments {
    /// Output format.
    #[arg(short = 'o', long, global = true, value_enum, default_value = "table")]
    output: OutputFormat,
    /// Log filter for stderr, e.g. `info` or `milonga_client=debug`.
    #[arg(
        long = "log",
        id = "log_filter",
        global = true,
        env = "MILONGA_LOG",
        value_name = "FILTER"
    )]
    log: Option<String>,
    /// Log format.
    #[arg(
        long,
        global = true,
        env = "MILONGA_LOG_FORMAT",
        value_enum,
        default_value = "text"
    )]
    log_format: LogFormat,
    /// Logs each request of this command with its duration; servers log it under the same trace id.
    #[arg(long, global = true)]
    trace: bool,
    /// The cluster file [default: ./milonga.toml, ./milonga-dev/milonga.toml, or
    /// ~/.config/milonga/cluster.toml].
    #[arg(long, global = true, env = "MILONGA_CLUSTER", value_name = "FILE")]
    cluster: Option<PathBuf>,
    /// Timeout of an operation, e.g. `5s`. A request in flight may take a little longer.
    #[arg(long, global = true, value_name = "TIME", value_parser = deadline)]
    deadline: Option<Duration>,
}

/// Log format.
#[derive(Copy, Clone, Debug, Eq, PartialEq, clap::ValueEnum)]
enum LogFormat {
    /// Plain text.
    Text,
    /// One JSON object per line.
    Json,
}

fn deadline(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(Duration::ZERO) => {
            Err("the deadline must be longer than 0; expected e.g. `5s`".to_owned())
        }
        Ok(deadline) => Ok(deadline),
        Err(why) => Err(format!("{why}; expected a time, e.g. `5s` or `200ms`")),
    }
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Runs a local cluster for development.
    Dev(dev::DevArguments),
    /// Shows on a local cluster how the log survives writers and servers that die.
    Demo(demo::DemoArguments),
    /// Runs one machine of a cluster: all kinds of servers, and the front ends, in one process.
    Start(Box<MachineSettings>),
    /// Adds, lists, drains and removes machines.
    #[command(
        subcommand,
        after_help = "Example:
  milonga node token
  milonga node list
  milonga node remove node-3"
    )]
    Node(node::NodeCommand),
    /// Runs a layout server, which votes on the membership of the cluster.
    Layout(servers::ServerArguments<servers::LayoutFlags>),
    /// Runs a sequencer, which issues the positions of new records.
    Sequencer(servers::ServerArguments<servers::SequencerFlags>),
    /// Runs a log unit, which stores records on its disk.
    Logunit(servers::ServerArguments<servers::UnitFlags>),
    /// Creates, shows and revokes certificates, and replaces their authority.
    #[command(
        subcommand,
        after_help = "Example:
  milonga certs init --dir certs
  milonga certs issue --dir certs --role writer --name app"
    )]
    Certs(certs::CertsCommand),
    /// Manages the users of the front ends, with their passwords, roles and grants.
    #[command(
        subcommand,
        after_help = "Example:
  milonga user add shop --password-stdin < password.txt
  milonga user grant shop write --topic 'shop-*' --key '/shop/*'"
    )]
    User(user::UserCommand),
    /// Initialises, inspects and changes a cluster.
    #[command(
        subcommand,
        after_help = "Example:
  milonga cluster status
  milonga cluster remove unit unit-2 --plan
  milonga cluster layouts -o json"
    )]
    Cluster(cluster::ClusterCommand),
    /// Keeps a backup in S3 or a shared folder up to date.
    #[command(
        subcommand,
        after_help = "Example:
  milonga archive enable s3://backups/milonga
  milonga archive status"
    )]
    Archive(archive::ArchiveCommand),
    /// Appends to and reads the log.
    #[command(
        subcommand,
        after_help = "Example:
  milonga log append 'hello'
  milonga log read 0.."
    )]
    Log(log::LogCommand),
    /// Shows the space that streams take, and frees it.
    #[command(
        subcommand,
        after_help = "Example:
  milonga stream list
  milonga stream retention orders --age 7d"
    )]
    Stream(stream::StreamCommand),
    /// Manages cursors: named positions from which readers continue.
    #[command(
        subcommand,
        after_help = "Example:
  milonga log follow --cursor billing --raw      # continues at the cursor
  milonga cursor list"
    )]
    Cursor(cursor::CursorCommand),
    /// Manages locks with leases and fences.
    #[command(
        subcommand,
        after_help = "Example:
  milonga lock run backup -- ./backup.sh
  milonga lock show backup"
    )]
    Lock(lock::LockCommand),
    /// Manages queues: each element goes to one worker, and to another if that one fails.
    #[command(
        subcommand,
        after_help = "Example:
  milonga queue push mails 'to: ann@example.com'
  milonga queue pop mails
  milonga queue done mails 4711"
    )]
    Queue(queue::QueueCommand),
    /// Creates, changes, writes and reads Kafka's topics.
    Topic(topic::TopicArguments),
    /// Shows Kafka's groups with their lag, resets and deletes them.
    Group(group::GroupArguments),
    /// Changes etcd's keys, sends records and commits offsets, all or nothing.
    Txn(txn::TxnCommand),
    /// Reads and writes a replicated map.
    Kv(kv::KvArguments),
    /// Lists, rolls back and removes named objects, such as maps, locks and queues.
    #[command(
        subcommand,
        after_help = "Example:
  milonga object list
  milonga object roll-back orders --to 4711"
    )]
    Object(object::ObjectCommand),
    /// Applies the retention: writes snapshots of objects, then trims streams.
    ///
    /// The caretakers beside the layout servers do this by themselves. Run it for objects that are
    /// too large for their memory, or in a cluster without caretakers.
    Retain(retain::RetainCommand),
    /// Explains a term, a position, an aborted transaction or a server.
    #[command(
        subcommand,
        after_help = "Example:
  milonga explain term 3
  milonga explain server unit-2"
    )]
    Explain(explain::ExplainCommand),
    #[command(flatten)]
    FrontEnd(front_ends::FrontEndCommand),
    /// Measures performance, relative to a baseline of the same machine.
    #[command(after_help = "Example:
  milonga bench append --records 100000 --size 200
  milonga bench baseline -o json")]
    Bench(bench::BenchArguments),
    /// Prints and checks the directory of a stopped server, or a backup.
    Inspect(inspect::InspectArguments),
    /// Exits 0 if a server is ready, and 3 if not: a health check for containers.
    Ready(ready::ReadyArguments),
    /// Prints a completion script for a shell.
    Completions(completions::CompletionsArguments),
    /// Writes the manual pages.
    Man(man::ManArguments),
}

/// Tells whether an argument contains terminal control characters.
fn has_escape_arguments() -> bool {
    std::env::args_os().any(|arg| {
        let arg = arg.to_string_lossy();
        sanitize(&arg) != arg
    })
}

fn parse(arguments: Vec<OsString>) -> Result<Cli, clap::Error> {
    let matches = help::with_headings(Cli::command()).try_get_matches_from(arguments)?;
    Cli::from_arg_matches(&matches)
}

/// Parses the command line and runs the command.
pub fn main() -> ExitCode {
    // Notes the path. A command that needs it reports the error.
    let _ = crate::program::own_program();

    let arguments = match start_file::add_keys(Cli::command, std::env::args_os().collect()) {
        Ok(arguments) => arguments,
        Err(failure) => return report(&failure),
    };

    let cli = match parse(arguments) {
        Ok(cli) => cli,
        // Clap quotes the arguments, which may hold escape sequences from elsewhere.
        Err(error) if error.use_stderr() && has_escape_arguments() => {
            notice(error.render());
            return FailureKind::Usage.into();
        }
        Err(error) => error.exit(),
    };
    run(cli).map_or_else(|failure| report(&failure), |()| ExitCode::SUCCESS)
}

fn report(failure: &Failure) -> ExitCode {
    notice(format_args!("error: {failure}"));
    failure.exit_code()
}

fn run(cli: Cli) -> Outcome {
    let flags = cli.globals;
    let _log_thread = start_logging(&cli.command, &flags)?;
    let context = CommandContext {
        output: flags.output,
        cluster: ClusterAccess {
            file: flags.cluster,
            deadline: flags.deadline,
            trace: flags.trace,
            open: Arc::default(),
        },
    };

    // Stores keep all their files open. Commands that start a user's program leave it the usual
    // limit.
    if matches!(
        cli.command,
        Command::Cluster(_) | Command::Inspect(_) | Command::Dev(_)
    ) {
        crate::serve::limits::raise_descriptors();
    }

    match cli.command {
        Command::Dev(dev) => dev.run(&context),
        Command::Demo(demo) => demo.run(&context),
        Command::Start(settings) => {
            if let Some(parent) = settings.parent {
                // A temporary machine deletes its directory first.
                let signal = if settings.temporary {
                    Signal::TERM
                } else {
                    Signal::KILL
                };
                crate::serve::signal_at_end_of(parent, signal)?;
            }
            crate::serve::runtime()?
                .block_on(Box::pin(crate::machine::run(*settings, context.output)))
        }
        Command::Node(node) => block_on(&context, node.run(&context)),
        Command::Layout(server) => server.run(ServerRole::Layout),
        Command::Sequencer(server) => server.run(ServerRole::Sequencer),
        Command::Logunit(server) => server.run(ServerRole::LogUnit),
        Command::Certs(certs) => certs.run(&context),
        Command::Cluster(cluster) => block_on(&context, cluster.run(&context)),
        Command::Archive(archive) => block_on(&context, Box::pin(archive.run(&context))),
        Command::User(user) => block_on(&context, user.run(&context)),
        Command::Log(log) => block_on(&context, log.run(&context)),
        Command::Stream(stream) => block_on(&context, stream.run(&context)),
        Command::Cursor(cursor) => block_on(&context, cursor.run(&context)),
        Command::Lock(lock) => block_on(&context, lock.run(&context)),
        Command::Queue(queue) => block_on(&context, queue.run(&context)),
        Command::Topic(topic) => block_on(&context, Box::pin(topic.run(&context))),
        Command::Group(group) => block_on(&context, Box::pin(group.run(&context))),
        Command::Txn(txn) => block_on(&context, txn.run(&context)),
        Command::Kv(kv) => block_on(&context, kv.run(&context)),
        Command::Object(object) => block_on(&context, object.run(&context)),
        Command::Retain(retain) => block_on(&context, retain.run(&context)),
        Command::Explain(explain) => block_on(&context, explain.run(&context)),
        Command::FrontEnd(front_end) => front_end.run(&context),
        Command::Bench(bench) => block_on(
            &context,
            Box::pin(bench.run(&context.cluster, context.output)),
        ),

        Command::Inspect(inspect) => inspect.run(&context),
        Command::Ready(ready) => ready.run(),
        Command::Completions(completions) => completions.run(Cli::command()),
        Command::Man(man) => man.run(&context, Cli::command()),
    }
}

/// Lines of a server's log that may wait for stderr.
const LOG_LINES_WAITING: usize = 16_384;

/// Logs to stderr. Servers log their work, other commands only warnings.
///
/// Servers and front ends write on another thread, until the result is dropped: if stderr blocks,
/// they drop lines and keep serving.
fn start_logging(command: &Command, flags: &GlobalArguments) -> Outcome<Option<WorkerGuard>> {
    let is_server = matches!(
        command,
        Command::Start(_)
            | Command::Layout(_)
            | Command::Sequencer(_)
            | Command::Logunit(_)
            | Command::Retain(_)
    );
    let (writer, guard) = if is_server || matches!(command, Command::FrontEnd(_)) {
        let queue = NonBlockingBuilder::default().buffered_lines_limit(LOG_LINES_WAITING);
        let (writer, guard) = queue.thread_name("log").finish(std::io::stderr());
        (BoxMakeWriter::new(writer), Some(guard))
    } else {
        (BoxMakeWriter::new(std::io::stderr), None)
    };

    let is_for_tests = matches!(command, Command::Start(settings) if settings.temporary);
    let default = match (is_server && !is_for_tests, flags.trace) {
        (true, _) => "info",
        (false, true) => "warn,milonga::trace=info",
        (false, false) => "warn",
    };
    let filter = flags.log.as_deref().unwrap_or(default);
    let filter: Targets = filter
        .parse()
        .map_err(|why| Failure::usage(format!("invalid --log `{filter}`: {why}; try `info`")))?;

    // A span is one traced request; it is logged with its duration when it ends.
    let logs = tracing_subscriber::fmt::layer()
        .with_writer(writer)
        // Reporting an error on a closed stderr would end the process.
        .log_internal_errors(false)
        .with_span_events(FmtSpan::CLOSE)
        .with_target(false);
    let logs = match flags.log_format {
        LogFormat::Text => logs.with_ansi(std::io::stderr().is_terminal()).boxed(),
        LogFormat::Json => logs.json().boxed(),
    };
    tracing_subscriber::registry()
        .with(logs.with_filter(filter))
        .init();
    Ok(guard)
}
