//! `milonga log read` and `follow`: entries as text, as JSON, or as raw bytes.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::str::FromStr;
use std::time::Duration;

use futures_util::future::{FutureExt, maybe_done};
use milonga_archive::times::format_millis;
use milonga_client::{End, Entry, EntryKind, Follower, Log};
use milonga_explorer::{Event, Outcome as ChangeOutcome, RequestDecoder};
use milonga_frontend_server::entries::{
    PrintedEntry, belongs_to, check_start, is_secret, kind_name, lacks_name,
};
use milonga_objects::cursors::{CursorCondition, CursorOutcome as Moved};
use milonga_objects::{ChangeSignal, Cursors, Objects, kind_of_record};
use milonga_wire::{Backpointers, Position, Span, StreamId};
use serde::Serialize;

use super::pipe::StdoutPipe;
use crate::cli::arguments::{StreamArgument, parse_cursor_name};
use crate::cli::context::CommandContext;
use crate::failure::{Failure, FailureKind, Outcome};
use crate::output::{ended, json, notice, one_line, sanitize, stdout_closed};
use crate::serve::time::{TimeArgument, parse_time};

/// After this many trimmed positions in a row, one line stands for the rest.
const TRIMMED_MAX: u64 = 16;

/// Entries after which a follower saves its cursor, even if it has not caught up.
const CURSOR_LAG_MAX: u32 = 1_000;

/// Time for the user of a cursor to answer a newcomer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(crate) struct ReadArguments {
    /// Position or range: `FROM..TO`, or `FROM..` up to the end.
    #[arg(value_name = "FROM[..TO]", required_unless_present_any = ["since", "until"])]
    range: Option<ReadRange>,
    /// Only records appended since this time in UTC, or this long ago, e.g. `10m`.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<TimeArgument>,
    /// Only records appended before this time.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<TimeArgument>,
    /// Only entries of this stream.
    #[arg(long, value_name = "S")]
    stream: Option<StreamArgument>,
    /// Prints only the bytes of each record and a newline.
    #[arg(long)]
    raw: bool,
    /// Prints holes instead of filling them.
    #[arg(long)]
    no_fill: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct FollowArguments {
    /// First position [default: the end of the log]; ignored if the cursor exists.
    #[arg(long, value_name = "P")]
    from: Option<u64>,
    /// Starts with records appended since this time in UTC, or this long ago, e.g. `10m`.
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "from")]
    since: Option<TimeArgument>,
    /// Starts at this cursor and moves it past printed entries. Each entry is printed once, or
    /// again after a crash. A pipe gets one entry at a time; if its reader ends, the next run
    /// begins with the last entry that it took.
    #[arg(long, value_name = "NAME", value_parser = parse_cursor_name)]
    cursor: Option<String>,
    /// Only entries of this stream.
    #[arg(long, value_name = "S")]
    stream: Option<StreamArgument>,
    /// Prints only the bytes of each record and a newline.
    #[arg(long)]
    raw: bool,
    /// Exits after this many entries.
    #[arg(long, value_name = "N")]
    count: Option<u64>,
}

#[derive(Copy, Clone, Debug, Eq, PartialEq)]
enum ReadRange {
    One(Position),
    /// Ends with the log if there is no second position.
    Many(Position, Option<Position>),
}

impl FromStr for ReadRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |text: &str| {
            let parsed = text.parse().map(Position);
            parsed.map_err(|_| {
                format!("`{text}` is not a position; expected FROM, FROM..TO or FROM..")
            })
        };
        match text.split_once("..") {
            None => number(text).map(Self::One),
            Some((from, to)) => {
                let from = if from.is_empty() {
                    Position::FIRST
                } else {
                    number(from)?
                };
                let to = match to {
                    "" | "end" | "END" => None,
                    // As `log append` prints a range.
                    to if to.starts_with('=') => Some(number(&to[1..])?.next()),
                    to => Some(number(to)?),
                };
                match to {
                    Some(to) if to < from => Err(format!(
                        "`{text}` ends before it starts; expected FROM..TO with FROM up to TO"
                    )),
                    Some(_) | None => Ok(Self::Many(from, to)),
                }
            }
        }
    }
}

