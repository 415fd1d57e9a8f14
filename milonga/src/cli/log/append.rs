//! `milonga log append`: one record, or the lines of a file in order, and the outcome of an
//! interrupted append.

use std::path::PathBuf;

use bytes::Bytes;
use milonga_client::{
    AppendError, EntryKind, Log, Position, Producer, RecordOutcome, SavedAppend, control,
};
use milonga_wire::{Span, StreamId, Term};
use serde::Serialize;

use crate::cli::arguments::StreamArgument;
use crate::cli::context::CommandContext;
use crate::cli::input::given_value;
use crate::cli::lines::{read_ahead, short_input};
use crate::entry::check_not_internal;
use crate::failure::{Failure, FailureKind, Outcome};
use crate::output::progress;

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("input").args(["data", "lines"]))]
pub(crate) struct AppendArguments {
    /// Record to append; `-` reads it from stdin.
    data: Option<String>,
    /// Appends each line of a file; `-` is stdin.
    #[arg(long, value_name = "FILE|-")]
    lines: Option<PathBuf>,
    /// Stream of the records; may be repeated.
    #[arg(long = "stream", value_name = "S")]
    streams: Vec<StreamArgument>,
    /// Resolves an append with unknown outcome; with the same input and streams, appends the
    /// missing records. Repeat it until it succeeds, one at a time: no record is appended twice.
    #[arg(long, value_name = "STAMP")]
    resume: Option<SavedAppend>,
}

#[derive(Clone, Debug, Default, Serialize)]
struct AppendSummary {
    appended: u64,
    first: Option<u64>,
    last: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    outcome: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stamp: Option<String>,
    /// The stamp being resumed. Records appended by a resume are found again by the same stamp.
    #[serde(skip)]
    resumes: Option<String>,
    /// The `--stream` flags that a resume needs: a stamp has no streams.
    #[serde(skip)]
    stream_flags: String,
    /// True if the certificate does not permit the stream of a resume.
    #[serde(skip)]
    is_resume_forbidden: bool,
}

/// Stream of the records that resumes of this stamp append.
fn resume_stream(stamp: &SavedAppend) -> StreamId {
    let (session, request, first) = (stamp.session, stamp.request, stamp.first);
    StreamId::of_name(&format!("resumed/{session}-{request}.{first}"))
}

