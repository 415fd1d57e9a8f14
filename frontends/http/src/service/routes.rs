//! The log over HTTP, for scripts and for languages without a client. `log_api/openapi.json`
//! describes it.

mod tail;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{Extension, Path, RawQuery, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::map_response;
use axum::response::sse::{Event, KeepAlive};
use axum::response::{IntoResponse, Response, Sse};
use axum::routing::get;
use axum::{Json, Router};
use futures_util::{StreamExt, stream};
use milonga_client::{AppendError, Entry, EntryKind, Log, RecordOutcome, SavedAppend, control};
use milonga_etcd::{BodyError, RequestMemory};
use milonga_host::Moment;
use milonga_host::sync::Mutex;
use milonga_objects::cursors::{Cursor, CursorCondition, CursorOutcome};
use milonga_objects::{Cursors, Objects};
use milonga_wire::limits::BATCH_RECORDS_MAX;
use milonga_wire::{Caller, Position, Role, Span, StreamId};
use serde::Deserialize;
use serde_json::{Value, json};

use self::tail::SharedTail;
use crate::entry::{PrintedEntry, belongs_to, check_not_internal, check_start, lacks_name};
use crate::failure::{Failure, FailureKind, Outcome};
use crate::output;

const BODY_BYTES_MAX: usize = 8 << 20;
/// Lines of one request, times its streams: each takes space on disk, however short the line.
const LINES_MAX: usize = 1 << 20;
const REASON_BYTES_MAX: usize = 1 << 10;
/// Entries in an answer, unless asked for fewer.
const ENTRIES_MAX: u64 = 1_000;
/// Positions without a record of its stream after which a reader learns that it has passed them.
/// Otherwise its cursor would block all trims; with fewer, moving that cursor would be progress
/// itself.
const SKIPPED_MIN: u64 = 1_000;
/// Time that a read of a stream waits for the watermark, which needs all chains.
const WATERMARK_TIMEOUT: Duration = Duration::from_millis(500);
/// Largest integer that every JSON parser reads exactly.
const NUMBER_MAX: u64 = (1 << 53) - 1;
/// Longest names, in characters. A cursor's name has 255 bytes at most.
const STREAM_LETTERS_MAX: usize = 255;
const CURSOR_LETTERS_MAX: usize = 63;
/// Minimum interval between requests for the names of streams.
const NAMES_EVERY: Duration = Duration::from_secs(10);
/// Header with the id of a client's last event.
const LAST_EVENT: &str = "last-event-id";

/// Serves the log that `log` belongs to.
#[derive(Clone)]
pub(crate) struct LogApi {
    log: Log,
    cursors: Cursors,
    names: Arc<Mutex<KnownNames>>,
    tail: Arc<SharedTail>,
    memory: RequestMemory,
}

/// Names of streams, as the layout servers know them.
#[derive(Default)]
struct KnownNames {
    names: BTreeMap<StreamId, String>,
    read: Option<Moment>,
}

/// A refused request, or one that failed.
struct ApiError {
    status: StatusCode,
    body: Value,
}

type Answer = Result<Json<Value>, ApiError>;
type Client = Option<Extension<Arc<Caller>>>;

struct Parameters(Vec<(String, String)>);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CursorMove {
    position: u64,
    /// Version that it replaces; 0 for none.
    version: Option<u64>,
}

impl LogApi {
    pub(crate) fn new(log: &Log, memory: &RequestMemory) -> Self {
        Self {
            log: log.clone(),
            cursors: Cursors::of(&Objects::new(log)),
            names: Arc::default(),
            tail: Arc::default(),
            memory: memory.clone(),
        }
    }

