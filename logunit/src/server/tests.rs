//! The unit's shell: batches, draining and failures, on a paused clock.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::net::{NetworkResponse, Peer, ReplySender};
use milonga_host::{BoxFuture, CallError, Random, Tasks};
use milonga_wire::{
    Address, BatchSlice, Chain, ClusterId, ClusterSettings, DecidedLayout, Layout, LayoutOrigin,
    LayoutReply, LayoutRequest, Payload, Position, ReadAnswer, ReplyHead, RequestTarget, Segment,
    ServerKind, ServerState, Session, Span, Stamp, Stripes, TermProgress, UnitReply, UnitRequest,
    WriteKind, WriteMode, WriteOutcome,
};
use tokio::sync::{mpsc, oneshot};

use std::task::Poll;

mod care;
#[cfg(shuttle)]
mod orders;
mod reads;

use super::pending::{DEFERRED_MAX, READ_WAIT_MAX};
use super::queries::SMALL_READ_POSITIONS;
use super::*;
use crate::config::ScrubOptions;
use crate::storage::CommitError;
use crate::store::testing::TestStore;

const CLUSTER: ClusterId = ClusterId([1; 16]);

type Answered = Result<Reply, Refusal>;

/// Layout servers, each with the newest term it knows, or without an answer in time.
struct Layouts {
    newest: BTreeMap<Address, Option<Term>>,
    clock: Clock,
}

impl Network for Layouts {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: NetworkRequest,
        within: Duration,
    ) -> BoxFuture<'a, Result<NetworkResponse, CallError>> {
        Box::pin(async move {
            let asked = match request.head.request {
                WireRequest::Layout(asked) => asked,
                // Another server than the listed one.
                WireRequest::Describe => {
                    let refused = Refusal::wrong_kind("log unit");
                    return Ok(NetworkResponse {
                        reply: Err(refused),
                        payload: Payload::new(),
                    });
                }
                other => panic!("{other:?} is for no layout server"),
            };
            let Some(term) = self.newest.get(&peer.address).copied().flatten() else {
                self.clock.sleep(within).await;
                return Err(CallError::Deadline {
                    peer: peer.to_string(),
                    waited: within,
                });
            };
            let reply = match asked {
                LayoutRequest::Newest => LayoutReply::Newest {
                    decided: Some(Box::new(decided(term))),
                    progress: TermProgress::default(),
                },
                LayoutRequest::Progress { .. } => LayoutReply::Progress(None),
                LayoutRequest::Report(_) => LayoutReply::Noted,
                other => panic!("{other:?} is not asked by a log unit"),
            };
            Ok(NetworkResponse {
                reply: Ok(Reply::Layout(reply)),
                payload: Payload::new(),
            })
        })
    }
}

fn server_of(number: u8) -> milonga_wire::ServerEntry {
    milonga_wire::ServerEntry {
        name: format!("s-{number}").parse().unwrap(),
        address: format!("host:{number}").parse().unwrap(),
        identity: Identity([number; 16]),
        incarnation: Incarnation(1),
    }
}

/// Layouts: unit 3 is listed in term 0 only.
fn decided(term: Term) -> DecidedLayout {
    let unit = if term == Term(0) { 3 } else { 4 };
    let layout = Layout {
        cluster: CLUSTER,
        term,
        layout_servers: vec![server_of(1)],
        sequencer: server_of(2),
        standbys: vec![],
        units: vec![server_of(unit)],
        segments: vec![Segment {
            start: Position::FIRST,
            end: None,
            stripe_width: 1,
            chains: vec![Chain::new(vec![Identity([unit; 16])])],
        }],
        spares: vec![],
        placeholders: vec![],
        lost: vec![],
        found_lost: vec![],
        level: milonga_wire::FeatureLevel::FIRST,
        previous: None,
        incomplete_below: vec![],
        ejections: vec![],
        trust: std::sync::Arc::default(),
        archive: None,
        restore: milonga_wire::RestoreState::default(),
        machines: milonga_wire::MachineTable::default(),
        removed: vec![],
        settings: ClusterSettings::new(1),
        origin: LayoutOrigin::default(),
    };
    DecidedLayout {
        layout,
        acceptances: vec![],
    }
}

struct Node {
    store: TestStore,
    server: Arc<UnitService>,
    host: Host,
}

