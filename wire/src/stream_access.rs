//! The streams that a message needs a right to, and the rights that a certificate gives. Pure.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use crate::{
    ArchiveAnswer, ArchiveQuery, Caller, EntryHead, LayoutReply, LayoutRequest, Payload,
    ReadAnswer, Refusal, Reply, Request, Role, SequencerRequest, StreamAccess, StreamId,
    SubscriptionChange, UnitReply, UnitRequest,
};

/// The name of the stream with the users, their grants and the hashes of their passwords.
pub const USERS_STREAM: &str = "users-and-grants";
/// The names of the streams without which no object can be read. They hold names and positions.
pub const COMMON_STREAMS: [&str; 4] = ["directory", "cursors", "keeping", "milonga/leases"];

static USERS: LazyLock<StreamId> = LazyLock::new(|| StreamId::of_name(USERS_STREAM));
static COMMON: LazyLock<[StreamId; 4]> = LazyLock::new(|| COMMON_STREAMS.map(StreamId::of_name));

impl StreamId {
    /// True for [`USERS_STREAM`] and its snapshots, which only trusted clients may use.
    pub fn is_secret(self) -> bool {
        self.family() == USERS.family()
    }

    /// True for [`COMMON_STREAMS`] and their snapshots, which every client may read.
    pub fn is_common(self) -> bool {
        COMMON.iter().any(|common| common.family() == self.family())
    }
}

impl Caller {
    /// True for servers and trusted clients. They need no vouchers, read all records, and resolve
    /// the holes and partial writes of others.
    pub fn is_trusted(&self) -> bool {
        self.may(Role::Trusted) || self.role.is_server()
    }

    /// True if the client may write to the streams of all applications, and so to those in which
    /// objects keep names, cursors and leases.
    pub fn may_write_all(&self) -> bool {
        self.may(Role::Writer) && self.role != Role::User && self.streams.is_empty()
    }

    /// False if the certificate rules out records of `stream`. The role, and a user's grants, may
    /// still do so.
    pub fn may_write_to(&self, stream: StreamId) -> bool {
        let mut names = self.streams.iter();
        (self.is_trusted() || !stream.is_secret())
            && (self.streams.is_empty() || names.any(|name| StreamId::of_text(name) == stream))
    }

    /// A test for the streams that the certificate of an untrusted client lets it read.
    pub fn readable_streams(&self) -> impl Fn(StreamId) -> bool + Send + use<> {
        let own: Vec<_> = self
            .streams
            .iter()
            .map(|name| StreamId::of_text(name).family())
            .collect();
        move |stream| {
            !stream.is_secret()
                && (own.is_empty()
                    || stream.is_common()
                    || stream.is_for_resume()
                    || own.contains(&stream.family()))
        }
    }

    /// The answer to a request for a stream that the client may not use.
    pub fn refusal(&self, access: StreamAccess, stream: StreamId) -> Refusal {
        let client = self.name.clone();
        if stream.is_secret() {
            Refusal::WrongRole {
                has: self.role,
                needs: Role::Trusted,
                verb: format!("{access} the users"),
            }
        } else if self.role == Role::User {
            Refusal::NotGranted {
                client,
                access,
                stream,
            }
        } else {
            Refusal::OtherStream {
                client,
                may: self.streams.clone(),
            }
        }
    }

    /// Checks the streams of `request` against the certificate.
    pub(crate) fn check_streams(&self, request: &Request) -> Result<(), Refusal> {
        if self.is_trusted() {
            return Ok(());
        }

        let (access, streams) = request.needed_streams();
        let may_read = self.readable_streams();
        let denied = streams.into_iter().find(|stream| match access {
            StreamAccess::Read => !may_read(*stream),
            StreamAccess::Write => !self.may_write_to(*stream),
        });
        denied.map_or(Ok(()), |stream| Err(self.refusal(access, stream)))
    }
}