    pub(crate) fn routes(self) -> Router {
        let description = include_str!("log_api/openapi.json");
        let description = ([(header::CONTENT_TYPE, "application/json")], description);
        let cursor = get(cursor).put(move_cursor).delete(remove_cursor);
        Router::new()
            .route("/v1/log", get(read).post(append))
            .route("/v1/log/end", get(end))
            .route("/v1/log/follow", get(follow))
            .route("/v1/log/streams", get(streams))
            .route("/v1/log/appends/{*stamp}", get(outcome))
            .route("/v1/log/cursors/{name}", cursor)
            .route("/v1/openapi.json", get(move || async move { description }))
            .layer(map_response(with_reason))
            .with_state(self)
    }
}

/// Wraps errors of the HTTP library, which are text or empty, in the usual JSON body.
async fn with_reason(response: Response) -> Response {
    let status = response.status();
    let is_refused = status.is_client_error() || status.is_server_error();
    let kind = response.headers().get(header::CONTENT_TYPE);
    if !is_refused || kind.is_some_and(|kind| kind == "application/json") {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let text = to_bytes(body, REASON_BYTES_MAX).await.unwrap_or_default();
    let why = match String::from_utf8_lossy(&text) {
        text if text.is_empty() => status.to_string(),
        text => text.into_owned(),
    };
    let (json, body) = ApiError::new(status, why).into_response().into_parts();
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.extend(json.headers);
    Response::from_parts(head, body)
}

impl ApiError {
    fn new(status: StatusCode, why: impl ToString) -> Self {
        let body = json!({"error": why.to_string()});
        Self { status, body }
    }

    fn bad_request(why: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, why)
    }
}

impl<E: Into<Failure>> From<E> for ApiError {
    fn from(error: E) -> Self {
        let failure = error.into();
        let status = match failure.code {
            FailureKind::Failed | FailureKind::Usage => StatusCode::BAD_REQUEST,
            FailureKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            FailureKind::Conflict => StatusCode::CONFLICT,
            FailureKind::NotFound => StatusCode::NOT_FOUND,
            FailureKind::Unknown => StatusCode::GATEWAY_TIMEOUT,
            FailureKind::Damage => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, failure)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.status, Json(self.body)).into_response()
    }
}

impl Parameters {
    fn read(query: Option<String>, known: &[&str]) -> Result<Self, ApiError> {
        let query = query.unwrap_or_default();
        let pairs = form_urlencoded::parse(query.as_bytes()).into_owned();
        let pairs: Vec<(String, String)> = pairs.collect();
        match pairs
            .iter()
            .find(|(name, _)| !known.contains(&name.as_str()))
        {
            Some((name, _)) if known.is_empty() => Err(ApiError::bad_request(format!(
                "there is no parameter `{name}`; see /v1/openapi.json"
            ))),
            Some((name, _)) => Err(ApiError::bad_request(format!(
                "there is no parameter `{name}`; expected {}",
                known.join(", ")
            ))),
            None => Ok(Self(pairs)),
        }
    }

    fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let found = self.0.iter().filter(move |(other, _)| other == name);
        found.map(|(_, value)| value.as_str())
    }

    fn number(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let parse = |text: &str| {
            let number = text.parse().ok().filter(|number| *number <= NUMBER_MAX);
            number.ok_or_else(|| {
                let why = format!("`{name}={text}`: expected a number up to {NUMBER_MAX}");
                ApiError::bad_request(why)
            })
        };
        self.all(name).last().map(parse).transpose()
    }

    fn streams(&self) -> Result<Vec<StreamId>, ApiError> {
        let mut names = self.all("stream");
        if !names.all(|name| (1..=STREAM_LETTERS_MAX).contains(&name.chars().count())) {
            return Err(ApiError::bad_request(
                "a stream has a name of up to 255 characters, or an id of 32 hexadecimal digits",
            ));
        }
        let streams: BTreeSet<StreamId> = self.all("stream").map(StreamId::of_text).collect();
        Ok(streams.into_iter().collect())
    }

    /// The stream to read, if any.
    fn stream(&self) -> Result<Option<StreamId>, ApiError> {
        match self.streams()?[..] {
            [_, _, ..] => Err(ApiError::bad_request(
                "a read takes one `stream`; without it, each entry names its streams",
            )),
            ref one => Ok(one.first().copied()),
        }
    }
}