impl ReadArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let log = context
            .cluster
            .connect_with(|options| options.resolve_holes = !self.no_fill)?;
        let stream = self.stream.as_ref().map(|stream| stream.0);
        let mut printer = EntryPrinter::new(context, self.raw, stream);
        // A replay of the directory would fill holes.
        printer.decoder = (!self.raw && !self.no_fill).then(|| RequestDecoder::new(&log));
        let trim_point = || match stream {
            Some(stream) => log.stream_trimmed(stream),
            None => log.trimmed(),
        };

        let range = self.range(&log).await?;
        printer.read_names(&log).await;
        if self.since.is_some()
            && matches!(range, ReadRange::Many(from, _) if from > Position::FIRST)
        {
            let trimmed = trim_point().await?;
            // Trimmed records may have been appended in that time, too.
            let is_cut = matches!(range, ReadRange::Many(from, _) if from <= trimmed);
            printer.kept_from = is_cut.then_some(trimmed);
        }

        match (range, stream) {
            (ReadRange::One(position), _) => {
                let entry = log.read(position).await?;
                printer.prepare(std::slice::from_ref(&entry)).await;
                printer.one(entry)?;
            }
            (ReadRange::Many(from, to), None) => {
                let span = Span::new(from, to.unwrap_or(Position(u64::MAX)));
                read_all(&log, span, &mut printer).await?;
            }
            (ReadRange::Many(from, to), Some(stream)) => {
                read_stream(&log, stream, from, to, &mut printer).await?;
            }
        }

        if printer.kept_from.is_some() {
            // A stream reader reports only the start of each gap.
            printer.kept_from = printer.kept_from.max(Some(trim_point().await?));
        }
        printer.end()
    }

    /// The part of the range between the given times.
    async fn range(&self, log: &Log) -> Outcome<ReadRange> {
        let range = self.range.unwrap_or(ReadRange::Many(Position::FIRST, None));
        if self.since.is_none() && self.until.is_none() {
            return Ok(range);
        }

        let (mut from, mut to) = match range {
            ReadRange::One(position) => (position, Some(position.next())),
            ReadRange::Many(from, to) => (from, to),
        };
        if let Some(since) = self.since {
            from = from.max(since.position(log).await?);
        }
        if let Some(until) = self.until {
            let until = until.position(log).await?;
            to = Some(to.map_or(until, |to| to.min(until)));
        }
        Ok(ReadRange::Many(from, to.map(|to| to.max(from))))
    }
}

/// Reads the next batch while one is printed; the log need not fit into memory.
async fn read_all(log: &Log, span: Span, printer: &mut EntryPrinter) -> Outcome {
    let clock = &log.host().clock;
    let mut entries = log.read_some(span).await?;
    while let Some(last) = entries.last() {
        let mut rest = Span::new(last.position.next(), span.end.max(last.position.next()));
        if entries.len() as u64 > TRIMMED_MAX && entries.iter().all(Entry::is_trimmed) {
            printer.all(&entries)?;
            entries.clear();
            rest.start = log.skip_trimmed(rest).await?;
            printer.trimmed.end = rest.start;
        }

        printer.prepare(&entries).await;
        let mut next = std::pin::pin!(maybe_done(log.read_some(rest)));
        let began = clock.now();
        next.as_mut().now_or_never();
        printer.all(&entries)?;
        // A pager blocks this thread, while the deadline of the read runs.
        if clock.now().since(began) > log.options().deadline / 20 {
            next.set(maybe_done(log.read_some(rest)));
        }
        next.as_mut().await;
        entries = next.take_output().expect("it was awaited")?;
    }
    Ok(())
}

/// Reads batch by batch; the stream need not fit into memory.
async fn read_stream(
    log: &Log,
    stream: StreamId,
    from: Position,
    to: Option<Position>,
    printer: &mut EntryPrinter,
) -> Outcome {
    let end = log.end_of(&[stream]).await?;
    let is_empty_stream = is_empty_stream(&end);
    let last: Option<Backpointers> = end.streams.into_iter().next().map(|link| link.backpointers);
    if is_empty_stream {
        let text =
            "the stream has no records; expected its name or its id; see `milonga log streams`";
        return Err(Failure::not_found(text.to_owned()));
    }

    let stop = to.unwrap_or(end.position).min(end.position).max(from);
    let known = last.as_ref().filter(|_| stop == end.counter);
    let mut reader = log
        .stream_reader(stream, Span::new(from, stop), known)
        .trimmed_to(log.stream_trimmed(stream).await?);
    while let Some(entries) = reader.next().await? {
        printer.prepare(&entries).await;
        printer.all(&entries)?;
    }
    Ok(())
}

