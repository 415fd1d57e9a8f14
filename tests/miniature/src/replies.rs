//! Answers that all servers of the miniature give.

use milonga_wire::{
    Payload, Position, Refusal, Reply, ServerDescription, ServerEntry, ServerKind, ServerState,
    Term,
};

pub(crate) fn wrong_kind() -> Refusal {
    Refusal::WrongKind {
        needs: "server of that kind".to_owned(),
    }
}

/// Description of a server, with its end, its trim point and the number of damaged positions.
pub(crate) fn described(
    server: &ServerEntry,
    kind: ServerKind,
    term: Term,
    blank: bool,
    [end, trimmed]: [Position; 2],
    damaged: u64,
) -> (Reply, Payload) {
    let description = ServerDescription {
        term,
        blank,
        end,
        trimmed,
        bytes: end.0 * 100,
        state: if blank {
            ServerState::Blank
        } else {
            ServerState::Serving
        },
        damaged,
        latest_record_ms: end.0,
        ..ServerDescription::new(
            kind,
            server.name.clone(),
            server.identity,
            server.incarnation,
            0,
        )
    };
    (Reply::Described(description.into()), Payload::new())
}
