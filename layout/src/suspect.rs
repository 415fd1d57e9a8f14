//! The servers that a layout server may probe, and the verdict on their answers. Pure.
//!
//! - E3 Only servers that the newest decided layout lists, by name, identity and address, are
//!   probed.
//!
//! A restarted server that answers is alive, even if the layout lists its old incarnation. So is a
//! unit with a full disk: it still reads, seals and trims, and its removal would not free space in
//! its chain.

use std::cmp::Ordering;

use milonga_host::{CallError, Peer, net};
use milonga_wire::{
    DecidedLayout, Layout, Refusal, Reply, Request, SequencerReply, SequencerRequest, ServerEntry,
    ServerKind, ServerName, Term, UnitReply, UnitRequest,
};

/// A durable write may take this many times longer than the probe timeout.
pub(crate) const WRITE_FACTOR: u32 = 4;

/// A server under suspicion, as the newest decided layout lists it.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub(crate) struct Suspect {
    pub(crate) server: ServerEntry,
    kind: ServerKind,
    /// True if it stands for a backup during a restore, so that no answer is expected.
    pub(crate) is_placeholder: bool,
}

impl Suspect {
    fn new(layout: &Layout, listed: &ServerEntry, kind: ServerKind) -> Self {
        Self {
            server: listed.clone(),
            kind,
            is_placeholder: layout.is_placeholder(listed),
        }
    }

    /// The servers of `layout` on the site of the `reported` one. They share most faults.
    pub(crate) fn all_beside(layout: &Layout, reported: &ServerName) -> Vec<Self> {
        let site = reported.site();
        let of_kind = |kind| {
            let beside = servers(layout, kind).filter(|server| server.name.site() == site);
            beside.map(move |server| Self::new(layout, server, kind))
        };
        let units = of_kind(ServerKind::LogUnit);
        units.chain(of_kind(ServerKind::Sequencer)).collect()
    }

    /// The suspect `of`, which a client in `term` reports, if `newest` lists it (E3).
    ///
    /// # Errors
    /// [`Refusal::Behind`] or [`Refusal::Decided`] if an older layout on one side explains the
    /// difference; else [`Refusal::Malformed`].
    pub(crate) fn find(
        newest: Option<&DecidedLayout>,
        term: Term,
        of: &ServerEntry,
        kind: ServerKind,
    ) -> Result<Self, Refusal> {
        let newest = newest.ok_or(Refusal::Behind { newest: None })?;
        let layout = &newest.layout;
        if let Some(listed) = listed(layout, of, kind) {
            return Ok(Self::new(layout, listed, kind));
        }

        Err(match layout.term.cmp(&term) {
            Ordering::Less => Refusal::Behind {
                newest: Some(layout.term),
            },
            Ordering::Greater => Refusal::Decided {
                newest: Box::new(newest.clone()),
            },
            Ordering::Equal => {
                let name = &of.name;
                let address = &of.address;
                Refusal::malformed(format!(
                    "the layout of term {term} lists no log unit or sequencer {name} at {address} with identity {}; \
                     only listed servers are probed",
                    of.identity
                ))
            }
        })
    }

    /// True if `layout` still lists it (E3).
    pub(crate) fn is_in(&self, layout: &Layout) -> bool {
        listed(layout, &self.server, self.kind) == Some(&self.server)
    }

    /// Address and name for the connection.
    pub(crate) fn peer(&self) -> Peer {
        Peer::listed(&self.server, self.kind)
    }

    /// The requests of a probe, in order, each with a factor for its timeout. Units are probed with
    /// a durable write last, since some failing disks serve everything else; the longer timeout
    /// keeps a busy unit from being taken for a failed one.
    pub(crate) fn probe(&self) -> Vec<(Request, u32)> {
        match self.kind {
            ServerKind::LogUnit => vec![
                (Request::Describe, 1),
                (Request::Unit(UnitRequest::Probe), WRITE_FACTOR),
            ],
            ServerKind::Sequencer => vec![(Request::Sequencer(SequencerRequest::Probe), 1)],
            ServerKind::Layout => unreachable!("E3: no layout server is a suspect"),
        }
    }

    /// The failure that the answer to a probe shows, if any.
    pub(crate) fn diagnose(
        &self,
        answer: Result<net::NetworkResponse, CallError>,
    ) -> Option<String> {
        let reply = match answer {
            Ok(response) => response.reply,
            Err(error) => return Some(error.to_string()),
        };
        let ServerEntry { name, identity, .. } = &self.server;
        match (self.kind, reply) {
            (ServerKind::LogUnit, Ok(Reply::Described(found))) if found.identity != *identity => {
                let why = "runs on another directory than the layout lists";
                Some(format!("{name} {why}"))
            }
            (ServerKind::LogUnit, Ok(Reply::Described(_) | Reply::Unit(UnitReply::Probed)))
            | (ServerKind::Sequencer, Ok(Reply::Sequencer(SequencerReply::Probed { .. }))) => None,
            (_, Ok(_)) => Some(format!("{name} sent a reply of the wrong kind")),
            (kind, Err(refusal)) if is_alive(kind, &refusal) => None,
            (_, Err(refusal)) => Some(format!("{name} refused the probe: {refusal}")),
        }
    }
}

/// The entry of `layout` for `of`, listed as a `kind` (E3).
fn listed<'a>(layout: &'a Layout, of: &ServerEntry, kind: ServerKind) -> Option<&'a ServerEntry> {
    let same = |listed: &&ServerEntry| {
        (&listed.name, &listed.address, listed.identity) == (&of.name, &of.address, of.identity)
    };
    servers(layout, kind).find(same)
}