/// Refuses a client whose certificate does not permit to write to `streams`.
fn check_writer(client: &Client, streams: &[StreamId]) -> Result<(), ApiError> {
    let Some(Extension(caller)) = client else {
        return Ok(());
    };
    let in_own_streams = !streams.is_empty() || caller.streams.is_empty();
    let mut all = streams.iter();
    if caller.may(Role::Writer) && in_own_streams && all.all(|stream| caller.may_write_to(*stream))
    {
        return Ok(());
    }
    let name = &caller.name;
    let why = format!(
        "the certificate of {name} does not permit this; it needs the writer role and access to the stream"
    );
    Err(ApiError::new(StatusCode::FORBIDDEN, why))
}

async fn append(
    State(api): State<LogApi>,
    client: Client,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
    body: Body,
) -> Answer {
    if headers
        .get(header::CONTENT_ENCODING)
        .is_some_and(|it| it != "identity")
    {
        return Err(ApiError::bad_request(
            "bodies are not decompressed; turn compression off in the client",
        ));
    }
    let parameters = Parameters::read(query, &["stream", "lines"])?;
    let streams = parameters.streams()?;
    check_writer(&client, &streams)?;
    check_not_internal(&streams).map_err(|why| ApiError::new(StatusCode::FORBIDDEN, why))?;
    let body = api.memory.read(body, BODY_BYTES_MAX).await;
    let (body, _share) = body.map_err(|why| match why {
        BodyError::TooLarge(_) => ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, why),
        BodyError::Busy => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why),
        BodyError::Incomplete => ApiError::bad_request(why),
    })?;
    let records = match parameters.all("lines").last() {
        None | Some("false") => vec![body],
        Some("true") => lines(&body, LINES_MAX / streams.len().max(1))?,
        Some(_) => return Err(ApiError::bad_request("`lines` must be true or false")),
    };
    api.name_streams(&parameters).await;
    match api.log.producer(&streams).append(&records).await {
        Ok(positions) => Ok(Json(json!({
            "appended": positions.len(),
            "first": positions.first(),
            "last": positions.last(),
        }))),
        Err(error) => {
            let (positions, stamp) = match &error {
                AppendError::NotAppended { .. } => (vec![None; records.len()], None),
                AppendError::Partly { positions, .. } => (positions.clone(), None),
                AppendError::Unknown {
                    positions, saved, ..
                } => (positions.clone(), Some(saved.to_string())),
            };
            let mut failed = match error {
                AppendError::Unknown { saved, why, .. } => ApiError::new(
                    StatusCode::GATEWAY_TIMEOUT,
                    format!(
                        "the outcome is unknown ({why}); `GET /v1/log/appends/{saved}` resolves the records in doubt; then resend all that still have no position"
                    ),
                ),
                AppendError::NotAppended { .. } | AppendError::Partly { .. } => error.into(),
            };
            failed.body["positions"] = json!(positions);
            failed.body["stamp"] = json!(stamp);
            Err(failed)
        }
    }
}

/// The lines of a body, without their ends, unless it has more than `count_max`.
fn lines(body: &Bytes, count_max: usize) -> Result<Vec<Bytes>, ApiError> {
    let text = body.strip_suffix(b"\n").unwrap_or(body);
    if body.is_empty() {
        return Ok(vec![]);
    }
    let lines = text.split(|byte| *byte == b'\n');
    if lines.clone().nth(count_max).is_some() {
        let why = format!("the body has more than {count_max} lines; send several requests");
        return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, why));
    }
    Ok(lines.map(|line| body.slice_ref(line)).collect())
}

