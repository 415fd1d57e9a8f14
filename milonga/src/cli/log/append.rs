//! `milonga log append`: one record, or the lines of a file in order, and the outcome of an
//! interrupted append.

use std::fmt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use milonga_client::{
    AppendError, Log, Position, Producer, RecordOutcome, ResumeError, ResumedInput, SavedAppend,
};
use milonga_frontend_server::entries::check_not_internal;
use milonga_wire::StreamId;
use serde::Serialize;

use crate::cli::arguments::StreamArgument;
use crate::cli::context::CommandContext;
use crate::cli::input::given_value;
use crate::cli::lines::{lines_in_log, read_ahead, short_input};
use crate::failure::{Failure, FailureKind, Outcome};
use crate::output::{counted, notice, progress};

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
    /// Continues an append that exited with 6 and printed this stamp. Alone, it tells which records
    /// are in the log. With the same input and streams, it appends the missing ones. Repeating it
    /// appends no record twice, unless two run at the same time.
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
    /// After a resume, the outcome of each record that was in doubt.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    records: Vec<ResumedRecord>,
}

/// The outcome of a record that was in doubt.
#[derive(Clone, Debug, Serialize)]
struct ResumedRecord {
    /// Its number in the input, from 0.
    record: u64,
    outcome: &'static str,
    position: Option<Position>,
}

/// The way of the input's lines into the log.
enum LineWriter {
    New(Producer),
    Resumed(ResumedInput),
}

/// An input that is being appended.
struct InputAppend<'a> {
    arguments: &'a AppendArguments,
    log: &'a Log,
    writer: LineWriter,
    /// The lines up to this number are in the log.
    lines_done: u64,
    summary: AppendSummary,
}

impl AppendArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let has_input = self.data.is_some() || self.lines.is_some();
        if !has_input && self.resume.is_none() {
            return Err(Failure::usage(
                "nothing to append; expected DATA or --lines FILE; try `milonga log append --help`",
            ));
        }

        crate::output::ignore_closed_stdout();
        let streams: Vec<StreamId> = self.streams.iter().map(|stream| stream.0).collect();
        check_not_internal(&streams).map_err(Failure::usage)?;

        let log = context.cluster.connect()?;
        let (lines_done, writer) = match &self.resume {
            None => (0, LineWriter::New(log.producer(&streams))),
            Some(stamp) if !has_input => return print_outcome(context, &log, stamp).await,
            Some(stamp) => {
                let input = log
                    .resume_input(stamp, &streams)
                    .await
                    .map_err(|error| resume_failure(error, stamp))?;
                (input.first_missing(), LineWriter::Resumed(input))
            }
        };

        let mut append = InputAppend {
            arguments: &self,
            log: &log,
            writer,
            lines_done,
            summary: AppendSummary::default(),
        };
        let names: Vec<String> = self
            .streams
            .iter()
            .filter_map(StreamArgument::name)
            .collect();
        let (outcome, _) = tokio::join!(append.append_all(), log.name_streams(&names));

        let summary = append.finish();
        match outcome {
            Ok(()) => context.output.one(&summary, || summary.text()),
            Err(failure) => {
                if summary.stamp.is_some() || summary.appended > 0 {
                    context.output.detail(&summary);
                }
                Err(failure)
            }
        }
    }

    /// The advice to continue with `stamp`, which does not name the streams itself.
    fn resume_advice(&self, stamp: &SavedAppend) -> String {
        let flags: String = self.streams.iter().map(StreamArgument::flag).collect();
        format!("try `milonga log append --resume {stamp}{flags}`, with the same input to continue")
    }
}

