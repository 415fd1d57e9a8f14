//! Refusals: typed errors of servers. A refused request has changed nothing.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::limits::TEXT_BYTES_MAX;
use crate::{
    ClusterId, DecidedLayout, Identity, Incarnation, InvalidLayout, Layout, Position, Rank, Role,
    ServerName, Span, StreamAccess, StreamId, Term,
};

/// Reason why a server refused a request. A refused request has had no effect, except after
/// [`Refusal::DiskFailed`].
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The request names another cluster.
    #[error(
        "the request names cluster {asked}, this server belongs to {here}; use this cluster's configuration"
    )]
    WrongCluster {
        /// Cluster in the request.
        asked: ClusterId,
        /// Cluster of the server.
        here: ClusterId,
    },
    /// The request names another server (its directory was wiped, copied or swapped, or the address
    /// reused).
    #[error("the request names server {asked}, this is {here}; fetch the newest layout")]
    WrongServer {
        /// Identity in the request.
        asked: Identity,
        /// Identity of the server.
        here: Identity,
    },
    /// The server was restarted after the layout was made. A new term must list it first.
    #[error(
        "the request names incarnation {asked}, this is {here}; a new term must list it (see `cluster status`)"
    )]
    WrongIncarnation {
        /// Incarnation in the request.
        asked: Incarnation,
        /// Incarnation of the server.
        here: Incarnation,
    },
    /// The caller's certificate does not permit the request.
    #[error("a {has} certificate may not {verb}; use one of role {needs}")]
    WrongRole {
        /// The caller's role.
        has: Role,
        /// Least sufficient role.
        needs: Role,
        /// The refused operation.
        verb: String,
    },
    /// The term has ended. The newest decided layout is attached if the server knows one.
    #[error("term {asked} is over, the server is in {current}; fetch the newest layout")]
    StaleTerm {
        /// Term in the request.
        asked: Term,
        /// Term of the server.
        current: Term,
        /// Newest decided layout that the server knows.
        newest: Option<Box<DecidedLayout>>,
    },
    /// The server has not been sealed for that term yet.
    #[error("the server is in term {current}, not yet in {asked}; finish the layout change")]
    FutureTerm {
        /// Term in the request.
        asked: Term,
        /// Term of the server.
        current: Term,
    },
    /// No layout of this term was announced to this restarted or new unit, so it takes no writes
    /// yet.
    #[error(
        "no layout of term {term} has been announced to this unit; a control client must finish the layout change"
    )]
    NotAnnounced {
        /// Term of the unit.
        term: Term,
    },
    /// The sequencer (or a standby) has not been bootstrapped in this term, and issues nothing.
    #[error(
        "the sequencer has not been bootstrapped in term {term}; a control client must finish the layout change"
    )]
    NotBootstrapped {
        /// Term of the sequencer.
        term: Term,
    },
    /// Entries there were lost or damaged, or the unit cannot tell: neither a fill nor a completion
    /// may decide them.
    #[error(
        "positions {span} are missing on this unit; a later term must recover them from its replicas"
    )]
    Unknown {
        /// The positions.
        span: Span,
    },
    /// The position is higher than any that a correct writer can have been issued.
    #[error("position {position} lies beyond {limit}; take a token from the sequencer")]
    OutOfWindow {
        /// The position.
        position: Position,
        /// First position above the window.
        limit: Position,
    },
    /// A fill at or above the end that it names, or with the end of another term.
    #[error("position {position} lies at or above the end {end}; nothing there can be filled")]
    BeyondEnd {
        /// The position.
        position: Position,
        /// End named in the request.
        end: Position,
    },
    /// The position's entry was trimmed.
    #[error("positions below {to} are trimmed")]
    Trimmed {
        /// The trim point.
        to: Position,
    },
    /// A trim above the watermark.
    #[error("cannot trim to {asked}: the watermark is {limit}")]
    AboveWatermark {
        /// Requested trim point.
        asked: Position,
        /// Watermark.
        limit: Position,
    },
    /// No space for new entries. Reads, trims and writes of decided entries continue.
    #[error("the disk of this unit is full; trim or delete a large stream, or add space")]
    DiskFull,
    /// A write or sync failed, now or earlier; the unit refuses writes until it is restarted. The
    /// refused data may still be on its disk, and appear after the restart.
    #[error("the disk of this server failed ({why}); check it, then restart the server")]
    DiskFailed {
        /// The first failure.
        why: String,
    },
    /// Something exceeds its limit.
    #[error("{asked} {what}, the limit is {limit}; split it")]
    TooLarge {
        /// The counted thing.
        what: String,
        /// Requested number.
        asked: u64,
        /// Maximum number.
        limit: u64,
    },
    /// The request contradicts itself.
    #[error("malformed request: {why}")]
    Malformed {
        /// The contradiction.
        why: String,
    },
    /// This server does not serve such requests.
    #[error("this server is not a {needs}; fetch the newest layout")]
    WrongKind {
        /// Kind of server that does.
        needs: String,
    },
    /// A layout server promised a higher rank.
    #[error("another proposer has rank {promised}; wait, then prepare with a higher one")]
    Outranked {
        /// Promised rank.
        promised: Rank,
    },
    /// A layout server knows a newer decided layout.
    #[error("the layout of term {} is decided already; use it", .newest.layout.term)]
    Decided {
        /// Newest decided layout it knows.
        newest: Box<DecidedLayout>,
    },
    /// A layout server lacks the layout before the proposed one. Send it the missing ones (learn),
    /// then retry.
    #[error("this layout server knows {}; send it the missing ones", known_layouts(*.newest))]
    Behind {
        /// Newest term it knows.
        newest: Option<Term>,
    },
    /// The layout server is blank, or no layout it knows lists its identity: it does not vote.
    #[error(
        "no layout names this layout server; add it with `cluster init` or `cluster set layout-servers=A,B,C`"
    )]
    NotListed,
    /// The cluster was initialised with other content.
    #[error(
        "this server is already part of an initialised cluster; `cluster init` needs blank servers"
    )]
    AlreadyInitialised,
    /// A seal skips terms, and a majority of the layout servers did not confirm it.
    #[error(
        "a seal from term {current} to {asked} skips terms that the layout servers do not confirm; fetch the newest layout, and seal the term after it"
    )]
    TermJump {
        /// Requested term.
        asked: Term,
        /// Term of the server.
        current: Term,
    },
    /// Too few layout servers confirmed in time that the term is still current. No position was
    /// issued.
    #[error("too few layout servers confirmed term {term} in time; try again")]
    Unconfirmed {
        /// The term.
        term: Term,
    },
    /// The server is shutting down.
    #[error("the server is shutting down; try again")]
    Draining,
    /// A limit on work in progress is reached.
    #[error("the server is overloaded ({what}); try again")]
    Busy {
        /// The limit.
        what: String,
    },
    /// A layout of that term lists the server, so it keeps its data.
    #[error("the layout of term {term} lists this server; a later layout must remove it first")]
    InUse {
        /// The term.
        term: Term,
    },
    /// The client has used up its quota for now. No position was issued.
    #[error("{client} may write {bytes_per_second} bytes a second; try again in {wait_ms} ms")]
    OverQuota {
        /// Name in its certificate.
        client: ServerName,
        /// Its quota.
        bytes_per_second: u64,
        /// Time until the next attempt can succeed.
        wait_ms: u64,
    },
    /// The client writes to as many streams as its quota permits. No position was issued.
    #[error(
        "{client} already writes to {limit} streams, its limit; use one of those, or raise `client-streams`"
    )]
    TooManyStreams {
        /// Name in its certificate.
        client: ServerName,
        /// Its quota.
        limit: u32,
    },
    /// The certificate permits other streams only. Nothing changed.
    #[error(
        "{client} may use {} only; name one of those streams, or issue it another certificate",
        .may.join(", ")
    )]
    OtherStream {
        /// Name in the certificate.
        client: ServerName,
        /// Streams that it may read and write.
        may: Vec<String>,
    },
    /// A chain has too few units for positions to be issued.
    #[error(
        "a chain has {has} of the {needed} replicas that appends need; start the missing units, or add a spare; \
         `milonga cluster set min-replicas={has}` continues with fewer"
    )]
    TooFewReplicas {
        /// Units of the shortest chain.
        has: u16,
        /// Required units.
        needed: u16,
    },
    /// Another client is resolving the position, which this unit lacks. Nothing was written.
    #[error("another client is resolving position {position}; read it to learn what it holds")]
    Fenced {
        /// The position.
        position: Position,
    },
    /// The cluster is a mirror. No position was issued.
    #[error(
        "this cluster is a mirror and takes records of its source only; append there, or stop mirroring with `milonga cluster promote`"
    )]
    Mirror,
    /// The unit has damaged records, or has lost some, so it cannot be rewound. Its identity has
    /// not changed.
    #[error("the unit has damaged or missing records, so it can return only empty; reset it")]
    Damaged,
    /// A machine cannot do what it was asked to, for this reason. Nothing changed.
    #[error("{why}")]
    Declined {
        /// The reason, with instructions.
        why: String,
    },
    /// The sequencer has not vouched for this write. Nothing was written.
    #[error("the sequencer has not vouched for these records at these positions; take a new token")]
    InvalidVoucher,
    /// The client has too many positions that hold no records. No position was issued.
    #[error(
        "{client} has taken too many positions without writing them; write those, or wait a minute"
    )]
    UnusedPositions {
        /// Name in its certificate.
        client: ServerName,
    },
    /// The user has no grant for a stream, or does not exist. Nothing changed.
    #[error("{}", missing_grant(.client, *.access, *.stream))]
    NotGranted {
        /// Name in its certificate.
        client: ServerName,
        /// The refused use.
        access: StreamAccess,
        /// The stream.
        stream: StreamId,
    },
    /// The grants of a user could not be read. Nothing changed.
    #[error(
        "no caretaker has told the grants of this user; try again, and see `milonga cluster status`"
    )]
    GrantsUnknown,
    /// The user stores all that it may. Nothing changed.
    #[error("{why}")]
    OverLimit {
        /// The limit and the way to get below it, in words.
        why: String,
    },
}