impl Node {
    fn start() -> Self {
        Self::with(&[], 1 << 20)
    }

    /// With layout servers that know these terms.
    fn with(layouts: &[Option<u64>], queue_bytes_max: usize) -> Self {
        Self::scrubbing(layouts, queue_bytes_max, None)
    }

    fn scrubbing(
        layouts: &[Option<u64>],
        queue_bytes_max: usize,
        scrub: Option<ScrubOptions>,
    ) -> Self {
        let address = |number: usize| format!("layout:{number}").parse::<Address>().unwrap();
        let newest: BTreeMap<_, _> = layouts
            .iter()
            .enumerate()
            .map(|(number, term)| (address(number), term.map(Term)))
            .collect();
        let layout_servers = newest.keys().cloned().collect();
        Self::beside(newest, layout_servers, queue_bytes_max, scrub)
    }

    /// With the configured `layout_servers`, in a network of those that know `newest`.
    fn beside(
        newest: BTreeMap<Address, Option<Term>>,
        layout_servers: Vec<Address>,
        queue_bytes_max: usize,
        scrub: Option<ScrubOptions>,
    ) -> Self {
        let clock = Clock::simulated(0, 0);
        let host = Host {
            net: Arc::new(Layouts {
                newest,
                clock: clock.clone(),
            }),
            clock,
            random: Random::seeded(5),
            tasks: Tasks::new(),
            cache: None,
        };
        let store = TestStore::format(Identity([3; 16]));
        let config = UnitConfig {
            possible_layout_servers: vec![],
            name: "unit-1".parse().unwrap(),
            file_bytes: 1 << 20,
            entry_bytes_max: 1_000,
            queue_bytes_max,
            layout_servers,
            scrub,
            version: "0.1".to_owned(),
        };
        let server = UnitService::start(&host, None, Box::new(store.clone()), CLUSTER, config);
        Self {
            store,
            server,
            host,
        }
    }

    fn head(&self, term: u64, request: WireRequest) -> RequestHead {
        RequestHead {
            id: 9,
            cluster: CLUSTER,
            to: Some(RequestTarget {
                identity: self.server.describe().identity,
                incarnation: self.server.describe().incarnation,
            }),
            term: Term(term),
            request,
        }
    }

    fn send_as(
        &self,
        role: Role,
        head: RequestHead,
        payload: Payload,
    ) -> oneshot::Receiver<(Answered, Payload)> {
        let (answer, answered) = oneshot::channel();
        let respond = Responder::new(head.id, move |head: ReplyHead, payload| {
            assert_eq!(head.id, 9);
            let _ = answer.send((head.reply, payload));
        });
        let caller = Caller::new(CLUSTER, role, role.to_string().parse().unwrap());
        self.server
            .serve(&caller, NetworkRequest { head, payload }, respond);
        answered
    }

    fn send(&self, term: u64, request: UnitRequest) -> oneshot::Receiver<(Answered, Payload)> {
        let head = self.head(term, WireRequest::Unit(request));
        self.send_as(Role::Control, head, Payload::new())
    }

    async fn ask(&self, term: u64, request: UnitRequest) -> Result<UnitReply, Refusal> {
        unit(self.send(term, request).await.unwrap().0)
    }

    fn write(&self, term: u64, position: u64) -> oneshot::Receiver<(Answered, Payload)> {
        let slice = BatchSlice {
            first: Position(position),
            term: Term(term),
            stamp: Stamp {
                session: Session([8; 16]),
                request: position,
                record: 0,
            },
            time_ms: 0,
            run: Position(position),
            streams: vec![],
            lengths: vec![3],
        };
        let request = UnitRequest::Write {
            kind: WriteKind::Decide,
            slices: vec![slice],
        };
        let head = self.head(term, WireRequest::Unit(request));
        self.send_as(Role::Trusted, head, Payload::from(vec![position as u8; 3]))
    }

    /// Makes it a member of term 0, from position 0.
    async fn announced(self) -> Self {
        let start = Position::FIRST;
        let reply = self
            .ask(
                0,
                UnitRequest::Announce {
                    start,
                    writes: WriteMode::Chain,
                },
            )
            .await;
        assert_eq!(reply, Ok(UnitReply::Announced));
        self
    }