impl Request {
    /// The streams that an untrusted sender needs a right to. A unit's writes have none, since the
    /// sequencer has vouched for them. Neither have its reads: see [`Reply::withhold`].
    pub fn needed_streams(&self) -> (StreamAccess, BTreeSet<StreamId>) {
        let read = match self {
            // This request only asks for the positions of a posted batch, and gets no new voucher
            // (PAR-14).
            Self::Sequencer(SequencerRequest::VouchedTokens {
                streams,
                lengths,
                above: Some(_),
                ..
            }) if streams.is_empty() && lengths.iter().all(|length| *length == 0) => {
                BTreeSet::new()
            }
            Self::Sequencer(SequencerRequest::VouchedTokens { streams, .. }) => {
                return (
                    StreamAccess::Write,
                    or_none(streams.iter().copied()).collect(),
                );
            }
            Self::Layout(LayoutRequest::NameStreams { names }) => {
                return (
                    StreamAccess::Write,
                    names.iter().map(|name| StreamId::of_name(name)).collect(),
                );
            }
            Self::Sequencer(
                SequencerRequest::End { streams } | SequencerRequest::Tail { streams },
            ) => streams.iter().copied().collect(),
            Self::Sequencer(SequencerRequest::Moves(request)) => {
                let added = request.changes.iter().filter_map(|change| match change {
                    SubscriptionChange::Add(stream) => Some(*stream),
                    SubscriptionChange::Remove(_) => None,
                });
                added.collect()
            }
            Self::Unit(UnitRequest::StreamPositions { stream, .. }) => BTreeSet::from([*stream]),
            Self::Layout(LayoutRequest::ReadArchive {
                query: ArchiveQuery::Records(query),
                ..
            }) => query.stream.into_iter().collect(),
            _ => BTreeSet::new(),
        };
        (StreamAccess::Read, read)
    }
}

impl Reply {
    /// The streams whose records the reply holds.
    pub fn shown_streams(&self) -> BTreeSet<StreamId> {
        match self {
            Self::Unit(UnitReply::Read(answers))
            | Self::Layout(LayoutReply::Archived(ArchiveAnswer::Records { answers, .. })) => {
                let heads = answers.iter().filter_map(|answer| match answer {
                    ReadAnswer::Data(head) => Some(head),
                    _ => None,
                });
                heads.flat_map(deciding_streams).collect()
            }
            _ => BTreeSet::new(),
        }
    }

    /// Removes the bytes of each record with a stream that the client may not read.
    pub fn withhold(&mut self, payload: &mut Payload, may_read: &dyn Fn(StreamId) -> bool) {
        let (Self::Unit(UnitReply::Read(answers))
        | Self::Layout(LayoutReply::Archived(ArchiveAnswer::Records { answers, .. }))) = self
        else {
            return;
        };
        let is_denied = |head: &EntryHead| !deciding_streams(head).all(may_read);
        if !answers
            .iter()
            .any(|it| matches!(it, ReadAnswer::Data(head) if is_denied(head)))
        {
            return;
        }

        let mut rest = std::mem::take(payload);
        for answer in answers {
            if let ReadAnswer::Data(head) = answer {
                let bytes = rest.split_to(head.len as usize);
                if is_denied(head) {
                    *answer = ReadAnswer::Withheld(head.clone());
                } else {
                    payload.append(bytes);
                }
            }
        }
    }
}

/// The streams that decide who reads a record. A resumed record is read like the rest of its input.
fn deciding_streams(head: &EntryHead) -> impl Iterator<Item = StreamId> {
    or_none(
        head.streams
            .iter()
            .map(|link| link.stream)
            .filter(|stream| !stream.is_for_resume()),
    )
}

fn or_none(mut streams: impl Iterator<Item = StreamId>) -> impl Iterator<Item = StreamId> {
    std::iter::once(streams.next().unwrap_or(StreamId::NONE)).chain(streams)
}