impl AppendArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        if self.data.is_none() && self.lines.is_none() && self.resume.is_none() {
            return Err(Failure::usage(
                "nothing to append; expected DATA or --lines FILE; try `milonga log append --help`",
            ));
        }
        crate::output::ignore_closed_stdout();
        check_not_internal(&self.stream_ids())?;
        let log = context.cluster.connect()?;
        let mut done = AppendSummary {
            stream_flags: self.streams.iter().map(StreamArgument::flag).collect(),
            ..AppendSummary::default()
        };
        let skip = match &self.resume {
            Some(stamp) => match done.resume(&log, stamp).await? {
                lines if self.has_input() => lines + done.resumed_before(&log, stamp).await?,
                _ => return done.end(context, &log, stamp).await,
            },
            None => 0,
        };
        let names: Vec<String> = self
            .streams
            .iter()
            .filter_map(StreamArgument::name)
            .collect();
        done.is_resume_forbidden = self
            .resume
            .as_ref()
            .is_some_and(|stamp| !log.caller().may_write_to(resume_stream(stamp)));
        let (outcome, _) = tokio::join!(
            self.append(&log, skip, &mut done),
            control::name_streams(&log, &names)
        );
        match outcome {
            Ok(()) => context.output.one(&done, || done.text()),
            Err(failure) if done.has_results() => {
                context.output.detail(&done);
                Err(failure)
            }
            Err(failure) => Err(failure),
        }
    }

    fn stream_ids(&self) -> Vec<StreamId> {
        self.streams.iter().map(|stream| stream.0).collect()
    }

    fn has_input(&self) -> bool {
        self.data.is_some() || self.lines.is_some()
    }

    /// Appends the input after its first `skip` lines.
    async fn append(self, log: &Log, skip: u64, done: &mut AppendSummary) -> Outcome {
        let mut streams = self.stream_ids();
        streams.extend(self.resume.iter().map(resume_stream));
        let mut producer = log.producer(&streams);
        let mut before = skip;
        match (self.data, self.lines) {
            (Some(data), _) if skip == 0 => {
                let record = given_value(data)?;
                done.batch(&mut producer, &[record], &mut before).await
            }
            (_, Some(file)) => {
                let mut batches = read_ahead(&file, skip)?;
                let bar = progress(None, "records");
                let shutdown = crate::serve::catch_signals()?;
                let mut ending = std::pin::pin!(shutdown.requested(&log.host().tasks));
                let ended = loop {
                    let batch = tokio::select! {
                        biased;
                        signal = &mut ending => break Err(interrupted(signal)),
                        batch = batches.recv() => batch,
                    };
                    let batch = match batch {
                        None => break Ok(()),
                        Some(Err(failure)) => break Err(failure),
                        Some(Ok(batch)) => batch,
                    };
                    // Finish the batch in flight, so that its outcome is known.
                    let signal = {
                        let mut work =
                            std::pin::pin!(done.batch(&mut producer, &batch, &mut before));
                        tokio::select! {
                            biased;
                            outcome = &mut work => { outcome?; None }
                            signal = &mut ending => { work.await?; Some(signal) }
                        }
                    };
                    bar.set_position(done.appended);
                    if let Some(signal) = signal {
                        break Err(interrupted(signal));
                    }
                };
                bar.finish_and_clear();
                ended.map_err(|failure| match before {
                    0 => failure,
                    lines => {
                        failure.about(format!("stopped after {lines} lines, which are in the log"))
                    }
                })
            }
            (Some(_), None) if skip > 1 => Err(short_input(skip)),
            (_, None) => Ok(()),
        }
    }
}

/// A lower bound of the positions that were issued after those of `saved`, up to the term `newest`.
/// A later term may have started below the saved positions.
async fn lowest_issued_after(log: &Log, saved: &SavedAppend, newest: Term) -> Position {
    let tokens = saved.placed.iter().map(|it| (it.term, it.first));
    let (term, first) = tokens.max().unwrap_or_default();
    if term == newest {
        return first;
    }
    let next = log.layout_of(term.next()).await;
    next.map_or(Position::FIRST, |it| {
        it.layout.open_segment().start.min(first)
    })
}

/// A signal before the end of the input.
fn interrupted(signal: &str) -> Failure {
    Failure::failed(format!(
        "{signal}; nothing else was appended; to continue, append the remaining lines"
    ))
}

impl AppendSummary {
    /// Appends a batch; `before` counts the input lines in the log.
    async fn batch(
        &mut self,
        producer: &mut Producer,
        lines: &[Bytes],
        before: &mut u64,
    ) -> Outcome {
        if self.is_resume_forbidden {
            return Err(Failure::failed(format!(
                "this certificate is limited to streams; skip the first {before} records of the input, and append the others without --resume"
            )));
        }
        match producer.append(lines).await {
            Ok(positions) => {
                for position in positions {
                    self.note(position);
                }
                *before += lines.len() as u64;
                Ok(())
            }
            Err(error) => {
                let positions = match &error {
                    AppendError::NotAppended { .. } => &[][..],
                    AppendError::Partly { positions, .. }
                    | AppendError::Unknown { positions, .. } => positions,
                };
                positions
                    .iter()
                    .flatten()
                    .for_each(|position| self.note(*position));
                Err(self.append_failure(error, *before))
            }
        }
    }

    /// Tells whether there is more to print than the error.
    fn has_results(&self) -> bool {
        self.stamp.is_some() || self.appended > 0
    }

    fn note(&mut self, position: Position) {
        self.appended += 1;
        self.first = Some(self.first.map_or(position.0, |first| first.min(position.0)));
        self.last = Some(self.last.map_or(position.0, |last| last.max(position.0)));
    }

