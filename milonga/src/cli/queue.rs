//! `milonga queue`: first in, first out; each element goes to one worker.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::Subcommand;
use milonga_client::AppendError;
use milonga_client::Position;
use milonga_objects::map::VersionedValue;
use milonga_objects::queue::{QueueState, QueueUpdate};
use milonga_objects::{Object, Objects, Queue};
use serde::Serialize;

use super::context::CommandContext;
use super::encoding::{ByteEncoding, encode};
use super::input::given_value;
use super::lines::{lines_in_log, read_ahead};
use super::lock::this_process;
use super::object::{check_not_removed, open_user_object, unless_removed};
use crate::failure::{Failure, FailureKind, Outcome};
use crate::output::{counted, json, line, notice, one_line, printed, write_line};

#[derive(Debug, Subcommand)]
pub(super) enum QueueCommand {
    /// Adds an element at the end of a queue.
    #[command(after_help = "Example:
  milonga queue push mails 'to: ann@example.com'
  milonga queue push thumbnails --lines pictures.txt")]
    Push {
        /// Name of the queue.
        name: String,
        /// Element to add; `-` reads it from stdin.
        #[arg(required_unless_present = "lines")]
        data: Option<String>,
        /// Adds each line of a file; `-` is stdin.
        #[arg(long, value_name = "FILE", conflicts_with = "data")]
        lines: Option<PathBuf>,
    },
    /// Takes and prints the first element. Exits 5 if there is none.
    ///
    /// The element is claimed until `milonga queue done` removes it. If the claim's lease expires
    /// first, another worker gets the element.
    #[command(after_help = "Example:
  milonga queue pop mails --lease 5m --wait -o json    # prints the claim, too
  milonga queue renew mails 4711                       # for work that takes longer
  milonga queue done mails 4711
  milonga queue pop mails --take                       # removes it at once")]
    Pop(PopArguments),
    /// Removes a claimed element that is done. Exits 4 if the claim has ended.
    #[command(after_help = "Example:
  milonga queue done mails 4711")]
    Done {
        /// Name of the queue.
        name: String,
        /// Claim that `queue pop` has printed.
        claim: u64,
    },
    /// Renews a claim. Exits 4 if it has ended.
    #[command(after_help = "Example:
  milonga queue renew mails 4711")]
    Renew {
        /// Name of the queue.
        name: String,
        /// Claim that `queue pop` has printed.
        claim: u64,
    },
    /// Returns a claimed element to the queue. Exits 4 if the claim has ended.
    #[command(after_help = "Example:
  milonga queue release mails 4711")]
    Release {
        /// Name of the queue.
        name: String,
        /// Claim that `queue pop` has printed.
        claim: u64,
    },
    /// Lists the elements of a queue, or all queues.
    #[command(after_help = "Example:
  milonga queue list
  milonga queue list mails")]
    List {
        /// Name of the queue; without it, all queues are listed.
        name: Option<String>,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct PopArguments {
    /// Name of the queue.
    name: String,
    /// Time after which another worker gets the element, unless the claim is renewed.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = humantime::parse_duration)]
    lease: Duration,
    /// Removes the element at once: it is lost if this worker fails.
    #[arg(long, conflicts_with = "lease")]
    take: bool,
    /// Waits for an element, at most this long if a time is given.
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "365d",
        value_parser = humantime::parse_duration)]
    wait: Option<Duration>,
    /// Name of the worker, shown by `list` [default: this host and process].
    #[arg(long, value_name = "NAME")]
    owner: Option<String>,
}

#[derive(Serialize)]
struct PrintedElement {
    value: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding: Option<ByteEncoding>,
    /// Position of its push.
    version: u64,
    /// The claim that `done`, `renew` and `release` take.
    #[serde(skip_serializing_if = "Option::is_none")]
    claim: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<String>,
    /// Number of claims so far.
    #[serde(skip_serializing_if = "Option::is_none")]
    tries: Option<u32>,
}

#[derive(Serialize)]
struct PushSummary {
    pushed: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
}