    async fn read(&self, term: u64, to: u64) -> Vec<ReadAnswer> {
        let spans = vec![Span::new(Position::FIRST, Position(to))];
        let bytes_max = 100;
        match self
            .ask(
                term,
                UnitRequest::Read {
                    spans,
                    bytes_max,
                    waits: false,
                },
            )
            .await
        {
            Ok(UnitReply::Read(answers)) => answers,
            other => panic!("{other:?}"),
        }
    }
}

fn unit(reply: Answered) -> Result<UnitReply, Refusal> {
    match reply? {
        Reply::Unit(reply) => Ok(reply),
        other => panic!("{other:?}"),
    }
}

#[allow(clippy::unnecessary_wraps)] // For comparison with wrapped values.
fn stored() -> Answered {
    Ok(Reply::Unit(UnitReply::Written(vec![WriteOutcome::Stored])))
}

/// U1: all waiting commands share one write and one sync, and are answered after it.
#[tokio::test(start_paused = true)]
async fn what_arrives_together_is_committed_together() {
    let node = Node::start().announced().await;
    let commits = node.store.commits();
    let mut answers: Vec<_> = (0..100).map(|position| node.write(0, position)).collect();
    assert!(answers[0].try_recv().is_err(), "nothing is durable yet");

    for answer in answers {
        assert_eq!(answer.await.unwrap().0, stored());
    }
    assert_eq!(node.store.commits(), commits + 1);
    assert_eq!(node.read(0, 100).await.len(), 100 / 3, "cut at 100 bytes");
}

/// U4, H22: an entry is readable once durable, not once received.
#[tokio::test(start_paused = true)]
async fn a_write_that_waits_is_not_read() {
    let node = Node::start().announced().await;
    let waits = node.write(0, 0);
    let unwritten = ReadAnswer::Unwritten(Span::new(Position(0), Position(1)));
    let spans = vec![Span::one(Position(0))];
    let read = UnitRequest::Read {
        spans,
        bytes_max: 9,
        waits: false,
    };
    let answer = node.send(0, read).try_recv().unwrap();

    assert_eq!(
        unit(answer.0),
        Ok(UnitReply::Read(vec![unwritten])),
        "answered at once"
    );
    assert_eq!(waits.await.unwrap().0, stored());
    assert!(matches!(node.read(0, 1).await[0], ReadAnswer::Data(_)));
}

/// U1, H18: a seal that overtook a write would report an end below it.
#[tokio::test]
async fn a_seal_waits_for_its_turn_behind_the_writes_that_came_before_it() {
    let node = Node::start().announced().await;
    let write = node.write(0, 0);
    let sealed = node.ask(1, UnitRequest::Seal).await;

    let Ok(UnitReply::Sealed(sealed)) = sealed else {
        panic!("{sealed:?}")
    };
    assert_eq!(sealed.end, Position(1));
    assert_eq!(write.await.unwrap().0, stored());
}

/// H29: while the disk hangs, the unit still describes itself and receives requests; otherwise a
/// healthy unit would be removed. The only worker thread here is blocked by the disk, so anything
/// that needs it would hang, too.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_stalled_disk_does_not_block_the_network_thread() {
    let node = Node::start().announced().await;
    let (has_begun, go_on) = node.store.stall_next();
    let stands_still = node.write(0, 0);
    has_begun.recv().unwrap();

    assert_eq!(node.server.describe().state, ServerState::Serving);
    assert!(node.server.is_ready());
    let next = node.write(0, 1);
    let spans = vec![Span::new(Position(0), Position(2))];
    let bytes_max = 9;
    let mut read = node.send(
        0,
        UnitRequest::Read {
            spans,
            bytes_max,
            waits: false,
        },
    );
    assert!(read.try_recv().is_err(), "what is durable is not known yet");
    drop(go_on);

    assert_eq!(stands_still.await.unwrap().0, stored());
    let Ok(UnitReply::Read(answers)) = unit(read.await.unwrap().0) else {
        panic!("not answered")
    };
    assert!(matches!(answers[0], ReadAnswer::Data(_)));
    assert_eq!(next.await.unwrap().0, stored());
    assert_eq!(node.server.describe().end, Position(2));
}

