//! `milonga explain`: causes of terms, junk, aborts and server states, from the cluster's records.

use clap::Subcommand;
use milonga_archive::times::{format_millis, format_seconds};
use milonga_client::control::caretaking;
use milonga_client::{Entry, EntryKind, Log};
use milonga_explorer::{Event, Explorer, RequestDecoder};
use milonga_node::history::{self};
use milonga_node::status::{ClusterStatus, segments};
use milonga_objects::{AbortReason, ObjectPart, TransactionOutcome, kind_of_record};
use milonga_store::Store;
use milonga_wire::{Layout, Position, ServerName, StreamId, Term, TokenHolder};
use serde::Serialize;

use super::context::CommandContext;
use crate::failure::{Failure, Outcome};
use crate::output::counted;

#[derive(Debug, Subcommand)]
pub(super) enum ExplainCommand {
    /// Shows who began a term and why, what it changed, and its chains.
    #[command(after_help = "Example:
  milonga explain term 3")]
    Term {
        /// Number of the term, as in `milonga cluster layouts`.
        term: u64,
    },
    /// Shows what a position holds, its chain, and who wrote it when.
    #[command(after_help = "Example:
  milonga explain position 4711")]
    Position {
        /// Position in the log.
        position: u64,
    },
    /// Shows the key that made a transaction abort, and who changed it.
    #[command(after_help = "Example:
  milonga explain abort 4711")]
    Abort {
        /// Position of the transaction, from the message about its abort.
        position: u64,
    },
    /// Shows the role, state and issues of a server, and the terms that concerned it.
    #[command(after_help = "Example:
  milonga explain server unit-2")]
    Server {
        /// Name of the server, as in `milonga cluster status`.
        name: ServerName,
    },
}

#[derive(Debug, Serialize)]
struct PrintedExplanation {
    subject: String,
    facts: Vec<PrintedFact>,
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded: Option<Event>,
}

#[derive(Debug, Serialize)]
struct PrintedFact {
    name: &'static str,
    text: String,
}

impl PrintedExplanation {
    fn of(subject: String) -> Self {
        Self {
            subject,
            facts: vec![],
            decoded: None,
        }
    }

    fn add(&mut self, name: &'static str, text: impl Into<String>) {
        let text = text.into();
        self.facts.push(PrintedFact { name, text });
    }

    /// Adds the changes in a record of objects, with their outcomes.
    async fn add_changes(&mut self, log: &Log, position: Position) {
        let event = match Explorer::explain(log, position.0).await {
            Ok(event) => event,
            Err(error) => return self.add("outcome", format!("unknown: {error}")),
        };

        let reason = event.reason.as_ref().map(|it| format!(": {it}"));
        self.add("kind", event.kind);
        self.add(
            "outcome",
            format!("{}{}", event.outcome, reason.unwrap_or_default()),
        );

        for change in &event.changes {
            if change.outcome == milonga_explorer::Outcome::Applied {
                self.add("change", change.to_string());
            } else {
                self.add("request", format!("{change}: {}", change.outcome));
            }
            for record in &change.committed {
                self.add("commits", record.to_string());
            }
        }
        if event.has_more {
            self.add("more", "the console shows the other changes");
        }
        self.decoded = Some(event);
    }

    fn print(&self, context: &CommandContext) -> Outcome {
        context.output.one(self, || {
            let lines = self
                .facts
                .iter()
                .map(|fact| format!("\n  {:<10} {}", fact.name, fact.text));
            format!("{}{}", self.subject, lines.collect::<String>())
        })
    }
}

impl ExplainCommand {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let log = context.cluster.connect()?;
        let explained = match self {
            Self::Term { term } => explain_term(&log, Term(term)).await?,
            Self::Position { position } => explain_position(&log, Position(position)).await?,
            Self::Abort { position } => explain_abort(&log, Position(position)).await?,
            Self::Server { name } => explain_server(&log, &name).await?,
        };
        explained.print(context)
    }
}

async fn explain_term(log: &Log, term: Term) -> Outcome<PrintedExplanation> {
    let newest = log.newest_layout().await?.layout.term;
    if term > newest {
        let text = format!("term {term} has not begun; the newest is {newest}");
        return Err(Failure::not_found(text));
    }

    let layout = find_layout(log, term).await?;
    let mut explained = PrintedExplanation::of(format!("term {term}"));
    let origin = &layout.origin;
    explained.add("began", format_seconds(origin.at_ms));
    explained.add("made by", &*origin.by);
    explained.add("because", &*origin.why);
    explained.add("changed", &*origin.change);
    if let Some(open) = segments(&layout).last() {
        let positions = format!("from {} on: {}", open.start, open.chain_names());
        explained.add("positions", positions);
    }

    if term < newest {
        let next = find_layout(log, term.next()).await?;
        let ended = format!(
            "{}, because {}",
            format_seconds(next.origin.at_ms),
            next.origin.why
        );
        explained.add("ended", ended);
    }
    Ok(explained)
}