impl PrintedElement {
    fn of(element: &VersionedValue) -> Self {
        let (value, encoding) = encode(&element.value);
        Self {
            value,
            encoding,
            version: element.version.0,
            claim: None,
            owner: None,
            tries: None,
        }
    }
}

impl QueueCommand {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let objects = Objects::new(&context.cluster.connect()?);
        match self {
            Self::Push { name, data, lines } => {
                let queue: Queue = open_user_object(&objects, &name).await?;
                let pushed = match (data, lines) {
                    (_, Some(file)) => unless_removed(&queue, push_lines(&queue, &file)).await?,
                    (data, None) => {
                        let data = given_value(data.unwrap_or_default())?;
                        let version = queue.push(data).await?;
                        PushSummary {
                            pushed: 1,
                            version: Some(version.0),
                        }
                    }
                };

                context.output.one(&pushed, || match pushed.version {
                    Some(version) => format!("pushed at {version}"),
                    None => format!("pushed {}", counted(pushed.pushed, "element")),
                })
            }
            Self::Pop(pop) => pop.run(context, &objects).await,
            Self::Done { name, claim } => {
                update_claim(&objects, &name, claim, QueueUpdate::Done).await
            }
            Self::Renew { name, claim } => {
                update_claim(&objects, &name, claim, QueueUpdate::Renew).await
            }
            Self::Release { name, claim } => {
                update_claim(&objects, &name, claim, QueueUpdate::Release).await
            }
            Self::List { name: Some(name) } => {
                let queue = find_queue(&objects, &name).await?;
                let elements = queue.read(printed_elements).await?;
                let head = ["version", "claimed by", "tries", "value"];
                context.output.list(&elements, &head, |one| {
                    vec![
                        one.version.to_string(),
                        one.owner.clone().unwrap_or_default(),
                        one.tries
                            .map_or_else(String::new, |tries| tries.to_string()),
                        one_line(&one.value).into_owned(),
                    ]
                })
            }
            Self::List { name: None } => {
                let mut all = vec![];
                for (name, listed) in objects.all().await? {
                    if listed.kind == QueueState::KIND {
                        let queue: Queue = objects.host(listed.stream);
                        let counted = |state: &QueueState| (state.len(), state.claims().count());
                        let (ready, claimed) = queue.read(counted).await?;
                        all.push(printed! { name, ready, claimed });
                    }
                }
                context
                    .output
                    .list(&all, &["name", "ready", "claimed"], |one| {
                        let ready = one.ready.to_string();
                        let claimed = one.claimed.to_string();
                        vec![one.name.clone(), ready, claimed]
                    })
            }
        }
    }
}

impl PopArguments {
    async fn run(self, context: &CommandContext, objects: &Objects) -> Outcome {
        let Self {
            name, lease, wait, ..
        } = self;
        let queue = match wait {
            Some(_) => open_user_object(objects, &name).await?,
            None => find_queue(objects, &name).await?,
        };

        let longest = wait.unwrap_or_default();
        let longest = longest.min(context.cluster.deadline.unwrap_or(longest));
        let empty = || {
            let text = format!("the queue `{name}` has no ready element");
            Failure::not_found(text)
        };

        if self.take {
            // A read tells damage from an outage in its error; a pop does not.
            queue.read(|_| ()).await?;
            let taken = async { queue.wait_within(longest).await?.ok_or_else(empty) };
            let taken = unless_removed(&queue, taken).await?;
            return print_element(context, &taken, &PrintedElement::of(&taken));
        }

        let owner = self.owner.unwrap_or_else(|| this_process(objects.log()));
        let claimed = async {
            queue
                .claim_within(owner, lease, longest)
                .await?
                .ok_or_else(empty)
        };
        let claimed = unless_removed(&queue, claimed).await?;

        let element = PrintedElement {
            claim: Some(claimed.claim().0),
            tries: Some(claimed.tries()),
            ..PrintedElement::of(claimed.element())
        };
        print_element(context, claimed.element(), &element)?;
        if !context.output.is_json() {
            let lease = humantime::format_duration(lease);
            notice(format_args!(
                "claimed for {lease}; once done, run: milonga queue done {name} {}",
                claimed.claim()
            ));
        }
        Ok(())
    }
}