/// Tells whether the stream in `end` has no records.
fn is_empty_stream(end: &End) -> bool {
    end.streams
        .iter()
        .any(|link| link.backpointers == Backpointers::Known(vec![]))
}

impl FollowArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let log = context.cluster.connect()?;
        let stream = self.stream.as_ref().map(|stream| stream.0);
        let mut cursor = match self.cursor.clone() {
            Some(name) => Some(ExclusiveCursor::take(&log, name, stream).await?),
            None => None,
        };

        let stopped = cursor.as_ref().and_then(|cursor| cursor.at);
        let from = match (stopped, self.from, self.since) {
            (Some(at), _, _) => at,
            (None, Some(from), _) => check_start(&log, Position(from)).await?,
            (None, None, Some(since)) => since.position(&log).await?,
            (None, None, None) => log.end().await?.position,
        };
        if let Some(cursor) = &mut cursor {
            cursor.move_to(from).await?;
            cursor.pipe = StdoutPipe::open(from).map_err(|why| {
                Failure::failed(format!("cannot watch the reader of stdout: {why}"))
            })?;
        }

        if let Some(stream) = stream
            && is_empty_stream(&log.end_of(&[stream]).await?)
        {
            notice("note: the stream has no records yet");
        }

        let followed = self.print_from(context, &log, from, &mut cursor).await;
        if let (Err(_), Some(cursor)) = (&followed, &mut cursor) {
            cursor.return_to_unfinished().await?;
        }
        followed
    }

    async fn print_from(
        &self,
        context: &CommandContext,
        log: &Log,
        from: Position,
        cursor: &mut Option<ExclusiveCursor>,
    ) -> Outcome {
        let stream = self.stream.as_ref().map(|stream| stream.0);
        let mut printer = EntryPrinter::new(context, self.raw, stream);
        printer.decoder = (!self.raw).then(|| RequestDecoder::new(log));
        if cursor.is_some() {
            printer.on_error = left_unread;
        }
        printer.read_names(log).await;

        let mut follower = stream.map_or_else(
            || log.follow(from),
            |stream| log.follow_stream(stream, from),
        );
        let mut left = self.count.unwrap_or(u64::MAX);
        let mut closed = Box::pin(stdout_closed());
        // Entries since the cursor was saved.
        let mut passed = 0;

        while left > 0 {
            let next = match follower.next_ready().await {
                Ok(None) => {
                    printer.flush()?;
                    printer.report_trimmed();
                    if let Some(cursor) = cursor {
                        // Moves of this cursor are no reason to save it again.
                        let reads_moves = stream.is_none_or(|own| own == cursor.cursors.stream());
                        let to = cursor.at.filter(|_| passed == 0 && reads_moves);
                        cursor.move_to(to.unwrap_or(follower.position())).await?;
                    }
                    passed = 0;
                    tokio::select! {
                        biased;
                        waited = follower.wait() => match waited {
                            Ok(()) => continue,
                            Err(error) => Err(error),
                        },
                        () = await_newcomer(cursor.as_mut()), if stream.is_some() => continue,
                        () = &mut closed => return (printer.on_error)(io::ErrorKind::BrokenPipe.into()),
                    }
                }
                Ok(Some(entry)) => Ok(entry),
                Err(error) => Err(error),
            };
            match next {
                // Printing these would cause the next move.
                Ok(entry)
                    if cursor
                        .as_mut()
                        .is_some_and(|cursor| cursor.is_cursor_move(&entry)) => {}
                // It may be repaired, so the cursor stays before it.
                Ok(entry) if entry.kind == EntryKind::Unknown => {
                    printer.lost = Some(entry.position);
                    printer.flush()?;
                    if let Some(cursor) = cursor {
                        cursor.move_to(entry.position).await?;
                    }
                    return printer.end();
                }
                Ok(entry) => {
                    let is_printed = !self.raw || shown_payload(&entry).is_some();
                    let is_printed = is_printed && belongs_to(&entry, stream);
                    left -= u64::from(is_printed);
                    let record = (is_printed && !entry.is_trimmed()).then_some(entry.position);
                    printer.print_followed(log, &mut follower, entry).await?;
                    if let (Some(cursor), Some(position)) = (cursor.as_mut(), record) {
                        cursor.hand_over(&mut printer, position).await?;
                    }
                    passed += 1;
                    if let Some(cursor) = cursor.as_mut().filter(|_| passed >= CURSOR_LAG_MAX) {
                        printer.flush()?;
                        passed = 0;
                        cursor.move_to(follower.position()).await?;
                    }
                }
                Err(error) => {
                    printer.flush()?;
                    let next = follower.position();
                    let text = format!(
                        "{}; continue with `--from {next}`",
                        Failure::from(error.clone())
                    );
                    return Err(Failure::new(Failure::from(error).code, text));
                }
            }
        }

        printer.flush()?;
        printer.report_trimmed();
        match cursor.as_mut().filter(|_| passed > 0) {
            Some(cursor) => cursor.move_to(follower.position()).await,
            None => Ok(()),
        }
    }
}