impl LogApi {
    /// Registers names, once each. Streams that were given by their ids have none.
    async fn name_streams(&self, parameters: &Parameters) {
        let given = parameters
            .all("stream")
            .map(|text| (StreamId::of_text(text), text));
        let new: BTreeMap<StreamId, String> = {
            let known = self.names.lock();
            let is_new = |(id, name): &(StreamId, &str)| {
                *id == StreamId::of_name(name) && !known.names.contains_key(id)
            };
            let new = given.filter(is_new);
            new.map(|(id, name)| (id, name.to_owned())).collect()
        };
        let names: Vec<String> = new.values().cloned().collect();
        if !new.is_empty() && control::name_streams(&self.log, &names).await {
            self.names.lock().names.extend(new);
        }
    }

    /// The first entries of a stream in `span`, and the position from which to go on if there are
    /// none.
    async fn read_stream(&self, stream: StreamId, span: Span) -> Outcome<(Vec<Entry>, Position)> {
        let read = async || {
            let known = self.log.end_of(&[stream]).await?;
            let stop = known.counter.clamp(span.start, span.end);
            let last = known.streams.first().map(|link| &link.backpointers);
            let last = last.filter(|_| stop == known.counter);
            let mut reader = self
                .log
                .stream_reader(stream, Span::new(span.start, stop), last);
            Outcome::Ok((reader.next().await?, stop))
        };
        let (mut entries, stop) = read().await?;
        let (far, clock) = (span.start.plus(SKIPPED_MIN), &self.log.host().clock);
        if entries.is_none()
            && stop >= far
            && let Ok(Ok(watermark)) = clock.within(WATERMARK_TIMEOUT, self.log.watermark()).await
            && watermark >= far
        {
            // Again: a later term may have reissued positions below the end, but none below this.
            (entries, _) = read().await?;
            if entries.is_none() {
                return Ok((vec![], watermark.min(stop)));
            }
        }
        Ok((entries.unwrap_or_default(), span.start))
    }

    /// Entries as JSON. Asks for the names of streams again if some may have got one.
    async fn printed(&self, entries: &[Entry]) -> Vec<PrintedEntry> {
        let now = self.log.host().clock.now();
        let is_due = {
            let known = self.names.lock();
            let is_old = known.read.is_none_or(|read| now.since(read) >= NAMES_EVERY);
            is_old && entries.iter().any(|entry| lacks_name(entry, &known.names))
        };
        if is_due {
            let names = control::stream_names(&self.log).await;
            let mut known = self.names.lock();
            known.names.extend(names);
            known.read = Some(now);
        }
        let known = self.names.lock();
        let printed = entries
            .iter()
            .map(|entry| PrintedEntry::of(entry, &known.names));
        printed.collect()
    }
}

async fn read(State(api): State<LogApi>, RawQuery(query): RawQuery) -> Answer {
    let parameters = Parameters::read(query, &["from", "to", "stream", "limit"])?;
    let limit = parameters.number("limit")?.unwrap_or(ENTRIES_MAX);
    let limit = limit.clamp(1, ENTRIES_MAX) as usize;
    let start = Position(parameters.number("from")?.unwrap_or_default());
    let end = Position(parameters.number("to")?.unwrap_or(u64::MAX)).max(start);
    let stream = parameters.stream()?;
    let trimmed = api.log.trimmed().await?;
    let span = Span::new(start.max(trimmed).min(end), end);
    let mut skipped = span.start;
    let mut entries = match stream {
        _ if span.is_empty() => vec![],
        None => api.log.read_some(span).await?,
        Some(stream) => {
            let (entries, next) = api.read_stream(stream, span).await?;
            skipped = next;
            entries
        }
    };
    // A short page could be taken for the end of the log.
    api.log.check_current()?;
    if let Some(first) = entries.first().filter(|it| it.kind == EntryKind::Unknown) {
        return Err(unreadable(first.position));
    }
    // Unwritten positions may be issued again, and unreadable ones repaired: no reader may pass
    // them.
    let written = entries
        .iter()
        .take_while(|entry| !matches!(entry.kind, EntryKind::Unwritten | EntryKind::Unknown));
    entries.truncate(written.count().min(limit));
    let next = entries.last().map_or(skipped, |last| last.position.next());
    // A trim may have come between the two requests.
    let is_cut = start < trimmed || entries.iter().any(|entry| entry.kind == EntryKind::Trimmed);
    let trimmed = if is_cut {
        Some(api.log.trimmed().await?)
    } else {
        None
    };
    entries.retain(|entry| entry.payload().is_some());
    Ok(Json(json!({
        "entries": api.printed(&entries).await,
        "next": next,
        "trimmed": trimmed,
    })))
}

