//! Scenes of the demo in which a writer stops in the middle of an append.
//!
//! The client library always finishes an append, so this writer sends the protocol's requests
//! itself. The reader is the ordinary one, and each replica is asked directly for what it holds.
//!
//! Source: CORFU (NSDI '12), "Completing writes" and "Filling holes".

use std::fmt;
use std::time::Duration;

use milonga_client::{Log, ServerFailure};
use milonga_host::Peer;
use milonga_host::net::NetworkRequest;
use milonga_wire::limits::READ_BYTES_MAX;
use milonga_wire::{
    BatchSlice, EntryHead, Layout, Payload, Position, ReadAnswer, Reply, Request, RequestTarget,
    SequencerReply, SequencerRequest, ServerEntry, ServerKind, Session, Span, Stamp, Token,
    UnitReply, UnitRequest, WriteKind,
};
use serde::Serialize;

use crate::failure::{Failure, FailureKind, Outcome};

const RECORD: &[u8] = b"half-written";
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A caretaker may resolve the position, or begin a term, before the scene has looked at it.
const ATTEMPTS: usize = 5;

/// The last step of a writer before it stops.
#[derive(Copy, Clone, Eq, PartialEq)]
pub(super) enum WriterProgress {
    TookToken,
    WroteHead,
}

#[derive(Copy, Clone, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
enum ReplicaContent {
    Unwritten,
    Record,
    Junk,
}

/// The content of a position on each replica, head first, before and after it was read.
#[derive(Default, Serialize)]
pub(super) struct ResolvedPosition {
    pub(super) position: Position,
    units: Vec<String>,
    before: Vec<ReplicaContent>,
    after: Vec<ReplicaContent>,
}

/// Leaves a position as a dead writer would, then reads it.
pub(super) async fn stage(log: &Log, progress: WriterProgress) -> Outcome<ResolvedPosition> {
    for _ in 1..ATTEMPTS {
        match stage_once(log, progress).await {
            Err(failure) if failure.code == FailureKind::Unavailable => {
                tracing::debug!(%failure, "the scene begins again");
            }
            outcome => return outcome,
        }
    }
    stage_once(log, progress).await
}

async fn stage_once(log: &Log, progress: WriterProgress) -> Outcome<ResolvedPosition> {
    // Waits for a term that is just beginning.
    log.end().await?;
    let decided = log.newest_layout().await?;
    let layout = &decided.layout;
    let servers = DirectCalls { log, layout };
    let token = servers.take_token().await?;
    let position = token.first;
    let units: Vec<&ServerEntry> = layout.units_of(layout.chain_of(position).0).collect();

    let mut staged = vec![ReplicaContent::Unwritten; units.len()];
    let resolved = match progress {
        WriterProgress::TookToken => ReplicaContent::Junk,
        WriterProgress::WroteHead => {
            servers.write(units[0], &token).await?;
            staged[0] = ReplicaContent::Record;
            ReplicaContent::Record
        }
    };

    let before = servers.contents(&units, position).await?;
    if before != staged {
        return Err(Failure::unavailable(format!(
            "another client resolved position {position} first; run the demo again"
        )));
    }

    let entry = log.read(position).await?;
    let after = servers.contents(&units, position).await?;
    let expected = (resolved == ReplicaContent::Record).then_some(RECORD);
    if entry.payload().map(|bytes| &bytes[..]) != expected || after.iter().any(|it| *it != resolved)
    {
        return Err(Failure::damage(format!(
            "a read did not resolve position {position} as its head demands; run `milonga cluster verify`"
        )));
    }

    Ok(ResolvedPosition {
        position,
        units: units.iter().map(|unit| unit.name.to_string()).collect(),
        before,
        after,
    })
}

/// Single requests to the servers of one layout, without retries or repairs.
struct DirectCalls<'a> {
    log: &'a Log,
    layout: &'a Layout,
}

impl DirectCalls<'_> {
    async fn take_token(&self) -> Outcome<Token> {
        let sequencer = &self.layout.sequencer;
        let request = Request::Sequencer(SequencerRequest::Tokens {
            count: 1,
            streams: vec![],
            bytes: RECORD.len() as u64,
        });
        match self
            .call(sequencer, ServerKind::Sequencer, request, &[])
            .await?
        {
            Reply::Sequencer(SequencerReply::Token(token)) => Ok(token),
            _ => Err(unexpected(sequencer)),
        }
    }

    async fn write(&self, head: &ServerEntry, token: &Token) -> Outcome {
        let entry = EntryHead {
            position: token.first,
            term: token.term,
            // The writer is a client of its own.
            stamp: Stamp {
                session: Session(self.log.host().random.id()),
                request: 0,
                record: 0,
            },
            time_ms: token.time_ms,
            streams: vec![],
            len: RECORD.len() as u32,
        };
        let request = Request::Unit(UnitRequest::Write {
            kind: WriteKind::Decide,
            slices: vec![BatchSlice::one(entry)],
        });
        self.call(head, ServerKind::LogUnit, request, RECORD)
            .await?;
        Ok(())
    }

    async fn contents(
        &self,
        units: &[&ServerEntry],
        position: Position,
    ) -> Outcome<Vec<ReplicaContent>> {
        let mut contents = vec![];
        for unit in units {
            let request = Request::Unit(UnitRequest::Read {
                spans: vec![Span::one(position)],
                bytes_max: READ_BYTES_MAX,
                waits: false,
            });
            let reply = self.call(unit, ServerKind::LogUnit, request, &[]).await?;
            let Reply::Unit(UnitReply::Read(answers)) = reply else {
                return Err(unexpected(unit));
            };
            contents.push(match answers[..] {
                [ReadAnswer::Unwritten(_)] => ReplicaContent::Unwritten,
                [ReadAnswer::Data(_)] => ReplicaContent::Record,
                [ReadAnswer::Junk { .. }] => ReplicaContent::Junk,
                _ => return Err(unexpected(unit)),
            });
        }
        Ok(contents)
    }

    async fn call(
        &self,
        server: &ServerEntry,
        kind: ServerKind,
        request: Request,
        payload: &[u8],
    ) -> Outcome<Reply> {
        let target = Some(RequestTarget::listed(server));
        let request = NetworkRequest {
            payload: Payload::from(payload.to_vec()),
            ..NetworkRequest::new(self.layout.cluster, target, self.layout.term, request)
        };

        let peer = Peer::listed(server, kind);
        let response = self
            .log
            .host()
            .net
            .call(&peer, request, CALL_TIMEOUT)
            .await?;
        response
            .reply
            .map_err(|refusal| ServerFailure::Refused(server.name.to_string(), refusal).into())
    }
}

fn unexpected(server: &ServerEntry) -> Failure {
    Failure::unavailable(format!(
        "{} gave an unexpected answer; run the demo again",
        server.name
    ))
}

impl fmt::Display for ReplicaContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for ResolvedPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "     {:<16}{:<12}after", "replica", "before")?;
        for (index, unit) in self.units.iter().enumerate() {
            let replica = match index {
                0 => format!("{unit} (head)"),
                _ if index + 1 == self.units.len() => format!("{unit} (tail)"),
                _ => unit.clone(),
            };
            write!(
                f,
                "\n     {replica:<16}{:<12}{}",
                self.before[index], self.after[index]
            )?;
        }
        Ok(())
    }
}