/// Waits until any cursor has moved. A follower of the whole log reads those moves itself.
async fn await_newcomer(cursor: Option<&mut ExclusiveCursor>) {
    let Some(cursor) = cursor else {
        return std::future::pending().await;
    };
    // The check that follows reports an error that lasts.
    let _ = cursor.changes.wait().await;
    cursor.contested = true;
}

/// With a cursor, a closed pipe is a failure: its reader may have died before it had everything.
#[allow(clippy::needless_pass_by_value)] // Fits `or_else`.
fn left_unread(error: io::Error) -> Outcome {
    Err(Failure::failed(format!(
        "cannot write to stdout: {error}; the next run continues at the cursor"
    )))
}

/// A cursor that only one follower may use at a time.
///
/// A newcomer moves the cursor to its current position. The present user notices that and does the
/// same, which tells the newcomer that the cursor is in use. Without a newcomer this costs no
/// writes, and after a crash the cursor is free within [`ANSWER_TIMEOUT`].
struct ExclusiveCursor {
    cursors: Cursors,
    changes: ChangeSignal,
    name: String,
    /// The stream that is followed, and that the cursor keeps; `None` for all.
    stream: Option<StreamId>,
    at: Option<Position>,
    /// Precondition of the next move.
    expect: CursorCondition,
    /// A cursor has moved since the last move of this one: there may be a newcomer.
    contested: bool,
    pipe: Option<StdoutPipe>,
}

impl ExclusiveCursor {
    async fn take(log: &Log, name: String, stream: Option<StreamId>) -> Outcome<Self> {
        let cursors = Cursors::of(&Objects::new(log));
        let found = cursors.get(&name).await?;

        // Its consumer would skip records, and its stream could be trimmed.
        let kept = cursors.read_stale(|all| all.stream_of(&name));
        if found.is_some() && stream != kept {
            let (owner, flag) = match kept {
                Some(kept) => {
                    let name = log.stream_names().await.remove(&kept);
                    let name =
                        name.map_or_else(|| kept.to_string(), |it| one_line(&it).into_owned());
                    (format!("the stream {name}"), "with")
                }
                None => ("the whole log".to_owned(), "without"),
            };
            return Err(Failure::conflict(format!(
                "the cursor `{name}` belongs to {owner}; nothing was changed; follow that {flag} `--stream`, or use another cursor"
            )));
        }

        let mut cursor = Self {
            changes: cursors.changes(),
            cursors,
            name,
            stream,
            at: found.map(|found| found.position),
            expect: found.map_or(CursorCondition::Absent, |found| {
                CursorCondition::Version(found.version)
            }),
            contested: false,
            pipe: None,
        };
        let Some(at) = cursor.at else {
            return Ok(cursor);
        };

        let expect = cursor.expect;
        let contested = cursor.cursors.move_to(&cursor.name, at, expect).await?;
        let (version, Moved::Done) = contested else {
            return Err(cursor.in_use());
        };
        cursor.expect = CursorCondition::Version(version);

        let clock = &log.host().clock;
        let until = clock.now().plus(ANSWER_TIMEOUT);
        while clock.now() < until {
            let left = until.since(clock.now());
            clock
                .within(left, cursor.changes.wait())
                .await
                .unwrap_or(Ok(()))?;
            let now = cursor.cursors.get(&cursor.name).await?;
            if now.is_none_or(|now| now.version != version) {
                return Err(cursor.in_use());
            }
        }
        Ok(cursor)
    }