async fn find_layout(log: &Log, term: Term) -> Outcome<Layout> {
    let found = log.layout_of(term).await.map(|decided| decided.layout);
    found.ok_or_else(|| {
        let text = format!(
            "no layout server returned the layout of term {term}; start those that are down"
        );
        Failure::unavailable(text)
    })
}

/// Refuses a position at the end of the log or above it.
async fn check_issued(log: &Log, position: Position) -> Outcome {
    let end = log.end().await?.position;
    if position < end {
        return Ok(());
    }
    let text = format!("position {position} has not been issued; the log ends at {end}");
    Err(Failure::not_found(text))
}

async fn explain_position(log: &Log, position: Position) -> Outcome<PrintedExplanation> {
    check_issued(log, position).await?;
    let entry = log.read(position).await?;
    let taken_by = issued_to(log, position).await;
    let decided = log.layout().await?;

    let mut explained = PrintedExplanation::of(format!("position {position}"));
    let written = match &entry.kind {
        EntryKind::Data {
            term,
            stamp,
            time_ms,
            streams,
            payload,
        } => {
            explained.add(
                "holds",
                format!("a record of {}", counted(payload.len(), "byte")),
            );
            if kind_of_record(payload).is_ok() {
                explained.add_changes(log, position).await;
            }
            explained.add("time", format_millis(*time_ms));
            let streams: Vec<_> = streams.iter().map(|link| link.stream).collect();
            explained.add("streams", describe_streams(log, &entry, &streams).await);
            explained.add("stamp", stamp.to_string());
            Some(*term)
        }
        EntryKind::Withheld { term, .. } => {
            explained.add("holds", "a record that this certificate may not read");
            Some(*term)
        }
        EntryKind::Junk { term } => {
            explained.add(
                "holds",
                "junk: the client with its token did not write, and the hole was filled",
            );
            Some(*term)
        }
        EntryKind::Trimmed | EntryKind::Collected => {
            explained.add("holds", "nothing: it was trimmed");
            None
        }
        EntryKind::Unwritten => {
            explained.add("holds", "nothing yet: an append may be in flight; a read with a writer certificate fills the hole");
            None
        }
        EntryKind::Unknown => {
            explained.add(
                "holds",
                "an entry that no reachable unit can read; see `milonga cluster status`",
            );
            None
        }
    };

    if let Some(term) = written {
        explained.add("decided", format!("in term {term}"));
    }
    explained.add("taken by", taken_by);

    let (chain, _) = decided.layout.chain_of(position);
    let units: Vec<&str> = decided
        .layout
        .units_of(chain)
        .map(|unit| unit.name.as_str())
        .collect();
    explained.add("lies on", units.join(" > "));
    Ok(explained)
}

/// The ids of an entry's streams, each with its own name or its object's, if that is known.
async fn describe_streams(log: &Log, entry: &Entry, streams: &[StreamId]) -> String {
    if streams.is_empty() {
        return "none".to_owned();
    }

    let mut decoder = RequestDecoder::new(log);
    decoder.prepare(std::slice::from_ref(entry)).await;
    let names = log.stream_names().await;
    let describe = |stream: &StreamId| {
        let own = names.get(stream).map(String::as_str);
        match decoder.object_name(*stream).or(own) {
            Some(name) => format!("{stream} ({})", name.escape_debug()),
            None => stream.to_string(),
        }
    };
    streams.iter().map(describe).collect::<Vec<_>>().join(", ")
}

async fn explain_abort(log: &Log, position: Position) -> Outcome<PrintedExplanation> {
    check_issued(log, position).await?;
    let objects = Store::new(log).objects().clone();
    let Some(outcome) = Box::pin(objects.transaction_outcome(position)).await? else {
        let text = format!(
            "there is no transaction at position {position}; expected the position that an abort named; try `milonga explain position {position}`"
        );
        return Err(Failure::not_found(text));
    };

    let mut explained = PrintedExplanation::of(format!("the transaction at {position}"));
    match outcome {
        TransactionOutcome::Committed => {
            explained.add("outcome", "committed");
            let advice = format!(
                "`milonga explain position {position}` shows them; the abort of a Kafka transaction is such a change"
            );
            explained.add("changes", advice);
        }
        TransactionOutcome::Aborted(conflict) => {
            explained.add("outcome", "aborted, without any effect");
            match conflict {
                AbortReason::Repeated(first) => explained.add(
                    "because",
                    format!(
                        "a transaction with the same idempotency key committed before, at {first}"
                    ),
                ),
                AbortReason::Late => {
                    explained.add("because", "the snapshot for its roll-back was too old");
                }
                AbortReason::Changed {
                    object,
                    part,
                    found,
                } => {
                    let names = objects.all().await.unwrap_or_default();
                    let named = names
                        .iter()
                        .find(|(_, listed)| listed.stream == object.stream);
                    let name = named.map_or_else(|| object.to_string(), |(name, _)| name.clone());
                    let what = match part {
                        ObjectPart::Whole => name,
                        ObjectPart::Key(key) => format!("`{}` of {name}", key.escape_ascii()),
                        ObjectPart::Keys(_) => format!("a key read from {name}"),
                        ObjectPart::Condition(_) => format!("the result of a condition on {name}"),
                        ObjectPart::Lease(lease) => format!("lease {lease} of {name}"),
                    };
                    explained.add(
                        "because",
                        format!("{what} had changed since the transaction read it"),
                    );
                    if let Some(newest) = found.newest {
                        explained.add("newest", format!("the newer value was written at {newest}"));
                        explained.add("written by", issued_to(log, newest).await);
                    } else {
                        explained.add("newest", "it no longer exists");
                    }
                }
            }
        }
    }

    explained.add("tried by", issued_to(log, position).await);
    Ok(explained)
}