/// Servers of `layout` that may be called as a `kind`.
fn servers(layout: &Layout, kind: ServerKind) -> Box<dyn Iterator<Item = &ServerEntry> + '_> {
    match kind {
        ServerKind::LogUnit => Box::new(layout.units.iter().chain(&layout.spares)),
        ServerKind::Sequencer => {
            Box::new(std::iter::once(&layout.sequencer).chain(&layout.standbys))
        }
        ServerKind::Layout => Box::new(std::iter::empty()),
    }
}

fn is_alive(kind: ServerKind, refusal: &Refusal) -> bool {
    let another = matches!(
        refusal,
        Refusal::WrongCluster { .. } | Refusal::WrongServer { .. } | Refusal::WrongKind { .. }
    );
    match kind {
        ServerKind::LogUnit => matches!(refusal, Refusal::DiskFull),
        // A draining sequencer is of no use. Any other refusal comes from a running one.
        ServerKind::Sequencer => !another && !matches!(refusal, Refusal::Draining),
        ServerKind::Layout => false,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use milonga_wire::{ClusterId, Identity, Incarnation, Payload};

    use super::*;
    use crate::acceptor::tests::layout;

    pub(crate) fn suspect(number: u8) -> Suspect {
        let server = ServerEntry {
            name: format!("u-{number}").parse().unwrap(),
            address: "host:1".parse().unwrap(),
            identity: Identity([number; 16]),
            incarnation: Incarnation(1),
        };
        let kind = ServerKind::LogUnit;
        Suspect {
            server,
            kind,
            is_placeholder: false,
        }
    }

    /// E3: a layout server must not send packets to arbitrary addresses.
    #[test]
    fn only_listed_servers_are_probed() {
        let newest = DecidedLayout {
            layout: layout(3, "a"),
            acceptances: vec![],
        };
        let find =
            |term, of: &ServerEntry, kind| Suspect::find(Some(&newest), Term(term), of, kind);
        let unit = newest.layout.units[0].clone();
        let later_start = ServerEntry {
            incarnation: Incarnation(99),
            ..unit.clone()
        };
        for term in [2, 3, 4] {
            let found = find(term, &later_start, ServerKind::LogUnit).unwrap();
            assert_eq!(
                found.server.incarnation, unit.incarnation,
                "as it is listed"
            );
        }
        find(3, &newest.layout.sequencer, ServerKind::Sequencer).unwrap();

        let malformed = |refused| matches!(refused, Err(Refusal::Malformed { .. }));
        assert!(malformed(find(3, &unit, ServerKind::Sequencer)));
        assert!(malformed(find(
            3,
            &newest.layout.layout_servers[0],
            ServerKind::Layout
        )));
        let others = [
            ServerEntry {
                name: "other".parse().unwrap(),
                ..unit.clone()
            },
            ServerEntry {
                address: "elsewhere:53".parse().unwrap(),
                ..unit.clone()
            },
            ServerEntry {
                identity: Identity([0x77; 16]),
                ..unit.clone()
            },
        ];
        for other in &others {
            assert!(malformed(find(3, other, ServerKind::LogUnit)));
            assert!(matches!(
                find(2, other, ServerKind::LogUnit),
                Err(Refusal::Decided { .. })
            ));
            assert_eq!(
                find(4, other, ServerKind::LogUnit),
                Err(Refusal::Behind {
                    newest: Some(Term(3))
                })
            );
        }
        assert_eq!(
            Suspect::find(None, Term(3), &unit, ServerKind::LogUnit),
            Err(Refusal::Behind { newest: None })
        );
    }

    fn diagnose(kind: ServerKind, reply: Result<Reply, Refusal>) -> Option<String> {
        let suspect = Suspect { kind, ..suspect(1) };
        suspect.diagnose(Ok(net::NetworkResponse {
            reply,
            payload: Payload::new(),
        }))
    }

    /// H29: a restarted or full unit, or a standby sequencer, keeps its place; a failed disk is
    /// unhealthy, however fast it answers.
    #[test]
    fn a_server_that_writes_or_is_merely_full_or_restarted_is_healthy() {
        let restarted = || Refusal::WrongIncarnation {
            asked: Incarnation(1),
            here: Incarnation(2),
        };
        let other = || Refusal::WrongServer {
            asked: Identity([1; 16]),
            here: Identity([2; 16]),
        };
        let why = || "no such luck".to_owned();
        let probed = Reply::Sequencer(SequencerReply::Probed { serving: false });
        for healthy in [Ok(Reply::Unit(UnitReply::Probed)), Err(Refusal::DiskFull)] {
            assert_eq!(diagnose(ServerKind::LogUnit, healthy), None);
        }
        for healthy in [Ok(probed.clone()), Err(restarted())] {
            assert_eq!(diagnose(ServerKind::Sequencer, healthy), None);
        }
        for failed in [
            Ok(probed),
            Err(Refusal::DiskFailed { why: why() }),
            Err(Refusal::Draining),
            Err(Refusal::Busy { what: why() }),
            Err(restarted()),
            Err(other()),
        ] {
            let trouble = diagnose(ServerKind::LogUnit, failed).unwrap();
            assert!(trouble.contains("u-1"), "{trouble}");
        }
        for failed in [
            Ok(Reply::Unit(UnitReply::Probed)),
            Err(other()),
            Err(Refusal::Draining),
            Err(Refusal::WrongCluster {
                asked: ClusterId([1; 16]),
                here: ClusterId([2; 16]),
            }),
        ] {
            assert!(diagnose(ServerKind::Sequencer, failed).is_some());
        }
        let silent = CallError::Deadline {
            peer: "u-1".to_owned(),
            waited: std::time::Duration::from_millis(500),
        };
        let trouble = suspect(1).diagnose(Err(silent)).unwrap();
        assert!(trouble.contains("500 ms"), "{trouble}");
    }
}