    fn in_use(&self) -> Failure {
        let text = format!(
            "another consumer uses the cursor `{}`; stop it first, or use another cursor",
            self.name
        );
        Failure::conflict(text)
    }

    /// Tells whether `entry` only moves a cursor.
    fn is_cursor_move(&mut self, entry: &Entry) -> bool {
        let own = self.cursors.stream();
        let EntryKind::Data { streams, .. } = &entry.kind else {
            return false;
        };
        let is_cursor_move = !streams.is_empty() && streams.iter().all(|link| link.stream == own);
        self.contested |= is_cursor_move;
        is_cursor_move
    }

    /// Waits until the reader of a pipe has taken the record at `position`, which was just printed.
    /// Answers newcomers meanwhile.
    async fn hand_over(&mut self, printer: &mut EntryPrinter, position: Position) -> Outcome {
        while let Some(pipe) = &mut self.pipe {
            printer.flush()?;
            tokio::select! {
                biased;
                emptied = pipe.await_empty() => {
                    emptied.or_else(left_unread)?;
                    pipe.last_taken = position;
                    break;
                }
                // The check that follows reports an error that lasts.
                _ = self.changes.wait() => self.contested = true,
            }
            self.move_to(self.at.unwrap_or(position)).await?;
        }
        Ok(())
    }

    /// If the reader of a pipe has ended, moves to the last record that it took: it may have died
    /// of that.
    async fn return_to_unfinished(&mut self) -> Outcome {
        match self.pipe.take_if(|pipe| pipe.is_closed()) {
            Some(pipe) => self.move_to(pipe.last_taken).await,
            None => Ok(()),
        }
    }

    /// Saves that everything below `to` is printed, which also answers a newcomer.
    async fn move_to(&mut self, to: Position) -> Outcome {
        let kept = self.cursors.read_stale(|all| all.stream_of(&self.name));
        while self.is_contested().await? || self.at != Some(to) || kept != self.stream {
            let moved = self
                .cursors
                .move_in(&self.name, self.stream, to, self.expect)
                .await?;
            if let (version, Moved::Done) = moved {
                (self.at, self.expect) = (Some(to), CursorCondition::Version(version));
                break;
            }
            self.contested = true;
        }
        Ok(())
    }

    /// Tells whether a newcomer waits for an answer: another move.
    async fn is_contested(&mut self) -> Outcome<bool> {
        if !std::mem::take(&mut self.contested) {
            return Ok(false);
        }
        let found = self.cursors.get(&self.name).await?;
        let expect = found.map_or(CursorCondition::Absent, |found| {
            CursorCondition::Version(found.version)
        });
        if expect == self.expect {
            return Ok(false);
        }

        if found.is_none() {
            let text = format!("the cursor `{}` was deleted", self.name);
            return Err(Failure::conflict(text));
        }
        if found.map(|found| found.position) != self.at {
            return Err(self.in_use());
        }
        self.expect = expect;
        Ok(true)
    }
}

/// Prints entries in one of three formats.
struct EntryPrinter {
    out: BufWriter<io::Stdout>,
    form: EntryFormat,
    stream: Option<StreamId>,
    /// First position kept, if raw output lacks records that are trimmed.
    kept_from: Option<Position>,
    /// First position that is lost.
    lost: Option<Position>,
    /// The last trimmed positions in a row.
    trimmed: Span,
    /// Names of streams, for JSON.
    names: BTreeMap<StreamId, String>,
    /// `None` if the records of objects are not decoded.
    decoder: Option<RequestDecoder>,
    /// Handles a failed write.
    on_error: fn(io::Error) -> Outcome,
}

/// A record of objects, as JSON.
#[derive(Serialize)]
struct DecodedEntry {
    #[serde(flatten)]
    entry: PrintedEntry,
    decoded: Event,
}

#[derive(Copy, Clone)]
enum EntryFormat {
    Raw,
    Json,
    Text,
}

impl EntryPrinter {
    fn new(context: &CommandContext, raw: bool, stream: Option<StreamId>) -> Self {
        let form = match (raw, context.output.is_json()) {
            (true, _) => EntryFormat::Raw,
            (false, true) => EntryFormat::Json,
            (false, false) => EntryFormat::Text,
        };
        Self {
            out: BufWriter::with_capacity(1 << 16, io::stdout()),
            form,
            stream,
            kept_from: None,
            lost: None,
            trimmed: Span::new(Position::FIRST, Position::FIRST),
            names: BTreeMap::new(),
            decoder: None,
            on_error: ended,
        }
    }