    fn append_failure(&mut self, error: AppendError, before: u64) -> Failure {
        let AppendError::Unknown { mut saved, why, .. } = error else {
            let failure = Failure::from(error);
            return match self.appended {
                0 => failure,
                appended => failure.about(format!("stopped after {appended} records")),
            };
        };
        saved.before += before;
        let stamp = self.resumes.clone().unwrap_or_else(|| saved.to_string());
        self.outcome = Some("unknown");
        self.stamp = Some(stamp.clone());
        Failure::new(
            FailureKind::Unknown,
            format!(
                "the outcome of the append is unknown: {why}; try `milonga log append --resume {stamp}{}`, with the same input to continue",
                self.stream_flags
            ),
        )
    }

    /// Resolves the saved records and returns the number of input lines in the log.
    async fn resume(&mut self, log: &Log, stamp: &SavedAppend) -> Outcome<u64> {
        let outcomes = log.resume(stamp).await?;
        let (mut missing, mut behind) = (None, 0);
        for (record, outcome) in outcomes {
            match outcome {
                RecordOutcome::Appended(position) => {
                    self.note(position);
                    behind = record + 1;
                }
                RecordOutcome::NotAppended => missing = missing.or(Some(record)),
                RecordOutcome::Unknown => {
                    self.outcome = Some("unknown");
                    self.stamp = Some(stamp.to_string());
                    return Err(Failure::new(
                        FailureKind::Unknown,
                        format!(
                            "the outcome of record {record} cannot be found: it was trimmed, or lost on every unit; the stamp is {stamp}"
                        ),
                    ));
                }
            }
        }
        Ok(missing.unwrap_or(behind))
    }

    /// Counts the missing records that earlier resumes of this stamp appended. They have a stream
    /// of their own, in order, so that repeated resumes append each record once.
    async fn resumed_before(&mut self, log: &Log, stamp: &SavedAppend) -> Outcome<u64> {
        self.resumes = Some(stamp.to_string());
        let stream = resume_stream(stamp);
        let end = log.end_of(&[stream]).await?;
        // If the sequencer does not know the stream, each trimmed position in the span is a doubt.
        let lowest = lowest_issued_after(log, stamp, end.term).await;
        let span = Span::new(log.trimmed().await?.min(lowest), end.counter);
        let last = end.streams.first().map(|link| &link.backpointers);
        let mut found = 0;
        for entry in log.read_stream(stream, span, last).await? {
            match entry.kind {
                EntryKind::Data { .. } => {
                    self.note(entry.position);
                    found += 1;
                }
                EntryKind::Junk { .. } => {}
                EntryKind::Trimmed | EntryKind::Unwritten | EntryKind::Unknown => {
                    return Err(Failure::new(
                        FailureKind::Unknown,
                        format!(
                            "the records of an earlier resume cannot be found: position {} is trimmed or lost; the stamp is {stamp}",
                            entry.position
                        ),
                    ));
                }
            }
        }
        Ok(found)
    }

    /// Prints the outcome of a resume without input.
    async fn end(mut self, context: &CommandContext, log: &Log, stamp: &SavedAppend) -> Outcome {
        let saved: u64 = stamp
            .placed
            .iter()
            .map(|placed| u64::from(placed.count))
            .sum();
        if self.appended < saved {
            // A resume with input may have appended them, and later lines.
            self.resumed_before(log, stamp).await?;
            self.appended = self.appended.min(saved);
        }
        let outcome = match self.appended {
            0 => "not appended",
            appended if appended == saved => "appended",
            _ => "partly appended",
        };
        self.outcome = Some(outcome);
        context.output.one(&self, || {
            format!("{outcome}: {} of {saved} records", self.appended)
        })?;
        if self.appended == saved {
            return Ok(());
        }
        let missing = saved - self.appended;
        Err(Failure::not_found(format!(
            "{missing} of {saved} records are not in the log and never will be; append them again"
        )))
    }

    fn text(&self) -> String {
        match (self.first, self.last) {
            (Some(first), Some(last)) if first == last => format!("appended at {first}"),
            (Some(first), Some(last)) => {
                format!("appended {} records at {first}..={last}", self.appended)
            }
            _ => "appended nothing".to_owned(),
        }
    }
}