impl InputAppend<'_> {
    /// Appends the lines of the input that are not in the log.
    async fn append_all(&mut self) -> Outcome {
        match (&self.arguments.data, &self.arguments.lines, self.lines_done) {
            (_, Some(file), _) => self.append_file(file).await,
            (Some(data), None, 0) => self.append_batch(&[given_value(data.clone())?]).await,
            (Some(_), None, 1) | (None, None, _) => Ok(()),
            (Some(_), None, lines) => Err(short_input(lines)),
        }
    }

    async fn append_file(&mut self, file: &Path) -> Outcome {
        let mut batches = read_ahead(file, self.lines_done)?;
        let bar = progress(None, "records");
        let shutdown = crate::serve::catch_signals()?;
        let mut ending = std::pin::pin!(shutdown.requested(&self.log.host().tasks));

        let ended = loop {
            let batch = tokio::select! {
                biased;
                signal = &mut ending => break Err(self.interrupted(signal)),
                batch = batches.recv() => batch,
            };
            let batch = match batch {
                None => break Ok(()),
                Some(Err(failure)) => break Err(failure),
                Some(Ok(batch)) => batch,
            };

            // Finish the batch in flight, so that its outcome is known.
            let signal = {
                let mut work = std::pin::pin!(self.append_batch(&batch));
                tokio::select! {
                    biased;
                    outcome = &mut work => { outcome?; None }
                    signal = &mut ending => { work.await?; Some(signal) }
                }
            };
            bar.set_position(self.lines_done);
            if let Some(signal) = signal {
                break Err(self.interrupted(signal));
            }
        };

        bar.finish_and_clear();
        ended.map_err(|failure| match self.lines_done {
            0 => failure,
            lines => failure.about(format!("stopped after {lines} lines, which are in the log")),
        })
    }

    /// A signal before the end of the input.
    fn interrupted(&self, signal: &str) -> Failure {
        Failure::failed(match &self.arguments.resume {
            Some(stamp) => format!("{signal}; {}", self.arguments.resume_advice(stamp)),
            None => format!(
                "{signal}; nothing else was appended; to continue, append the remaining lines"
            ),
        })
    }

    async fn append_batch(&mut self, lines: &[Bytes]) -> Outcome {
        self.check_may_resume()?;
        let appended = match &mut self.writer {
            LineWriter::Resumed(input) => input.append(self.lines_done, lines).await,
            LineWriter::New(producer) => {
                let appended = producer.append(lines).await;
                match &appended {
                    Ok(positions) => self.summary.note(positions.iter().copied()),
                    Err(error) => self
                        .summary
                        .note(error.positions().iter().flatten().copied()),
                }
                appended.map(drop)
            }
        };

        appended.map_err(|error| self.append_failure(error))?;
        self.lines_done += lines.len() as u64;
        Ok(())
    }

    /// Refuses to continue if the certificate does not permit the stream of resumed records.
    fn check_may_resume(&self) -> Outcome {
        if let LineWriter::Resumed(input) = &self.writer
            && !self.log.caller().may_write_all()
        {
            let records = input.positions().map(|(record, _)| record);
            return Err(Failure::failed(format!(
                "this certificate is limited to streams; {}; append the others without --resume",
                lines_in_log(input.doubtful().start, records)
            )));
        }
        Ok(())
    }

    fn append_failure(&mut self, error: AppendError) -> Failure {
        match (error, &self.arguments.resume) {
            (AppendError::Unknown { mut saved, why, .. }, resumed) => {
                saved.before += self.lines_done;
                // Records that a resume appends are found again by the original stamp.
                let stamp = resumed.as_ref().unwrap_or(&saved);
                self.summary.outcome = Some("unknown");
                self.summary.stamp = Some(stamp.to_string());
                let advice = self.arguments.resume_advice(stamp);
                let text = format!("the outcome of the append is unknown: {why}; {advice}");
                Failure::new(FailureKind::Unknown, text)
            }
            (error, Some(_)) => {
                Failure::from(error).about("the resume is unfinished, and can be repeated")
            }
            (error, None) if self.summary.appended == 0 => error.into(),
            (error, None) => {
                let numbered = (self.lines_done..).zip(error.positions());
                let records = numbered.filter_map(|(record, position)| position.map(|_| record));
                let lines = lines_in_log(self.lines_done, records);
                let count = self.summary.appended;
                Failure::from(error).about(format!(
                    "stopped after {count} ({lines})",
                    count = counted(count, "record")
                ))
            }
        }
    }

    fn finish(mut self) -> AppendSummary {
        if let LineWriter::Resumed(input) = &self.writer {
            let positions = || input.positions().map(|(_, position)| position);
            self.summary.note(positions());
            if self.summary.stamp.is_none() {
                self.summary.records = doubtful_records(input);
            }
            if !positions().is_sorted() {
                notice(
                    "some lines had survived the interruption without earlier ones, which now lie behind them in the log",
                );
            }
        }
        self.summary
    }
}