    /// Reads the names of streams, if they are printed.
    async fn read_names(&mut self, log: &Log) {
        if matches!(self.form, EntryFormat::Json) {
            self.names = log.stream_names().await;
        }
    }

    /// Learns the objects that `entries` belong to.
    async fn prepare(&mut self, entries: &[Entry]) {
        if let Some(decoder) = &mut self.decoder {
            decoder.prepare(entries).await;
        }
    }

    /// Prints the entry that `follower` has just returned, and finds the end of a gap.
    async fn print_followed(
        &mut self,
        log: &Log,
        follower: &mut Follower,
        entry: Entry,
    ) -> Outcome {
        if lacks_name(&entry, &self.names) {
            self.read_names(log).await;
        }
        self.prepare(std::slice::from_ref(&entry)).await;
        self.all(std::slice::from_ref(&entry))?;
        if entry.kind == EntryKind::Collected && self.trimmed.len() > TRIMMED_MAX {
            self.trimmed.end = follower.skip_collected().await?;
        } else if let (EntryKind::Trimmed, Some(stream)) = (&entry.kind, self.stream) {
            // A stream's follower reports only the start of each gap.
            let kept = log.stream_trimmed(stream).await?;
            self.kept_from = self.kept_from.map(|from| from.max(kept));
        }
        Ok(())
    }

    /// Prints the only requested entry; raw output requires a record.
    fn one(&mut self, entry: Entry) -> Outcome {
        if entry.time_ms().is_some() && !belongs_to(&entry, self.stream) {
            let text = format!("the record at {} is not in this stream", entry.position);
            return Err(Failure::not_found(text));
        }
        if matches!(self.form, EntryFormat::Raw) && shown_payload(&entry).is_none() {
            let text = format!(
                "position {} holds no record: {}",
                entry.position,
                kind_name(&entry)
            );
            let code = match entry.kind {
                EntryKind::Unknown => FailureKind::Damage,
                _ => FailureKind::NotFound,
            };
            return Err(Failure::new(code, text));
        }
        self.all(&[entry])
    }

    fn all(&mut self, entries: &[Entry]) -> Outcome {
        let is_raw = matches!(self.form, EntryFormat::Raw);
        for entry in entries {
            if is_raw && entry.kind == EntryKind::Trimmed {
                self.kept_from = Some(entry.position.next());
            } else if entry.kind == EntryKind::Unknown {
                self.lost = self.lost.or(Some(entry.position));
            }
        }
        let stream = self.stream;
        for entry in entries.iter().filter(|entry| belongs_to(entry, stream)) {
            if entry.is_trimmed() && !self.is_one_of_few(entry.position) {
                continue;
            }
            if !entry.is_trimmed() {
                self.print_trimmed_rest()?;
            }
            if is_raw && stream.is_some() && matches!(entry.kind, EntryKind::Withheld { .. }) {
                notice(format_args!(
                    "note: the record at {} is left out, since it has a stream that this certificate may not read",
                    entry.position
                ));
            }

            let decoded = self.decoder.as_ref().and_then(|it| it.decode(entry));
            let out = &mut self.out;
            let written = match (self.form, decoded) {
                (EntryFormat::Raw, _) => raw(out, entry),
                (EntryFormat::Json, Some(decoded)) => {
                    let entry = PrintedEntry::of(entry, &self.names);
                    writeln!(out, "{}", json(&DecodedEntry { entry, decoded }))
                }
                (EntryFormat::Json, None) => {
                    writeln!(out, "{}", json(&PrintedEntry::of(entry, &self.names)))
                }
                (EntryFormat::Text, decoded) => text(out, entry, decoded.as_ref()),
            };
            written.or_else(self.on_error)?;
        }
        Ok(())
    }

    /// Tells whether a trimmed position gets a line of its own.
    fn is_one_of_few(&mut self, position: Position) -> bool {
        if self.trimmed.end != position || self.trimmed.is_empty() {
            self.trimmed = Span::one(position);
        } else {
            self.trimmed.end = position.next();
        }
        self.trimmed.len() <= TRIMMED_MAX
    }