/// A long read of a slow disk would keep the network waiting.
#[tokio::test(start_paused = true)]
async fn a_read_of_many_positions_is_left_to_a_task_that_may_wait() {
    let node = Node::start().announced().await;
    let ask = |count| {
        let spans = vec![Span::new(Position(0), Position(count))];
        let bytes_max = 9;
        node.send(
            0,
            UnitRequest::Read {
                spans,
                bytes_max,
                waits: false,
            },
        )
    };
    assert!(ask(SMALL_READ_POSITIONS).try_recv().is_ok());
    let mut long = ask(SMALL_READ_POSITIONS + 1);
    assert!(long.try_recv().is_err());
    unit(long.await.unwrap().0).unwrap();

    // More positions than a number can count.
    let spans = vec![Span::new(Position(0), Position(u64::MAX)); 2];
    let bytes_max = 9;
    let endless = node.send(
        0,
        UnitRequest::Read {
            spans,
            bytes_max,
            waits: false,
        },
    );
    unit(endless.await.unwrap().0).unwrap();
}

/// Readers that catch up would otherwise hold up all appends.
#[tokio::test(start_paused = true)]
async fn a_write_waits_for_one_long_read_only() {
    let node = Node::start().announced().await;
    let ask = |_| {
        let spans = vec![Span::new(Position(0), Position(SMALL_READ_POSITIONS + 1))];
        let bytes_max = 9;
        node.send(
            0,
            UnitRequest::Read {
                spans,
                bytes_max,
                waits: false,
            },
        )
    };
    let mut reads: Vec<_> = (0..9).map(ask).collect();
    assert_eq!(node.write(0, 0).await.unwrap().0, stored());
    assert!(reads[8].try_recv().is_err());
}

/// Regression: a slow disk served only reads whose callers had given up, and repeated them.
#[tokio::test(start_paused = true)]
#[allow(clippy::await_holding_lock)] // The lint does not see `drop`.
async fn of_reads_that_have_waited_too_long_only_the_last_is_served() {
    let node = Node::start().announced().await;
    let turn = node.server.turn.lock().await;
    let core = node.server.core.lock();
    let reads = [(); 3].map(|()| {
        let spans = vec![Span::one(Position(0))];
        let bytes_max = 9;
        node.send(
            0,
            UnitRequest::Read {
                spans,
                bytes_max,
                waits: false,
            },
        )
    });
    let _query = node.send(
        0,
        UnitRequest::Missing {
            spans: vec![],
            waits: false,
        },
    );
    drop(core);
    node.host.clock.sleep(READ_WAIT_MAX).await;

    drop(turn);

    for (read, is_served) in reads.into_iter().zip([false, false, true]) {
        assert_eq!(read.await.unwrap().0.is_ok(), is_served);
    }
}

/// FLOW-2. Regression: the reads of one stopped client took hundreds of megabytes.
#[tokio::test(start_paused = true)]
async fn a_client_that_reads_no_replies_gets_no_more_records() {
    struct Congested(mpsc::UnboundedSender<Answered>);
    impl ReplySender for Congested {
        fn answer(&self, head: ReplyHead, _: Payload) {
            self.0.send(head.reply).unwrap();
        }
        fn over(&self, _: usize) {}
        fn is_congested(&self) -> bool {
            true
        }
    }
    let node = Node::start().announced().await;
    let (to, mut answers) = mpsc::unbounded_channel();
    let spans = vec![Span::new(Position(0), Position(SMALL_READ_POSITIONS + 1))];
    let bytes_max = 9;
    let head = node.head(
        0,
        WireRequest::Unit(UnitRequest::Read {
            spans,
            bytes_max,
            waits: false,
        }),
    );
    let caller = Caller::new(CLUSTER, Role::Reader, "app".parse().unwrap());

    let payload = Payload::new();
    let respond = Responder::of(Arc::new(Congested(to)), head.id, 0);
    node.server
        .serve(&caller, NetworkRequest { head, payload }, respond);

    let answer = answers.recv().await.unwrap();
    assert!(matches!(answer, Err(Refusal::Busy { .. })), "{answer:?}");
}