fn unreadable(position: Position) -> ApiError {
    let why = format!(
        "no log unit can read position {position}; retry after `milonga cluster repair`, or `milonga cluster declare-lost`"
    );
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why)
}

async fn end(State(api): State<LogApi>) -> Answer {
    let (end, trimmed) = tokio::try_join!(biased; api.log.end(), api.log.trimmed())?;
    Ok(Json(json!({"end": end.counter, "trimmed": trimmed})))
}

/// Sends each record as an event whose id is its position. A client that reconnects sends the last
/// id, and misses nothing.
async fn follow(
    State(api): State<LogApi>,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    let parameters = Parameters::read(query, &["from", "stream"])?;
    let stream = parameters.stream()?;
    let next = |last: &str| u64::try_from(last.parse::<i64>().ok()?.checked_add(1)?).ok();
    let not_a_position = || ApiError::bad_request("`Last-Event-ID` is not a position");
    let resumed = headers
        .get(LAST_EVENT)
        .map(|last| next(last.to_str().ok()?));
    let resumed = resumed
        .map(|next| next.ok_or_else(not_a_position))
        .transpose()?;
    let from = resumed.or(parameters.number("from")?);
    let end = api.log.end().await?.counter;
    let start = from.map_or(end, Position);
    // Without an id, a client that reconnects before its first record would begin later.
    let last = (i128::from(end.0) - 1).to_string();
    let first = from.is_none().then(|| Event::default().id(last));
    let trimmed = api.log.trimmed().await?;
    let gap = (start < trimmed).then(|| {
        let gap = output::json(&PrintedEntry::trimmed(start, trimmed));
        Event::default().event("trimmed").data(gap)
    });
    let following = (
        api.clone(),
        api.tail.follow(&api.log, start.max(trimmed), end),
    );
    let events = stream::unfold(Some(following), move |following| async move {
        let (api, mut follower) = following?;
        let mut skipped = 0;
        loop {
            // After an error, or a trim that has overtaken it, the client connects again.
            let entry = follower.next().await?;
            let position = entry.position;
            // The id comes last: some clients resume after it even if the rest of its event never
            // came.
            let with_id = |event: Event| event.id(position.to_string());
            match entry.kind {
                EntryKind::Trimmed => return None,
                EntryKind::Unknown => {
                    let why = unreadable(entry.position).body.to_string();
                    return Some((Event::default().event("unreadable").data(why), None));
                }
                EntryKind::Data { .. } if belongs_to(&entry, stream) => {
                    let printed = api.printed(&[entry]).await;
                    let event = Event::default().data(output::json(&printed[0]));
                    return Some((with_id(event), Some((api, follower))));
                }
                EntryKind::Data { .. } | EntryKind::Junk { .. } => skipped += 1,
                EntryKind::Unwritten => {}
            }
            if skipped == SKIPPED_MIN {
                return Some((with_id(Event::default()), Some((api, follower))));
            }
        }
    });
    let events = stream::iter(first.into_iter().chain(gap))
        .chain(events)
        .map(Ok::<_, Infallible>);
    let events = Sse::new(events).keep_alive(KeepAlive::default());
    // Otherwise nginx holds events back until its buffer is full.
    Ok(([("x-accel-buffering", "no")], events).into_response())
}

async fn streams(State(api): State<LogApi>) -> Answer {
    // Without the layout servers, the list would be empty.
    api.log.newest_layout().await?;
    api.log.check_current()?;
    let names = control::stream_names(&api.log).await;
    let streams = names
        .iter()
        .map(|(id, name)| json!({"id": id.to_string(), "name": name}));
    Ok(Json(json!({"streams": streams.collect::<Vec<_>>()})))
}

