//! The needed servers that one client has missed in a term, and the times at which they came back.
//! Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::Moment;
use milonga_wire::{Identity, Incarnation, ServerEntry, Term};

/// The servers that were silent, or have restarted.
#[derive(Default)]
pub(crate) struct Absences {
    term: Option<Term>,
    servers: BTreeMap<Identity, Absence>,
}

#[derive(Clone, Copy)]
enum Absence {
    MissedAt(Moment),
    BackSince(Moment),
}

impl Absences {
    /// Notes the incarnations in which servers of `term` answer, if they do. Returns the last time
    /// at which one of them came back. Silence counts for as long as the `memory`.
    pub(crate) fn note<'a>(
        &mut self,
        term: Term,
        answers: impl Iterator<Item = (&'a ServerEntry, Option<Incarnation>)>,
        now: Moment,
        memory: Duration,
    ) -> Option<Moment> {
        if self.term.replace(term) != Some(term) {
            self.servers.clear();
        }

        let mut last = None;
        for (server, answer) in answers {
            let absence = match (answer, self.servers.remove(&server.identity)) {
                (None, _) => Absence::MissedAt(now),
                (Some(_), Some(back @ Absence::BackSince(_))) => back,
                (Some(_), Some(Absence::MissedAt(at))) if now.since(at) < memory => {
                    Absence::BackSince(now)
                }
                (Some(running), _) if running != server.incarnation => Absence::BackSince(now),
                (Some(_), _) => continue,
            };
            if let Absence::BackSince(since) = absence {
                last = last.max(Some(since));
            }
            self.servers.insert(server.identity, absence);
        }
        last
    }
}