/// The number of waiting requests is bounded.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn too_many_queries_to_a_stalled_disk_are_refused() {
    let node = Node::start().announced().await;
    let (has_begun, go_on) = node.store.stall_next();
    let _stands_still = node.write(0, 0);
    has_begun.recv().unwrap();
    let ask = || {
        let spans = vec![Span::one(Position(0))];
        node.send(
            0,
            UnitRequest::Missing {
                spans,
                waits: false,
            },
        )
    };
    let waiting: Vec<_> = (0..DEFERRED_MAX).map(|_| ask()).collect();

    let refused = unit(ask().await.unwrap().0);
    assert!(matches!(refused, Err(Refusal::Busy { .. })), "{refused:?}");
    drop(go_on);
    for answer in waiting {
        unit(answer.await.unwrap().0).unwrap();
    }
}

/// U9, H30.
#[tokio::test(start_paused = true)]
async fn a_failed_commit_refuses_all_waiting_commands_and_reads_go_on() {
    let node = Node::start().announced().await;
    assert_eq!(node.write(0, 0).await.unwrap().0, stored());
    let error = CommitError::Failed("the cable is out".to_owned());
    node.store.fail_next(error);
    assert!(node.server.is_ready());

    let waiting = [node.write(0, 1), node.write(0, 2), node.write(0, 0)];
    for answer in waiting {
        let refused = answer.await.unwrap().0.unwrap_err();
        assert!(matches!(refused, Refusal::DiskFailed { .. }), "{refused}");
    }
    assert!(matches!(
        node.ask(0, UnitRequest::Probe).await,
        Err(Refusal::DiskFailed { .. })
    ));
    assert!(matches!(node.read(0, 1).await[0], ReadAnswer::Data(_)));
    assert!(!node.server.is_ready());
    assert_eq!(node.server.describe().state, ServerState::Failed);
}

/// U2: one layout server that knows the previous layout suffices; the others may be down.
#[tokio::test(start_paused = true)]
async fn a_seal_that_skips_terms_waits_for_confirmation_and_blocks_no_other_command() {
    let node = Node::with(&[None, Some(2), Some(6)], 1 << 20)
        .announced()
        .await;
    let seal = node.send(7, UnitRequest::Seal);
    let write = node.write(0, 0);

    assert_eq!(write.await.unwrap().0, stored());
    let Ok(UnitReply::Sealed(sealed)) = unit(seal.await.unwrap().0) else {
        panic!("not sealed")
    };
    assert_eq!(sealed.end, Position(1));
    assert_eq!(node.store.durable().term, Term(7));
}

/// Layout servers are replaced while a unit is down: the configured ones name their successors.
#[tokio::test(start_paused = true)]
async fn a_seal_is_confirmed_by_the_successors_of_the_configured_layout_servers() {
    let [old, new] = ["layout:0", "host:1"].map(|text| text.parse::<Address>().unwrap());
    let newest = BTreeMap::from([(old.clone(), Some(Term(3))), (new, Some(Term(6)))]);
    let node = Node::beside(newest, vec![old], 1 << 20, None)
        .announced()
        .await;

    let sealed = node.ask(7, UnitRequest::Seal).await;
    assert!(matches!(sealed, Ok(UnitReply::Sealed(_))), "{sealed:?}");
    let too_far = node.ask(9, UnitRequest::Seal).await;
    assert!(
        matches!(too_far, Err(Refusal::TermJump { .. })),
        "{too_far:?}"
    );
}

/// U2: a seal of the largest term must not disable the unit permanently.
#[tokio::test(start_paused = true)]
async fn a_seal_that_no_layout_server_confirms_is_refused() {
    for layouts in [&[][..], &[None, Some(5)][..], &[None][..]] {
        let node = Node::with(layouts, 1 << 20).announced().await;
        for term in [7, u64::MAX] {
            assert_eq!(
                node.ask(term, UnitRequest::Seal).await,
                Err(Refusal::TermJump {
                    asked: Term(term),
                    current: Term(0)
                })
            );
        }
        assert_eq!(node.write(0, 0).await.unwrap().0, stored());
        let next = node.ask(1, UnitRequest::Seal).await;
        assert!(matches!(next, Ok(UnitReply::Sealed(_))));
    }
}