/// Prints the outcome of each record of `stamp`, and appends nothing.
async fn print_outcome(context: &CommandContext, log: &Log, stamp: &SavedAppend) -> Outcome {
    let records = find_outcomes(log, stamp)
        .await
        .map_err(|error| resume_failure(error, stamp))?;

    let saved = records.len() as u64;
    let mut summary = AppendSummary::default();
    summary.note(records.iter().filter_map(|record| record.position));
    let missing = saved - summary.appended;
    let outcome = match (summary.appended, missing) {
        (_, 0) => "appended",
        (0, _) => "not appended",
        _ => "partly appended",
    };
    summary.outcome = Some(outcome);
    summary.records = records;

    context.output.one(&summary, || {
        let mut text = format!("{outcome}: {} of {saved} records", summary.appended);
        if summary.appended > 0 && missing > 0 {
            text.extend(summary.records.iter().map(|record| format!("\n{record}")));
        }
        text
    })?;

    if missing == 0 {
        return Ok(());
    }
    Err(Failure::not_found(format!(
        "{missing} of {saved} records are not in the log and never will be; append them again"
    )))
}

async fn find_outcomes(log: &Log, stamp: &SavedAppend) -> Result<Vec<ResumedRecord>, ResumeError> {
    let mut records = vec![];
    for (record, outcome) in log.resume(stamp).await? {
        records.push(match outcome {
            RecordOutcome::Appended(position) => ResumedRecord::new(record, Some(position)),
            RecordOutcome::NotAppended => ResumedRecord::new(record, None),
            RecordOutcome::Unknown => return Err(ResumeError::RecordUnknown(record)),
        });
    }
    if records.iter().all(|record| record.position.is_some()) {
        return Ok(records);
    }

    // A resume with input may have appended the others since.
    let mut found = log.resume_input(stamp, &[]).await;
    if let Err(ResumeError::OtherStreams(streams)) = found {
        found = log.resume_input(stamp, &streams).await;
    }
    match found {
        Ok(input) => Ok(doubtful_records(&input)),
        Err(ResumeError::Unordered) => Ok(records),
        Err(error) => Err(error),
    }
}

fn doubtful_records(input: &ResumedInput) -> Vec<ResumedRecord> {
    input
        .doubtful()
        .map(|record| ResumedRecord::new(record, input.position_of(record)))
        .collect()
}

fn resume_failure(error: ResumeError, stamp: &SavedAppend) -> Failure {
    match error {
        ResumeError::Unavailable(why) => why.into(),
        ResumeError::Unordered | ResumeError::OtherStreams(_) => Failure::usage(error.to_string()),
        _ => Failure::new(
            FailureKind::Unknown,
            format!("{error}; the stamp is {stamp}"),
        ),
    }
}

impl ResumedRecord {
    fn new(record: u64, position: Option<Position>) -> Self {
        Self {
            record,
            outcome: position.map_or("not appended", |_| "appended"),
            position,
        }
    }
}

impl fmt::Display for ResumedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.record + 1, self.outcome)?;
        self.position
            .map_or(Ok(()), |position| write!(f, " at {position}"))
    }
}

impl AppendSummary {
    fn note(&mut self, positions: impl Iterator<Item = Position>) {
        for Position(position) in positions {
            self.appended += 1;
            self.first = Some(self.first.map_or(position, |first| first.min(position)));
            self.last = self.last.max(Some(position));
        }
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
