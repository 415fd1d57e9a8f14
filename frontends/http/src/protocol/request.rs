//! Decodes the queries, headers, paths and bodies of requests. Pure.

use std::borrow::Cow;
use std::collections::BTreeSet;

use axum::body::Bytes;
use milonga_client::SavedAppend;
use milonga_objects::cursors::CursorCondition;
use milonga_wire::limits::BATCH_RECORDS_MAX;
use milonga_wire::{InvalidName, Position, Span, StreamId};
use serde::Deserialize;

pub(crate) const BODY_BYTES_MAX: usize = 8 << 20;
/// Lines of one request, times its streams: each takes space on disk, however short the line.
const LINES_MAX: usize = 1 << 20;
/// Entries in an answer, unless asked for fewer.
const ENTRIES_MAX: u64 = 1_000;
/// Largest integer that every JSON parser reads exactly.
const NUMBER_MAX: u64 = (1 << 53) - 1;
/// Longest names, in characters. A cursor's name has 255 bytes at most.
const STREAM_LETTERS_MAX: usize = 255;
const CURSOR_LETTERS_MAX: usize = 63;

/// A request that is invalid whatever the log holds. It has no effect.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("there is no parameter `{0}`; expected {known}", known = .1.join(", "))]
    OtherParameter(String, &'static [&'static str]),
    #[error("there is no parameter `{0}`; see /v1/openapi.json")]
    NeedlessParameter(String),
    #[error("`{0}={1}`: expected a number up to {NUMBER_MAX}")]
    Number(&'static str, String),
    #[error("a stream has a name of up to 255 characters, or an id of 32 hexadecimal digits")]
    StreamName,
    #[error("a read takes one `stream`; without it, each entry names its streams")]
    SeveralStreams,
    #[error("`lines` must be true or false")]
    LinesFlag,
    #[error("the body has more than {0} lines; send several requests")]
    TooManyLines(usize),
    #[error("bodies are not decompressed; turn compression off in the client")]
    Compressed,
    #[error("`Last-Event-ID` is not a position")]
    LastEvent,
    #[error(transparent)]
    Stamp(#[from] InvalidName),
    #[error("the stamp has more records than a batch can hold")]
    StampTooLarge,
    #[error("a cursor's name has up to {CURSOR_LETTERS_MAX} characters")]
    CursorName,
    #[error(transparent)]
    CursorJson(#[from] serde_json::Error),
    #[error("expected numbers up to {NUMBER_MAX}")]
    CursorNumber,
}

/// The query of `POST /v1/log`.
pub(crate) struct AppendRequest {
    pub(crate) streams: Vec<StreamId>,
    /// The same streams as the client spelt them: names or ids.
    pub(crate) stream_texts: Vec<String>,
    has_lines: bool,
}

impl AppendRequest {
    pub(crate) fn decode(query: Option<&str>) -> Result<Self, RequestError> {
        let parameters = Parameters::decode(query, &["stream", "lines"])?;
        Ok(Self {
            streams: parameters.streams()?,
            stream_texts: parameters.all("stream").map(str::to_owned).collect(),
            has_lines: match parameters.all("lines").last() {
                None | Some("false") => false,
                Some("true") => true,
                Some(_) => return Err(RequestError::LinesFlag),
            },
        })
    }

    /// The whole body as one record, or its lines without their ends.
    pub(crate) fn records(&self, body: Bytes) -> Result<Vec<Bytes>, RequestError> {
        if !self.has_lines {
            return Ok(vec![body]);
        }
        if body.is_empty() {
            return Ok(vec![]);
        }

        let count_max = LINES_MAX / self.streams.len().max(1);
        let lines = body.split_inclusive(|byte| *byte == b'\n').map(|line| {
            let without_end = line.strip_suffix(b"\r\n").or(line.strip_suffix(b"\n"));
            without_end.unwrap_or(line)
        });
        if lines.clone().nth(count_max).is_some() {
            return Err(RequestError::TooManyLines(count_max));
        }
        Ok(lines.map(|line| body.slice_ref(line)).collect())
    }
}

/// The query of `GET /v1/log`.
pub(crate) struct ReadRequest {
    pub(crate) span: Span,
    pub(crate) stream: Option<StreamId>,
    /// The same stream as the client spelt it.
    pub(crate) stream_text: Option<String>,
    pub(crate) limit: usize,
}

impl ReadRequest {
    pub(crate) fn decode(query: Option<&str>) -> Result<Self, RequestError> {
        let parameters = Parameters::decode(query, &["from", "to", "stream", "limit"])?;
        let limit = parameters.number("limit")?.unwrap_or(ENTRIES_MAX);
        let start = Position(parameters.number("from")?.unwrap_or_default());
        let end = Position(parameters.number("to")?.unwrap_or(u64::MAX)).max(start);
        Ok(Self {
            span: Span::new(start, end),
            stream: parameters.stream()?,
            stream_text: parameters.stream_text(),
            limit: limit.clamp(1, ENTRIES_MAX) as usize,
        })
    }
}

/// The query and the `Last-Event-ID` of `GET /v1/log/follow`.
pub(crate) struct FollowRequest {
    /// `None` for the end of the log.
    pub(crate) from: Option<Position>,
    pub(crate) stream: Option<StreamId>,
    /// The same stream as the client spelt it.
    pub(crate) stream_text: Option<String>,
}

impl FollowRequest {
    pub(crate) fn decode(
        query: Option<&str>,
        last_event: Option<&[u8]>,
    ) -> Result<Self, RequestError> {
        let parameters = Parameters::decode(query, &["from", "stream"])?;
        let stream = parameters.stream()?;
        let resumed = last_event
            .map(|id| position_after(id).ok_or(RequestError::LastEvent))
            .transpose()?;
        let from = resumed.or(parameters.number("from")?).map(Position);
        Ok(Self {
            from,
            stream,
            stream_text: parameters.stream_text(),
        })
    }
}

/// The first event of an empty log has the id -1.
fn position_after(event_id: &[u8]) -> Option<u64> {
    let last: i64 = str::from_utf8(event_id).ok()?.parse().ok()?;
    u64::try_from(last.checked_add(1)?).ok()
}

/// The path of `GET /v1/log/appends/STAMP`.
pub(crate) fn decode_stamp(text: &str) -> Result<SavedAppend, RequestError> {
    let saved: SavedAppend = text.parse()?;
    let records = saved.placed.iter().map(|placed| u64::from(placed.count));
    if records.sum::<u64>() > u64::from(BATCH_RECORDS_MAX) {
        return Err(RequestError::StampTooLarge);
    }
    Ok(saved)
}

/// The body of `PUT /v1/log/cursors/NAME`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CursorMove {
    position: u64,
    /// Version that it replaces; 0 for none.
    version: Option<u64>,
    /// The only stream that the cursor keeps from now on.
    stream: Option<String>,
}

pub(crate) fn decode_cursor_move(
    body: &[u8],
) -> Result<(Position, CursorCondition, Option<String>), RequestError> {
    let to: CursorMove = serde_json::from_slice(body)?;
    if to.position.max(to.version.unwrap_or_default()) > NUMBER_MAX {
        return Err(RequestError::CursorNumber);
    }

    let expect = match to.version {
        None => CursorCondition::Always,
        Some(0) => CursorCondition::Absent,
        Some(version) => CursorCondition::Version(Position(version)),
    };
    Parameters(to.stream.iter().map(|it| ("stream", it.clone())).collect()).stream()?;
    Ok((Position(to.position), expect, to.stream))
}

pub(crate) fn check_cursor_name(name: &str) -> Result<(), RequestError> {
    if name.chars().count() > CURSOR_LETTERS_MAX {
        return Err(RequestError::CursorName);
    }
    Ok(())
}

/// A condition in the query of a write must not be ignored.
pub(crate) fn check_no_parameters(query: Option<&str>) -> Result<(), RequestError> {
    Parameters::decode(query, &[]).map(drop)
}

/// The first stream that a query names, even if the query is invalid.
pub(crate) fn first_stream(query: Option<&str>) -> Option<Cow<'_, str>> {
    let mut parameters = form_urlencoded::parse(query?.as_bytes());
    parameters.find_map(|(name, value)| (name == "stream").then_some(value))
}