fn missing_grant(user: &ServerName, access: StreamAccess, stream: StreamId) -> String {
    match access {
        StreamAccess::Read if stream.is_common() => {
            format!("there is no user {user}; see `milonga user add`")
        }
        StreamAccess::Write if stream.is_common() => format!(
            "the user {user} may not create or remove objects, move cursors or change retention; use a writer certificate for that"
        ),
        _ if stream == StreamId::NONE => {
            format!("the user {user} may not {access} records without a stream; name one")
        }
        _ => format!(
            "the user {user} may not {access} stream {stream}; see `milonga user grant {user} {access}` with `--stream` or `--object`"
        ),
    }
}

/// Describes the layouts that a layout server knows.
fn known_layouts(newest: Option<Term>) -> String {
    match newest {
        Some(term) => format!("the layouts up to term {term} only"),
        None => "no layout yet".to_owned(),
    }
}

impl From<InvalidLayout> for Refusal {
    fn from(invalid: InvalidLayout) -> Self {
        Self::malformed(invalid.to_string())
    }
}

impl Refusal {
    /// Checks that `layout` is a valid one of `term` for a server of `cluster`.
    ///
    /// # Errors
    /// [`Refusal::WrongCluster`] or [`Refusal::Malformed`].
    pub fn check_layout(layout: &Layout, cluster: ClusterId, term: Term) -> Result<(), Self> {
        if layout.cluster != cluster {
            return Err(Self::WrongCluster {
                asked: layout.cluster,
                here: cluster,
            });
        }
        if layout.term != term {
            let why = format!("a layout of term {} for term {term}", layout.term);
            return Err(Self::malformed(why));
        }
        Ok(layout.validate()?)
    }