/// Lists claimed elements, then ready ones in queue order.
fn printed_elements(state: &QueueState) -> Vec<PrintedElement> {
    let claimed = state.claims().map(|(at, claim)| PrintedElement {
        claim: Some(at.0),
        owner: Some(String::from_utf8_lossy(&claim.owner).into_owned()),
        tries: Some(claim.tries),
        ..PrintedElement::of(&claim.element)
    });
    let ready = state.ready().map(|element| PrintedElement {
        tries: Some(state.tries(element.version)).filter(|tries| *tries > 0),
        ..PrintedElement::of(element)
    });
    claimed.chain(ready).collect()
}

async fn push_lines(queue: &Queue, file: &Path) -> Outcome<PushSummary> {
    let mut pushed = 0;
    let mut batches = read_ahead(file, 0)?;
    while let Some(lines) = batches.recv().await {
        let appended = async {
            let pushes = lines?.into_iter().map(QueueUpdate::Push);
            let records: Vec<Bytes> = pushes
                .map(|push| queue.record(&push))
                .collect::<Result<_, _>>()?;
            let streams = [queue.stream()];
            let appended = queue.log().append_in_order(&records, &streams).await;
            let before = pushed as u64;
            pushed += match &appended {
                Ok(_) => records.len(),
                Err(error) => error.positions().iter().flatten().count(),
            };
            appended.map_err(|error| push_failure(error, before))
        };
        let appended = appended.await;
        appended.map_err(|why| {
            why.about(format!(
                "stopped after {pushed}",
                pushed = counted(pushed, "element")
            ))
        })?;
    }

    let checked = check_not_removed(queue).await;
    checked.map_err(|why| why.about(format!("after all {pushed} elements")))?;
    Ok(PushSummary {
        pushed,
        version: None,
    })
}

/// The failure of a batch that followed `before` lines of the input.
fn push_failure(error: AppendError, before: u64) -> Failure {
    match error {
        AppendError::NotAppended { why } => why.into(),
        AppendError::Partly { positions, why } => {
            let numbered = (before..).zip(positions);
            let lines = numbered.filter_map(|(line, position)| position.map(|_| line));
            Failure::from(why).about(lines_in_log(before, lines))
        }
        AppendError::Unknown { mut saved, why, .. } => {
            saved.before += before;
            let text = format!(
                "the outcome of the next ones is unknown: {why}; `milonga log append --resume {saved}`, without input, says which of them were pushed; then push the other lines"
            );
            Failure::new(FailureKind::Unknown, text)
        }
    }
}

async fn find_queue(objects: &Objects, name: &str) -> Outcome<Queue> {
    let found = objects.find::<QueueState>(name).await?;
    found.ok_or_else(|| {
        let text = format!("there is no queue `{name}`; `milonga queue push` creates it");
        Failure::not_found(text)
    })
}

/// Prints a taken element; into a pipe, its raw bytes.
fn print_element(
    context: &CommandContext,
    taken: &VersionedValue,
    element: &PrintedElement,
) -> Outcome {
    let printed = match (context.output.is_json(), io::stdout().is_terminal()) {
        (false, true) => return line(&element.value),
        (false, false) => taken.value.to_vec(),
        (true, _) => json(element).into_bytes(),
    };
    // A closed pipe is a failure here: a loop that feeds a dead worker would empty the queue.
    write_line(&printed).map_err(|why| {
        let at = taken.version;
        Failure::failed(format!(
            "the element was taken, but cannot be written to stdout: {why}; it is at position {at} of the log"
        ))
    })
}

/// Ends or renews a claim.
async fn update_claim(
    objects: &Objects,
    name: &str,
    claim: u64,
    how: fn(Position) -> QueueUpdate,
) -> Outcome {
    let queue = find_queue(objects, name).await?;
    let (_, claimed) = queue.update(&how(Position(claim))).await?;
    if claimed.is_some() {
        return Ok(());
    }
    let text = format!(
        "claim {claim} of the queue `{name}` has ended: the element was done or released, or the lease expired; see `milonga queue list {name}`"
    );
    Err(Failure::conflict(text))
}
