//! Seals: each ends all lower terms on one server.

use futures_util::future::join;
use milonga_host::join_all;
use milonga_wire::{
    Position, Refusal, SealReply, SequencerReply, SequencerRequest, ServerDescription, ServerEntry,
    ServerKind, Term, UnitReply, UnitRequest,
};

use crate::cluster::calls::{ServerFailure, unexpected};
use crate::log::Log;

/// True if `unit` accepts seals. Sealing the decided `term` again changes nothing. A unit that was
/// sealed for a later, unfinished term is sealed for that term again.
pub(crate) async fn can_be_sealed(log: &Log, unit: &ServerEntry, term: Term) -> bool {
    match seal_unit(log, unit, term).await {
        Ok(_) => true,
        Err(ServerFailure::Refused(_, Refusal::StaleTerm { current, .. })) => {
            seal_unit(log, unit, current).await.is_ok()
        }
        Err(_) => false,
    }
}

/// Describes a server, and returns it in its present incarnation, if its directory is still the one
/// that the layout lists.
pub(crate) async fn describe_listed(
    log: &Log,
    server: &ServerEntry,
    kind: ServerKind,
) -> Result<(ServerEntry, ServerDescription), ServerFailure> {
    let found = log.calls.describe(server, kind).await?;
    if found.identity != server.identity {
        let refusal = Refusal::WrongServer {
            asked: server.identity,
            here: found.identity,
        };
        return Err(ServerFailure::Refused(server.name.to_string(), refusal));
    }
    let server = ServerEntry {
        incarnation: found.incarnation,
        ..server.clone()
    };
    Ok((server, found))
}

/// The answer of a unit, and whether it has damaged records.
pub(crate) type SealResult = Result<(SealReply, bool), ServerFailure>;

/// Seals `unit` for `term`.
pub(crate) async fn seal_unit(log: &Log, unit: &ServerEntry, term: Term) -> SealResult {
    let seal =
        |unit: ServerEntry| async move { log.calls.unit(&unit, term, UnitRequest::Seal).await };
    let (unit, description, reply) = seal_running(log, unit, ServerKind::LogUnit, seal).await?;
    match reply {
        UnitReply::Sealed(sealed) if sealed.identity == unit.identity => {
            Ok((*sealed, description.damaged > 0))
        }
        _ => Err(unexpected(&unit.name)),
    }
}

/// Raises the trim points that lag: a disk may have lost one, or an older copy of it may be in use.
/// In the next term, its unit must not return what is trimmed (H46). A unit whose end is lower gets
/// the trim point once the term has begun. A unit that fails now counts as not sealed.
pub(crate) async fn raise_trim_points(
    log: &Log,
    term: Term,
    seals: &mut [(&ServerEntry, SealResult)],
) {
    let sealed = seals.iter().filter_map(|(_, seal)| seal.as_ref().ok());
    let highest = sealed
        .map(|(sealed, _)| sealed.trimmed)
        .max()
        .unwrap_or_default();

    let raised = seals.iter_mut().map(|(unit, seal)| async move {
        let Ok((sealed, _)) = seal else {
            return;
        };
        let to = highest.min(sealed.end);
        if to > sealed.trimmed {
            let unit = ServerEntry {
                incarnation: sealed.incarnation,
                ..(*unit).clone()
            };
            let request = UnitRequest::Trim { to, watermark: to };
            if let Err(failure) = log.calls.unit(&unit, term, request).await {
                *seal = Err(failure);
            }
        }
    });
    join_all(raised).await;
}

pub(crate) async fn seal_sequencer(
    log: &Log,
    server: &ServerEntry,
    term: Term,
) -> Result<(ServerEntry, Option<Position>), ServerFailure> {
    let seal = |server: ServerEntry| async move {
        (log.calls.sequencer(&server, term, SequencerRequest::Seal)).await
    };
    let (server, _, reply) = seal_running(log, server, ServerKind::Sequencer, seal).await?;
    match reply {
        SequencerReply::Sealed { counter } => Ok((server, counter)),
        _ => Err(unexpected(&server.name)),
    }
}

/// Sends `seal` to the present incarnation of `server`, and returns that with its description and
/// the reply. It takes one round trip unless the server has restarted.
async fn seal_running<R, F: Future<Output = Result<R, ServerFailure>>>(
    log: &Log,
    server: &ServerEntry,
    kind: ServerKind,
    seal: impl Fn(ServerEntry) -> F,
) -> Result<(ServerEntry, ServerDescription, R), ServerFailure> {
    let (described, reply) = join(describe_listed(log, server, kind), seal(server.clone())).await;
    let (running, description) = described?;
    let reply = if running.incarnation == server.incarnation {
        reply?
    } else {
        seal(running.clone()).await?
    };
    Ok((running, description, reply))
}