    /// Checks that the number of `what` is `allowed`.
    ///
    /// # Errors
    /// [`Refusal::TooLarge`], also for a number that is too small.
    #[inline]
    pub fn check_count(
        what: &str,
        asked: usize,
        allowed: RangeInclusive<usize>,
    ) -> Result<(), Self> {
        if allowed.contains(&asked) {
            return Ok(());
        }
        Err(Self::too_large(what, asked, *allowed.end() as u32))
    }

    /// The decided layout that comes with this refusal, if it is of a later term than `term`.
    pub fn layout_after(&self, term: Term) -> Option<&DecidedLayout> {
        match self {
            Self::Decided { newest }
            | Self::StaleTerm {
                newest: Some(newest),
                ..
            } if newest.layout.term > term => Some(newest),
            _ => None,
        }
    }

    /// Makes a [`Refusal::TooLarge`].
    pub fn too_large(what: &str, asked: usize, limit: u32) -> Self {
        Self::TooLarge {
            what: what.to_owned(),
            asked: asked as u64,
            limit: u64::from(limit),
        }
    }

    /// Makes a [`Refusal::Busy`].
    pub fn busy(what: &str) -> Self {
        let what = what.to_owned();
        Self::Busy { what }
    }

    /// Makes a [`Refusal::Declined`], its text truncated to the limit.
    pub fn declined(why: impl ToString) -> Self {
        let why = truncate(why.to_string());
        Self::Declined { why }
    }

    /// Makes a [`Refusal::WrongKind`] of a request for a server of another kind.
    pub fn wrong_kind(needs: &str) -> Self {
        let needs = needs.to_owned();
        Self::WrongKind { needs }
    }

    /// Refuses a request that the transport should have unwrapped.
    pub fn wrapped() -> Self {
        Self::malformed("a traced request reached a service")
    }

    /// Makes a [`Refusal::Malformed`], its text truncated to the limit.
    pub fn malformed(why: impl Into<String>) -> Self {
        let why = truncate(why.into());
        Self::Malformed { why }
    }
}

/// Truncates `text` to what a message or a layout may carry.
pub fn truncate(mut text: String) -> String {
    while text.len() > TEXT_BYTES_MAX {
        text.pop();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Operators read "up to term 2", not the debug form of an option.
    #[test]
    fn a_layout_server_that_is_behind_says_how_far_it_is() {
        let text = |newest| Refusal::Behind { newest }.to_string();

        assert!(text(Some(Term(2))).contains("up to term 2 only"));
        assert!(text(None).contains("no layout yet"));
    }
}
