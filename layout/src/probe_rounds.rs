//! Failure confirmation: which suspects may be probed, which requests share a probe, and the
//! verdict on its answer.
//!
//! Pure; `probe.rs` sends the probes.
//!
//! ```text
//! request ─▶ probe ────────────▶ answer
//! request ────▶ probe ────────────▶ answer
//! request ──────▶ probe ────────────▶ answer     the limit of concurrent probes:
//! request ────────┬────────▶ probe ────────────▶   the next begins when one ends,
//! request ────────┘                                and serves all requests that wait
//! ```
//!
//! - E1 A request is answered by a probe that began after the request arrived.
//! - E2 A suspect has a few concurrent probes at most. Each serves all requests that waited when it
//!   began.
//! - E3 Only servers that the newest decided layout lists, by name, identity and address, are
//!   probed.
//! - E4 The numbers of suspects and of waiting requests are bounded.
//!
//! A restarted server that answers is alive, even if the layout lists its old incarnation. So is a
//! unit with a full disk: it still reads, seals and trims, and its removal would not free space in
//! its chain.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use milonga_host::{CallError, Peer, net};
use milonga_wire::{
    DecidedLayout, Layout, Refusal, Reply, Request, SequencerReply, SequencerRequest, ServerEntry,
    ServerKind, Term, UnitReply, UnitRequest,
};

/// Suspects under probe at a time: half a data centre need not be probed at once.
const SUSPECTS_MAX: usize = 256;
/// Probes of one suspect at a time.
const PROBES_MAX: usize = 3;
/// A durable write may take this many times longer than the probe timeout.
pub(crate) const WRITE_FACTOR: u32 = 4;
/// Requests that may wait at a time.
const WAITING_MAX: usize = 4_096;

/// A server under suspicion, as the newest decided layout lists it.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub(crate) struct Suspect {
    pub(crate) server: ServerEntry,
    kind: ServerKind,
    /// True if it stands for a backup during a restore, so that no answer is expected.
    pub(crate) is_placeholder: bool,
}

impl Suspect {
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
            return Ok(Self {
                server: listed.clone(),
                kind,
                is_placeholder: layout.is_placeholder(listed),
            });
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
pub(crate) fn listed<'a>(
    layout: &'a Layout,
    of: &ServerEntry,
    kind: ServerKind,
) -> Option<&'a ServerEntry> {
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

/// Outcome of a request to join the probes of a suspect.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum JoinOutcome<W> {
    /// The caller must start a probe loop, which begins with [`ProbeRounds::begin`].
    Begin,
    /// The request waits for the next probe.
    Waits,
    /// The limit is reached (E4).
    Refused(W),
}

/// Requests by the probe that will answer them. `W` is a waiting request.
#[derive(Debug)]
pub(crate) struct ProbeRounds<W> {
    suspects: BTreeMap<Suspect, SuspectRound<W>>,
    /// Requests under probe, by the number of the probe.
    probing: BTreeMap<u64, Vec<W>>,
    /// Probes begun.
    begun: u64,
    /// Requests that wait for a probe to begin or to end.
    count: usize,
    suspects_max: usize,
    waiting_max: usize,
}

#[derive(Debug)]
struct SuspectRound<W> {
    waiting: Vec<W>,
    /// Probe loops of this suspect.
    probes: usize,
}

impl<W> Default for ProbeRounds<W> {
    fn default() -> Self {
        Self::new(SUSPECTS_MAX, WAITING_MAX)
    }
}

impl<W> ProbeRounds<W> {
    fn new(suspects_max: usize, waiting_max: usize) -> Self {
        Self {
            suspects: BTreeMap::new(),
            probing: BTreeMap::new(),
            begun: 0,
            count: 0,
            suspects_max,
            waiting_max,
        }
    }

    /// Adds a request about `suspect`. A probe that begins from now on answers it (E1).
    pub(crate) fn join(&mut self, suspect: &Suspect, waiter: W) -> JoinOutcome<W> {
        let is_new = !self.suspects.contains_key(suspect);
        if self.count >= self.waiting_max || is_new && self.suspects.len() >= self.suspects_max {
            return JoinOutcome::Refused(waiter);
        }

        let round = self
            .suspects
            .entry(suspect.clone())
            .or_insert(SuspectRound {
                waiting: vec![],
                probes: 0,
            });
        round.waiting.push(waiter);
        self.count += 1;
        if round.probes >= PROBES_MAX {
            return JoinOutcome::Waits;
        }
        round.probes += 1;
        JoinOutcome::Begin
    }

    /// Begins a probe for all waiting requests and returns its number (E2). `None` if none waits:
    /// the loop ends, and the next request starts another.
    pub(crate) fn begin(&mut self, suspect: &Suspect) -> Option<u64> {
        let round = self.suspects.get_mut(suspect)?;
        let served = std::mem::take(&mut round.waiting);
        if !served.is_empty() {
            self.begun += 1;
            self.probing.insert(self.begun, served);
            return Some(self.begun);
        }
        round.probes -= 1;
        if round.probes == 0 {
            self.suspects.remove(suspect);
        }
        None
    }