/// The final outcome of an append whose answer was lost or late.
async fn outcome(State(api): State<LogApi>, client: Client, Path(stamp): Path<String>) -> Answer {
    // A resume fills holes at any position in the stamp.
    if client.is_some_and(|Extension(caller)| !caller.may_resolve()) {
        let why = "this needs a writer that is not limited to some streams; look for your records";
        return Err(ApiError::new(StatusCode::FORBIDDEN, why));
    }
    let not_found = |why: String| ApiError::new(StatusCode::NOT_FOUND, why);
    let saved: Result<SavedAppend, _> = stamp.parse();
    let saved = saved.map_err(|why| not_found(why.to_string()))?;
    let records = saved.placed.iter().map(|placed| u64::from(placed.count));
    if records.sum::<u64>() > u64::from(BATCH_RECORDS_MAX) {
        return Err(not_found(
            "the stamp has more records than a batch can hold".to_owned(),
        ));
    }
    let outcomes = api.log.resume(&saved).await?;
    let records = outcomes.into_iter().map(|(record, outcome)| {
        let (outcome, position) = match outcome {
            RecordOutcome::Appended(position) => ("appended", Some(position)),
            RecordOutcome::NotAppended => ("not appended", None),
            RecordOutcome::Unknown => ("unknown", None),
        };
        json!({"record": record, "outcome": outcome, "position": position})
    });
    Ok(Json(json!({"records": records.collect::<Vec<_>>()})))
}

fn shown(cursor: Option<Cursor>) -> Value {
    cursor.map_or(
        Value::Null,
        |cursor| json!({"position": cursor.position, "version": cursor.version}),
    )
}

fn check_cursor(name: &str) -> Result<(), ApiError> {
    if name.chars().count() <= CURSOR_LETTERS_MAX {
        return Ok(());
    }
    let why = format!("a cursor's name has up to {CURSOR_LETTERS_MAX} characters");
    Err(ApiError::bad_request(why))
}

async fn cursor(State(api): State<LogApi>, Path(name): Path<String>) -> Answer {
    check_cursor(&name)?;
    let found = api.cursors.get(&name).await?;
    let missing = || ApiError::new(StatusCode::NOT_FOUND, "there is no cursor of that name");
    found
        .ok_or_else(missing)
        .map(|found| Json(shown(Some(found))))
}

async fn move_cursor(
    State(api): State<LogApi>,
    client: Client,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
    body: Bytes,
) -> Answer {
    Parameters::read(query, &[])?;
    check_writer(&client, &[api.cursors.stream()])?;
    check_cursor(&name)?;
    let to: CursorMove = serde_json::from_slice(&body).map_err(ApiError::bad_request)?;
    if to.position.max(to.version.unwrap_or_default()) > NUMBER_MAX {
        return Err(ApiError::bad_request(format!(
            "expected numbers up to {NUMBER_MAX}"
        )));
    }
    let expect = match to.version {
        None => CursorCondition::Always,
        Some(0) => CursorCondition::Absent,
        Some(version) => CursorCondition::Version(Position(version)),
    };
    let position = Position(to.position);
    let position = check_start(&api.log, position).await?;
    match api.cursors.move_to(&name, position, expect).await? {
        (version, CursorOutcome::Done) => {
            Ok(Json(json!({"position": position, "version": version})))
        }
        (_, CursorOutcome::Conflict(found)) => {
            let mut conflict =
                ApiError::new(StatusCode::CONFLICT, "the cursor has another version");
            conflict.body["found"] = shown(found);
            Err(conflict)
        }
    }
}

async fn remove_cursor(
    State(api): State<LogApi>,
    client: Client,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<StatusCode, ApiError> {
    Parameters::read(query, &[])?;
    check_writer(&client, &[api.cursors.stream()])?;
    check_cursor(&name)?;
    api.cursors.remove(&name, CursorCondition::Always).await?;
    Ok(StatusCode::NO_CONTENT)
}