/// H17: every request names cluster, server and incarnation, and needs the role for it.
#[tokio::test(start_paused = true)]
async fn a_misdirected_or_unauthorized_request_is_refused() {
    let node = Node::start();
    let seal = node.head(0, WireRequest::Unit(UnitRequest::Seal));
    let mut old = seal.clone();
    old.to.as_mut().unwrap().incarnation = Incarnation(0);
    let refused = |role, head| {
        let mut answer = node.send_as(role, head, Payload::new());
        answer.try_recv().unwrap().0.unwrap_err()
    };

    assert!(matches!(
        refused(Role::Control, old),
        Refusal::WrongIncarnation { .. }
    ));
    assert!(matches!(
        refused(Role::Trusted, seal),
        Refusal::WrongRole { .. }
    ));
    let layout = node.head(0, WireRequest::Layout(LayoutRequest::Newest));
    assert!(matches!(
        refused(Role::Reader, layout),
        Refusal::WrongKind { .. }
    ));
}

/// H29: a probe is a durable write, in any term and for any incarnation, even while other commands
/// are refused for a full queue. Only a working disk answers it, and waiting probes are bounded,
/// too.
#[tokio::test(start_paused = true)]
async fn a_probe_is_answered_by_a_restarted_or_busy_unit_and_by_no_broken_one() {
    let node = Node::with(&[], 2_000).announced().await;
    let writes: Vec<_> = (0..20).map(|position| node.write(0, position)).collect();
    let commits = node.store.commits();
    let mut head = node.head(7, WireRequest::Unit(UnitRequest::Probe));
    head.to.as_mut().unwrap().incarnation = Incarnation(0);
    let probe = || node.send_as(Role::Layout, head.clone(), Payload::new());

    let probes: Vec<_> = (0..1_000).map(|_| probe()).collect();
    let mut answers = vec![];
    for answer in probes {
        answers.push(answer.await.unwrap().0);
    }
    let busy = |answer: &Answered| matches!(answer, Err(Refusal::Busy { .. }));
    let (too_many, answered): (Vec<_>, Vec<_>) = answers.into_iter().partition(busy);
    assert!(!too_many.is_empty() && answered.len() >= URGENT_BYTES_MAX / 1_000);
    assert!(
        answered
            .iter()
            .all(|answer| *answer == Ok(Reply::Unit(UnitReply::Probed)))
    );
    assert!(node.store.commits() > commits, "durable, with the writes");
    drop(writes);

    node.store
        .fail_next(CommitError::Failed("the cable is out".to_owned()));
    for _ in 0..2 {
        let refused = probe().await.unwrap().0;
        assert!(matches!(refused, Err(Refusal::DiskFailed { .. })));
    }
}

/// Waiting requests take memory, so they are bounded for every caller.
#[tokio::test(start_paused = true)]
async fn a_full_queue_says_busy_and_empties() {
    let node = Node::with(&[], 2_000).announced().await;
    let answers: Vec<_> = (0..10).map(|position| node.write(0, position)).collect();
    let mut busy = 0;
    for answer in answers {
        match answer.await.unwrap().0 {
            Err(Refusal::Busy { .. }) => busy += 1,
            other => assert_eq!(other, stored()),
        }
    }
    assert!((1..10).contains(&busy), "{busy}");
    assert_eq!(node.write(0, 50).await.unwrap().0, stored());
}

/// A graceful stop loses no accepted command.
#[tokio::test(start_paused = true)]
async fn draining_answers_what_waits_and_refuses_what_comes() {
    let node = Node::start().announced().await;
    let mut waits = node.write(0, 0);
    let drained = node.server.drain();
    let mut drained = std::pin::pin!(drained);
    let first = std::future::poll_fn(|cx| Poll::Ready(drained.as_mut().poll(cx))).await;
    assert!(first.is_pending());
    assert_eq!(
        node.write(0, 1).try_recv().unwrap().0,
        Err(Refusal::Draining)
    );

    drained.await;
    assert_eq!(waits.try_recv().unwrap().0, stored());
    assert!(matches!(node.read(0, 1).await[0], ReadAnswer::Data(_)));
    assert!(!node.server.is_ready());
    node.server.drain().await;
}