async fn issued_to(log: &Log, position: Position) -> String {
    // Without an answer, the rest of the explanation stays useful.
    let issued = caretaking::token_holder(log, position).await;
    let Ok(Some(TokenHolder {
        term,
        to,
        after_ms,
        before_ms,
    })) = issued
    else {
        return "unknown: the sequencer has restarted since, or has issued many more positions"
            .to_owned();
    };

    let when = match (after_ms, before_ms) {
        (Some(after), Some(before)) => format!(
            " between {} and {}",
            format_seconds(after),
            format_seconds(before)
        ),
        (Some(after), None) => format!(" after {}", format_seconds(after)),
        (None, Some(before)) => format!(" before {}", format_seconds(before)),
        (None, None) => String::new(),
    };
    format!("{to}{when}, in term {term}")
}

async fn explain_server(log: &Log, name: &ServerName) -> Outcome<PrintedExplanation> {
    let status = ClusterStatus::of(log).await?;
    let decided = log.layout().await?;
    let roles = [
        (
            "a layout server",
            status.layout_servers.iter().collect::<Vec<_>>(),
        ),
        ("the sequencer", status.sequencer.iter().collect()),
        ("a standby sequencer", status.standbys.iter().collect()),
        ("a log unit", status.units.iter().collect()),
        ("a spare log unit", status.spares.iter().collect()),
    ];

    let mut explained = PrintedExplanation::of(name.to_string());
    for (role, rows) in roles {
        for row in rows.iter().filter(|row| row.name == name.as_str()) {
            explained.add("is", format!("{role} at {}, {}", row.address, row.state));
        }
    }
    for unit in status
        .removed
        .iter()
        .filter(|unit| unit.name == name.as_str())
    {
        explained.add(
            "is",
            format!("removed from the layout; it {}; {}", unit.text, unit.fix),
        );
    }

    for segment in &status.segments {
        for chain in segment
            .chains
            .iter()
            .filter(|chain| chain.iter().any(|unit| unit == name.as_str()))
        {
            let held = format!("{} with {}", segment.range(), chain.join(" > "));
            explained.add("holds", held);
        }
    }

    for issue in status
        .issues
        .iter()
        .filter(|issue| issue.subject == name.as_str())
    {
        explained.add("issue", format!("{}; {}", issue.text, issue.fix));
    }

    for past in history::list_layouts(log, &decided.layout, 0).await {
        if mentions(&past.change, name) || mentions(&past.why, name) {
            explained.add(
                "term",
                format!(
                    "{} at {}: {}; because {}",
                    past.term, past.time, past.change, past.why
                ),
            );
        }
    }

    if explained.facts.is_empty() {
        let text = format!(
            "no server `{name}` is or was in the layout; `milonga cluster status` lists them"
        );
        return Err(Failure::not_found(text));
    }
    Ok(explained)
}

/// Finds `name` as a whole word: `unit-12` does not mention `unit-1`.
fn mentions(text: &str, name: &ServerName) -> bool {
    let of_a_name = |c: char| c.is_ascii_alphanumeric() || "-.@".contains(c);
    text.split(|c| !of_a_name(c))
        .any(|word| word == name.as_str() || word.trim_end_matches('.') == name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_mentioned_as_a_whole_or_not_at_all() {
        let name = "unit-1".parse().unwrap();
        for (text, mentioned) in [
            ("unit-7 added; unit-1 removed", true),
            ("the connection to unit-1 (127.0.0.1:1) broke", true),
            ("it was unit-1.", true),
            ("unit-12 added", false),
            ("sub-unit-1 added", false),
        ] {
            assert_eq!(mentions(text, &name), mentioned, "{text}");
        }
    }

    #[test]
    fn the_place_is_a_part_of_the_name() {
        let text = "unit-1@eu-west.a removed";
        for (name, mentioned) in [("unit-1@eu-west.a", true), ("unit-1", false)] {
            assert_eq!(mentions(text, &name.parse().unwrap()), mentioned, "{name}");
        }
    }
}