    /// Prints one line for the remaining trimmed positions.
    fn print_trimmed_rest(&mut self) -> Outcome {
        let Span { start, end } = self.trimmed;
        self.trimmed.start = end;
        let from = start.plus(TRIMMED_MAX);
        if from >= end {
            return Ok(());
        }

        let printed = PrintedEntry::trimmed(from, end);
        let written = match self.form {
            EntryFormat::Raw => Ok(()),
            EntryFormat::Json => writeln!(self.out, "{}", json(&printed)),
            EntryFormat::Text => writeln!(self.out, "{from:>10}  (trimmed, up to {end})"),
        };
        written.or_else(self.on_error)
    }

    fn flush(&mut self) -> Outcome {
        self.print_trimmed_rest()?;
        self.out.flush().or_else(self.on_error)
    }

    fn report_trimmed(&mut self) {
        if let Some(kept) = self.kept_from.take() {
            notice(format_args!(
                "note: records below position {kept} are trimmed"
            ));
        }
    }

    /// Flushes the output, and fails if records are lost.
    fn end(&mut self) -> Outcome {
        self.flush()?;
        self.report_trimmed();
        match self.lost {
            None => Ok(()),
            Some(position) => Err(Failure::damage(format!(
                "position {position}, and perhaps others, is lost or damaged on every unit; try `milonga cluster repair`; see `milonga log read {position}.. -o json`; skip lost positions with `milonga cluster declare-lost`"
            ))),
        }
    }
}

/// The bytes of a record, unless they are secret (AUTH-32).
fn shown_payload(entry: &Entry) -> Option<&bytes::Bytes> {
    entry.payload().filter(|_| !is_secret(entry))
}

fn raw(out: &mut impl Write, entry: &Entry) -> io::Result<()> {
    match shown_payload(entry) {
        Some(payload) => {
            out.write_all(payload)?;
            out.write_all(b"\n")
        }
        None => Ok(()),
    }
}

/// Prints position, time and text of an entry; binary data only by its size.
fn text(out: &mut impl Write, entry: &Entry, decoded: Option<&Event>) -> io::Result<()> {
    write!(out, "{:>10}  ", entry.position)?;
    if let Some(time_ms) = entry.time_ms() {
        write!(out, "{}  ", format_millis(time_ms))?;
    }
    if let Some(event) = decoded {
        return decoded_text(out, event);
    }

    match shown_payload(entry).map(|payload| std::str::from_utf8(payload)) {
        Some(Ok(text)) => match kind_of_record(text.as_bytes()) {
            // Updates of objects contain control characters, text does not.
            Ok(kind) if text.contains(|letter: char| letter < '\t') => {
                writeln!(out, "({kind}, {} bytes)", text.len())
            }
            Ok(_) | Err(_) if io::stdout().is_terminal() => {
                writeln!(out, "{}", sanitize(&one_line(text)))
            }
            Ok(_) | Err(_) => writeln!(out, "{text}"),
        },
        Some(Err(_)) => writeln!(
            out,
            "({} bytes)",
            entry.payload().map_or(0, bytes::Bytes::len)
        ),
        None => writeln!(out, "({})", kind_name(entry)),
    }
}

/// Prints the changes in a record of objects. Only a replay could tell whether they took place.
fn decoded_text(out: &mut impl Write, event: &Event) -> io::Result<()> {
    let is_request = event
        .changes
        .iter()
        .any(|it| it.outcome == ChangeOutcome::Unknown);
    write!(
        out,
        "({}{})",
        event.kind,
        if is_request { " request" } else { "" }
    )?;
    for (number, change) in event.changes.iter().enumerate() {
        write!(out, "{} {change}", if number > 0 { ";" } else { "" })?;
    }
    writeln!(out, "{}", if event.has_more { "; …" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_half_open_and_may_end_with_the_log() {
        let many = |from, to: Option<u64>| ReadRange::Many(Position(from), to.map(Position));
        assert_eq!("7".parse(), Ok(ReadRange::One(Position(7))));
        assert_eq!("7..9".parse(), Ok(many(7, Some(9))));
        for open in ["0..", "..", "0..end", "..END"] {
            assert_eq!(open.parse(), Ok(many(0, None)), "{open}");
        }
        for bad in ["", "x", "1..y", "-1", "1.2", "5..3"] {
            assert!(bad.parse::<ReadRange>().is_err(), "{bad}");
        }
    }
}