/// Old files are freed and verified while the unit is idle.
#[tokio::test(start_paused = true)]
async fn housekeeping_runs_when_the_unit_is_idle() {
    let node = Node::start().announced().await;
    assert_eq!(node.store.housekept(), 0);
    node.host.clock.sleep(10 * HOUSEKEEPING_IDLE).await;
    assert!((9..=10).contains(&node.store.housekept()));

    node.store.fail_next(CommitError::Failed(String::new()));
    assert!(node.ask(0, UnitRequest::Probe).await.is_err());
    let before = node.store.housekept();
    node.host.clock.sleep(10 * HOUSEKEEPING_IDLE).await;
    assert_eq!(
        node.store.housekept(),
        before,
        "a failed disk is left alone"
    );
}

/// Readers may query watermarks, but only those computed for control clients are remembered.
#[tokio::test(start_paused = true)]
async fn only_a_trusted_caller_makes_the_unit_remember_a_watermark() {
    let node = Node::start().announced().await;
    node.write(0, 0).await.unwrap().0.unwrap();
    let stripes = Stripes {
        span: Span::new(Position(0), Position(u64::MAX)),
        width: 1,
        chains: 1,
        index: 0,
    };
    for (role, remembered) in [(Role::Reader, 0), (Role::Control, 1)] {
        let watermark = node.head(0, WireRequest::Unit(UnitRequest::Watermark { stripes }));
        let answer = node
            .send_as(role, watermark, Payload::new())
            .await
            .unwrap()
            .0;
        assert_eq!(unit(answer), Ok(UnitReply::Watermark(Position(1))));
        node.ask(0, UnitRequest::Probe).await.unwrap();
        assert_eq!(node.store.durable().watermark, Position(remembered));
    }
}

/// `cluster init` and `cluster status` use this.
#[tokio::test(start_paused = true)]
async fn a_unit_describes_itself_to_any_certificate_of_its_cluster() {
    let node = Node::start();
    let head = RequestHead {
        to: None,
        ..node.head(0, WireRequest::Describe)
    };
    let describe = || {
        let mut answer = node.send_as(Role::Reader, head.clone(), Payload::new());
        match answer.try_recv().unwrap().0 {
            Ok(Reply::Described(description)) => description,
            other => panic!("{other:?}"),
        }
    };
    let blank = describe();
    assert!(blank.blank && blank.kind == ServerKind::LogUnit);
    assert_eq!((blank.state, blank.reads), (ServerState::Blank, 0));
    assert_eq!(blank.incarnation, node.server.describe().incarnation);

    let start = Position::FIRST;
    node.ask(
        0,
        UnitRequest::Announce {
            start,
            writes: WriteMode::Chain,
        },
    )
    .await
    .unwrap();
    node.write(0, 4).await.unwrap().0.unwrap();
    node.read(0, 1).await;
    let serving = describe();
    assert_eq!(
        (serving.state, serving.reads, serving.end),
        (ServerState::Serving, 1, Position(5))
    );
    assert!(!serving.blank);
}

/// A simulated crash: the tasks end, and clients wait for their timeout.
#[tokio::test(start_paused = true)]
async fn dropping_the_nodes_tasks_ends_it_without_partial_changes() {
    let node = Node::start().announced().await;
    let commits = node.store.commits();
    let waits = node.write(0, 0);
    let Node {
        store,
        server,
        host,
    } = node;
    host.tasks.abort_all();
    host.clock.sleep(Duration::from_secs(5)).await;
    assert_eq!(store.commits(), commits);
    assert_eq!(Arc::strong_count(&server), 1, "no task holds it");
    drop(server);
    assert!(waits.await.is_err());
}

/// 5.6.
#[tokio::test(start_paused = true)]
async fn a_read_of_a_fresh_position_waits_for_its_write_but_not_for_a_dead_writer() {
    let node = Node::start().announced().await;
    let spans = |position| vec![Span::one(Position(position))];
    let [written, hole] = [0, 1].map(|position| {
        node.send(
            0,
            UnitRequest::Missing {
                spans: spans(position),
                waits: true,
            },
        )
    });
    let missing = |spans| {
        Ok(UnitReply::Missing {
            spans,
            watermark: Position::FIRST,
        })
    };
    node.host.clock.sleep(Duration::from_millis(2)).await;
    let began = node.host.clock.now();

    node.write(0, 0).await.unwrap().0.unwrap();

    assert_eq!(unit(written.await.unwrap().0), missing(vec![]));
    assert_eq!(node.host.clock.now(), began);
    assert_eq!(unit(hole.await.unwrap().0), missing(spans(1)));
}