struct Parameters(Vec<(&'static str, String)>);

impl Parameters {
    fn decode(query: Option<&str>, known: &'static [&'static str]) -> Result<Self, RequestError> {
        form_urlencoded::parse(query.unwrap_or_default().as_bytes())
            .map(|(name, value)| match known.iter().find(|it| **it == name) {
                Some(name) => Ok((*name, value.into_owned())),
                None if known.is_empty() => Err(RequestError::NeedlessParameter(name.into_owned())),
                None => Err(RequestError::OtherParameter(name.into_owned(), known)),
            })
            .collect::<Result<_, _>>()
            .map(Self)
    }

    fn all(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(move |(other, _)| *other == name)
            .map(|(_, value)| value.as_str())
    }

    fn number(&self, name: &'static str) -> Result<Option<u64>, RequestError> {
        let parse = |text: &str| {
            text.parse()
                .ok()
                .filter(|number| *number <= NUMBER_MAX)
                .ok_or_else(|| RequestError::Number(name, text.to_owned()))
        };
        self.all(name).last().map(parse).transpose()
    }

    fn streams(&self) -> Result<Vec<StreamId>, RequestError> {
        let mut names = self.all("stream");
        if !names.all(|name| (1..=STREAM_LETTERS_MAX).contains(&name.chars().count())) {
            return Err(RequestError::StreamName);
        }
        let streams: BTreeSet<StreamId> = self.all("stream").map(StreamId::of_text).collect();
        Ok(streams.into_iter().collect())
    }

    fn stream_text(&self) -> Option<String> {
        self.all("stream").last().map(str::to_owned)
    }

    /// The stream to read, if any.
    fn stream(&self) -> Result<Option<StreamId>, RequestError> {
        match self.streams()?[..] {
            [_, _, ..] => Err(RequestError::SeveralStreams),
            ref one => Ok(one.first().copied()),
        }
    }
}