    /// Ends a probe and returns its requests.
    pub(crate) fn end(&mut self, probe: u64) -> Vec<W> {
        let served = self.probing.remove(&probe).unwrap_or_default();
        self.count -= served.len();
        served
    }

    /// Removes and returns all requests.
    pub(crate) fn take(&mut self) -> Vec<W> {
        self.count = 0;
        let probing = std::mem::take(&mut self.probing);
        let waiting = self
            .suspects
            .values_mut()
            .flat_map(|round| round.waiting.drain(..));
        probing.into_values().flatten().chain(waiting).collect()
    }
}

#[cfg(test)]
mod tests {
    use milonga_wire::{ClusterId, Identity, Incarnation, Payload};

    use super::*;
    use crate::acceptor::tests::layout;

    fn suspect(number: u8) -> Suspect {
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

    /// E1, E2, H29 (the mistake of H43): a request is not answered by a probe that was already
    /// running.
    #[test]
    fn a_probe_serves_only_requests_that_arrived_before_it_began() {
        let mut rounds = ProbeRounds::default();
        let one = suspect(1);
        let mut probes = vec![];
        for asker in ["a", "b", "c"] {
            assert_eq!(rounds.join(&one, asker), JoinOutcome::Begin);
            probes.push(rounds.begin(&one).unwrap());
        }
        assert_eq!(rounds.join(&one, "d"), JoinOutcome::Waits);
        assert_eq!(rounds.join(&suspect(2), "x"), JoinOutcome::Begin);
        assert_eq!(rounds.join(&one, "e"), JoinOutcome::Waits);

        assert_eq!(rounds.end(probes[1]), ["b"]);
        let next = rounds.begin(&one).unwrap();
        assert_eq!(rounds.end(next), ["d", "e"]);
        assert_eq!(rounds.begin(&one), None);
        assert_eq!(rounds.join(&one, "f"), JoinOutcome::Begin);
        let last = rounds.begin(&one).unwrap();
        assert_eq!(rounds.end(last), ["f"]);
        for _ in 0..3 {
            assert_eq!(rounds.begin(&one), None);
        }
        assert!(!rounds.suspects.contains_key(&one));
    }

    /// Two requests arrive before either probe has begun: one probe serves both, and the other loop
    /// ends. A request that waits for a running probe may be answered sooner.
    #[test]
    fn a_round_may_find_that_another_served_its_waiters() {
        let mut rounds = ProbeRounds::default();
        let one = suspect(1);
        assert_eq!(rounds.join(&one, "a"), JoinOutcome::Begin);
        assert_eq!(rounds.join(&one, "b"), JoinOutcome::Begin);
        let probe = rounds.begin(&one).unwrap();
        assert_eq!(rounds.begin(&one), None);
        assert_eq!(rounds.join(&one, "c"), JoinOutcome::Begin);
        assert_eq!(rounds.take(), ["a", "b", "c"]);
        assert_eq!(rounds.end(probe), Vec::<&str>::new());
        assert_eq!(rounds.begin(&one), None);
        assert_eq!(rounds.begin(&one), None);
        assert!(rounds.suspects.is_empty() && rounds.probing.is_empty());
    }

    /// E4: waiting requests take memory; answers free it.
    #[test]
    fn suspects_and_waiting_requests_are_bounded() {
        let mut rounds = ProbeRounds::new(2, 3);
        for number in [1, 2] {
            assert_eq!(rounds.join(&suspect(number), 0), JoinOutcome::Begin);
        }
        assert_eq!(rounds.join(&suspect(3), 7), JoinOutcome::Refused(7));
        assert_eq!(rounds.join(&suspect(1), 1), JoinOutcome::Begin);
        assert_eq!(rounds.join(&suspect(1), 8), JoinOutcome::Refused(8));

        let probe = rounds.begin(&suspect(1)).unwrap();
        assert_eq!(
            rounds.join(&suspect(2), 9),
            JoinOutcome::Refused(9),
            "0 and 1 still wait"
        );
        assert_eq!(rounds.end(probe), [0, 1]);
        assert_eq!(rounds.join(&suspect(1), 2), JoinOutcome::Begin);
        assert_eq!(rounds.join(&suspect(2), 3), JoinOutcome::Begin);
        assert_eq!(rounds.join(&suspect(2), 4), JoinOutcome::Refused(4));
        assert_eq!(rounds.take(), [2, 0, 3]);
        for _ in 0..3 {
            assert_eq!(rounds.begin(&suspect(1)), None);
            assert_eq!(rounds.begin(&suspect(2)), None);
        }
        assert_eq!((rounds.count, rounds.suspects.len()), (0, 0));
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
