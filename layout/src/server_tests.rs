//! The layout server's shell: durable before answered.

use std::time::Duration;

use milonga_host::{BoxFuture, CallError, Network, Peer, Random, Tasks};
use milonga_wire::{
    HealthReport, Layout, Payload, Position, RequestHead, RequestTarget, Role, SequencerReply,
    SequencerRequest, ServerState, UnitProgress, UnitReply, UnitRequest,
};
use tokio::sync::{Semaphore, oneshot};

use super::*;
use crate::acceptor::tests::{CLUSTER, decided, layout, rank};
use crate::store::tests::Handle;

/// A network that panics when used: only probes make calls.
struct NoNetwork;

impl Network for NoNetwork {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        _: net::NetworkRequest,
        _: Duration,
    ) -> BoxFuture<'a, Result<net::NetworkResponse, CallError>> {
        panic!("unexpected call of {peer}");
    }
}

fn start(disk: Arc<Handle>, seed: u64) -> Arc<LayoutService> {
    let (server, tasks) = start_on(Arc::new(NoNetwork), disk, seed);
    // They end with the test's runtime.
    std::mem::forget(tasks);
    server
}

fn start_on(net: Arc<dyn Network>, disk: Arc<Handle>, seed: u64) -> (Arc<LayoutService>, Tasks) {
    let host = Host {
        net,
        clock: Clock::real(),
        random: Random::seeded(seed),
        tasks: Tasks::new(),
        cache: None,
    };
    let config = LayoutConfig {
        name: "s-1".parse().unwrap(),
        reports_max: 8,
        probe_timeout: Duration::from_millis(500),
    };
    let server = LayoutService::start(&host, disk, CLUSTER, &config).unwrap();
    (server, host.tasks)
}

async fn asked_by(
    role: Role,
    server: &LayoutService,
    term: u64,
    request: Request,
) -> Result<Reply, Refusal> {
    sent_by(role, server, term, request).await.unwrap()
}

fn sent_by(
    role: Role,
    server: &LayoutService,
    term: u64,
    request: Request,
) -> oneshot::Receiver<Result<Reply, Refusal>> {
    let (send, receive) = oneshot::channel();
    let caller = Caller::new(CLUSTER, role, "c".parse().unwrap());
    let head = RequestHead {
        id: 1,
        cluster: CLUSTER,
        to: Some(RequestTarget {
            identity: server.identity,
            incarnation: Incarnation(0),
        }),
        term: Term(term),
        request,
    };
    let payload = Payload::new();
    let respond = Responder::new(1, move |head, _| drop(send.send(head.reply)));
    server.serve(&caller, net::NetworkRequest { head, payload }, respond);
    receive
}

async fn ask(
    server: &LayoutService,
    term: u64,
    request: LayoutRequest,
) -> Result<LayoutReply, Refusal> {
    match asked_by(Role::Admin, server, term, Request::Layout(request)).await? {
        Reply::Layout(reply) => Ok(reply),
        other => panic!("{other:?}"),
    }
}

/// The layout of `term`, with `server` as its first layout server.
fn names(server: &LayoutService, term: u64, change: &str) -> Layout {
    let mut layout = layout(term, change);
    layout.layout_servers[0].identity = server.identity;
    layout
}

async fn initialise(server: &LayoutService) {
    let layout = Box::new(names(server, 0, "init"));
    let reply = ask(server, 0, LayoutRequest::Genesis { layout }).await;
    assert_eq!(reply, Ok(LayoutReply::Initialised));
}

async fn propose(server: &LayoutService, number: u64) -> Result<LayoutReply, Refusal> {
    let layout = Box::new(names(server, 1, "a"));
    let rank = rank(number);
    ask(server, 1, LayoutRequest::Propose { rank, layout }).await
}

/// Paxos Made Simple, "Implementing a State Machine": an answered vote survives a crash right after
/// the answer.
#[tokio::test(start_paused = true)]
async fn a_vote_that_was_answered_survives_a_crash() {
    let disk = Handle::new();
    let server = start(Arc::clone(&disk), 1);
    initialise(&server).await;
    ask(&server, 1, LayoutRequest::Prepare { rank: rank(5) })
        .await
        .unwrap();
    let before = disk.0.crashed(false);
    propose(&server, 5).await.unwrap();

    let promised = start(before, 2);
    assert_eq!(
        ask(&promised, 1, LayoutRequest::Prepare { rank: rank(4) }).await,
        Err(Refusal::Outranked { promised: rank(5) })
    );

    let accepted = start(disk.0.crashed(false), 3);
    assert_eq!(accepted.identity, server.identity);
    assert_ne!(accepted.incarnation, server.incarnation);
    let reply = ask(&accepted, 1, LayoutRequest::Prepare { rank: rank(6) })
        .await
        .unwrap();
    let LayoutReply::Promised(promise) = reply else {
        panic!("{reply:?}");
    };
    let layout = Box::new(names(&server, 1, "a"));
    assert_eq!(promise.accepted, Some((rank(5), layout)));
    assert!(matches!(
        ask(&accepted, 0, LayoutRequest::Confirm).await,
        Err(Refusal::StaleTerm { .. })
    ));
}

/// H20: so does a decision.
#[tokio::test(start_paused = true)]
async fn a_decision_that_was_answered_survives_a_crash() {
    let disk = Handle::new();
    let server = start(Arc::clone(&disk), 1);
    initialise(&server).await;
    let mut decision = decided(names(&server, 1, "a"));
    decision.acceptances[0].server = server.identity;
    let learn = LayoutRequest::Learn {
        decided: Box::new(decision.clone()),
    };
    ask(&server, 1, learn).await.unwrap();

    let again = start(disk.0.crashed(false), 2);

    let decided = Some(Box::new(decision));
    assert_eq!(
        ask(&again, 1, LayoutRequest::At).await,
        Ok(LayoutReply::At { decided })
    );
    assert_eq!(
        ask(&again, 1, LayoutRequest::Confirm).await,
        Ok(LayoutReply::Confirmed { term: Term(1) })
    );
}

/// A vote that did not reach the disk does not count, nor does any later one; decisions can still
/// be read.
#[tokio::test(start_paused = true)]
async fn after_a_failed_disk_it_never_votes_or_confirms_again() {
    let disk = Handle::new();
    let server = start(Arc::clone(&disk), 1);
    initialise(&server).await;
    disk.0.fail_sync_after(0);

    let failed = |reply| matches!(reply, Err(Refusal::DiskFailed { .. }));
    assert!(failed(propose(&server, 5).await));
    assert!(failed(propose(&server, 6).await));
    assert!(failed(ask(&server, 0, LayoutRequest::Confirm).await));
    let prepare = LayoutRequest::Prepare { rank: rank(7) };
    assert!(failed(ask(&server, 1, prepare).await));
    assert!(server.ready().is_err() && server.disk_health().is_err());
    let newest = ask(&server, 0, LayoutRequest::Newest).await.unwrap();
    assert!(matches!(
        newest,
        LayoutReply::Newest { decided: Some(_), progress } if progress.accepted.is_none()
    ));

    let again = start(disk.0.crashed(true), 2);
    assert!(ask(&again, 0, LayoutRequest::Confirm).await.is_ok());
}

/// Regression: the server's only thread waited for the disk, so its callers found it silent. With
/// syncs of 150 ms, a layout change sealed the cluster and never finished.
#[tokio::test(start_paused = true)]
async fn requests_wait_for_a_slow_disk_in_order_without_blocking_the_server() {
    let disk = Handle::new();
    let server = start(Arc::clone(&disk), 1);
    initialise(&server).await;
    let send = |term, request| sent_by(Role::Control, &server, term, Request::Layout(request));
    let rank = rank(5);
    let layout = Box::new(names(&server, 1, "a"));

    // Its answer shows that the queue is done with the first write.
    ask(&server, 0, LayoutRequest::Confirm).await.unwrap();
    assert_eq!(server.ready(), Ok(()));
    let stall = disk.0.stall();
    let mut accepted = send(1, LayoutRequest::Propose { rank, layout });
    tokio::task::yield_now().await;
    let mut confirmed = send(0, LayoutRequest::Confirm);
    let unit = Identity([9; 16]);
    let progress = send(0, LayoutRequest::Progress { unit }).await;

    assert!(progress.unwrap().is_ok() && server.ready().is_ok());
    assert!(accepted.try_recv().is_err() && confirmed.try_recv().is_err());
    tokio::time::advance(WRITE_TIME_MAX).await;
    assert!(server.ready().is_err());
    let waiting: Vec<_> = (0..QUEUED_MAX)
        .map(|_| send(0, LayoutRequest::At))
        .collect();
    let last = waiting.into_iter().next_back().unwrap().try_recv();
    assert!(matches!(last, Ok(Err(Refusal::Busy { .. }))));
    drop(stall);
    assert!(accepted.await.unwrap().is_ok());
    let confirmed = confirmed.await.unwrap();
    assert!(matches!(confirmed, Err(Refusal::StaleTerm { .. })));
}

/// A7: a promise waits for the end of the lease, so that its proposer seals nothing before, and so
/// does a proposal without one. That holds after a restart, too. Then no lease is given for a
/// while.
#[tokio::test(start_paused = true)]
async fn a_leased_term_is_followed_by_no_other_until_the_lease_has_ended() {
    let disk = Handle::new();
    let (server, _tasks) = start_on(Arc::new(NoNetwork), Arc::clone(&disk), 1);
    initialise(&server).await;
    let lease = LayoutRequest::Lease { ms: 400 };
    let term = Term(0);
    assert_eq!(
        ask(&server, 0, lease.clone()).await,
        Ok(LayoutReply::Leased { term })
    );
    let (again, _other_tasks) = start_on(Arc::new(NoNetwork), disk.0.crashed(false), 2);

    let clock = Clock::real();
    let began = clock.now();
    for (server, wait) in [(server, 400), (again, 500)] {
        let rank = rank(5);
        let layout = Box::new(names(&server, 1, "a"));
        let prepare = Request::Layout(LayoutRequest::Prepare { rank });
        let mut promised = sent_by(Role::Control, &server, 1, prepare);
        let propose = Request::Layout(LayoutRequest::Propose { rank, layout });
        let mut accepted = sent_by(Role::Control, &server, 1, propose);
        assert!(promised.try_recv().is_err() && accepted.try_recv().is_err());
        let confirmed = Ok(LayoutReply::Confirmed { term });
        assert_eq!(ask(&server, 0, lease.clone()).await, confirmed);
        assert!(promised.await.unwrap().is_ok());
        let reply = Reply::Layout(LayoutReply::Accepted { rank });
        assert_eq!(accepted.await.unwrap(), Ok(reply));
        assert_eq!(clock.now().since(began).as_millis(), wait);
    }
}

/// VOTE-2: regression. After one full disk it did not vote until its restart, though there was
/// space again.
#[tokio::test(start_paused = true)]
async fn a_full_disk_refuses_votes_until_there_is_room() {
    let disk = Handle::new();
    let server = start(Arc::clone(&disk), 1);
    initialise(&server).await;
    disk.0.set_full(true);
    assert_eq!(propose(&server, 5).await, Err(Refusal::DiskFull));
    assert!(ask(&server, 0, LayoutRequest::Confirm).await.is_ok());
    assert_eq!(server.describe().state, ServerState::Full);
    assert!(server.ready().unwrap_err().contains("full"));
    disk.0.set_full(false);
    assert_eq!(server.describe().state, ServerState::Serving);
    assert!(propose(&server, 6).await.is_ok());
    assert!(server.ready().is_ok());
}

/// A6: the reported progress of a log unit survives a restart.
#[tokio::test(start_paused = true)]
async fn the_progress_of_a_unit_is_saved_and_returned() {
    let disk = Handle::new();
    let server = start(Arc::clone(&disk), 1);
    initialise(&server).await;
    let progress = UnitProgress {
        unit: Identity([9; 16]),
        batch: 7,
        end: Position(5),
    };
    let report = LayoutRequest::Report(HealthReport::Progress(progress));
    assert_eq!(ask(&server, 0, report).await, Ok(LayoutReply::Noted));
    server.flush_progress();
    let again = start(disk.0.crashed(false), 2);
    let asked = LayoutRequest::Progress {
        unit: progress.unit,
    };
    assert_eq!(
        ask(&again, 0, asked).await,
        Ok(LayoutReply::Progress(Some(progress)))
    );
}

/// Regression: appends to many new streams made the cluster unavailable.
#[tokio::test(start_paused = true)]
async fn names_of_streams_that_wait_for_the_disk_delay_no_confirmation() {
    let disk = Handle::new();
    let server = start(Arc::clone(&disk), 1);
    initialise(&server).await;
    ask(&server, 0, LayoutRequest::Confirm).await.unwrap();
    let send = |request| sent_by(Role::Control, &server, 0, Request::Layout(request));
    let stall = disk.0.stall();

    let names = vec!["orders".to_owned()];
    let mut named = send(LayoutRequest::NameStreams { names });
    tokio::task::yield_now().await;

    assert!(matches!(send(LayoutRequest::Confirm).try_recv(), Ok(Ok(_))));
    assert!(named.try_recv().is_err());
    drop(stall);
    assert!(named.await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn names_of_streams_survive_a_crash() {
    let disk = Handle::new();
    let server = start(Arc::clone(&disk), 1);
    let names = vec!["orders".to_owned()];
    let request = LayoutRequest::NameStreams {
        names: names.clone(),
    };
    assert_eq!(ask(&server, 0, request).await, Ok(LayoutReply::Noted));

    let again = start(disk.0.crashed(false), 2);
    let after = String::new();
    let asked = LayoutRequest::StreamNames { after };
    assert_eq!(
        ask(&again, 0, asked).await,
        Ok(LayoutReply::StreamNames(names))
    );
}

#[tokio::test(start_paused = true)]
async fn the_server_describes_itself_and_why_it_is_not_ready() {
    let server = start(Handle::new(), 1);
    assert!(server.ready().unwrap_err().contains("blank"));
    let describe = async || match asked_by(Role::Reader, &server, 0, Request::Describe)
        .await
        .unwrap()
    {
        Reply::Described(description) => description,
        other => panic!("{other:?}"),
    };
    assert!(describe().await.blank);
    assert_eq!(describe().await.state, ServerState::Blank);

    initialise(&server).await;

    assert!(!describe().await.blank);
    assert_eq!(
        (describe().await.kind, describe().await.term),
        (ServerKind::Layout, Term(0))
    );
    assert_eq!(server.ready(), Ok(()));
    assert_eq!(server.newest().unwrap().layout, names(&server, 0, "init"));
}

#[tokio::test(start_paused = true)]
async fn a_request_for_another_kind_of_server_or_role_is_refused() {
    let server = start(Handle::new(), 1);
    let probe = Request::Sequencer(SequencerRequest::Probe);
    let prepare = Request::Layout(LayoutRequest::Prepare { rank: rank(1) });

    assert!(matches!(
        asked_by(Role::Admin, &server, 0, probe).await,
        Err(Refusal::WrongKind { .. })
    ));
    assert!(matches!(
        asked_by(Role::Writer, &server, 1, prepare).await,
        Err(Refusal::WrongRole { .. })
    ));
}

#[tokio::test(start_paused = true)]
async fn reports_reach_the_caretaker_with_the_name_of_their_sender() {
    let server = start(Handle::new(), 1);
    let report = HealthReport::Suspect {
        server: "u-1".parse().unwrap(),
        why: "silent".to_owned(),
    };
    let request = Request::Layout(LayoutRequest::Report(report.clone()));

    let reply = asked_by(Role::Writer, &server, 0, request).await;

    assert_eq!(reply, Ok(Reply::Layout(LayoutReply::Noted)));
    let taken = server.reports().take();
    assert_eq!(taken.len(), 1);
    assert_eq!((taken[0].by.as_str(), &taken[0].report), ("c", &report));
}

/// Has `server` learn the layout of term 1, and returns that.
async fn learn_next(server: &LayoutService) -> Box<DecidedLayout> {
    let mut decision = Box::new(decided(names(server, 1, "a")));
    decision.acceptances[0].server = server.identity;
    let decided = decision.clone();
    let learn = LayoutRequest::Learn { decided };
    ask(server, 1, learn).await.unwrap();
    decision
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_a_layout_ends_with_a_later_one_or_after_a_while() {
    let server = start(Handle::new(), 1);
    initialise(&server).await;
    let wait = |term| ask(&server, term, LayoutRequest::AwaitLater);

    let (told, decision) = tokio::join!(biased; wait(0), learn_next(&server));

    let decided = Some(decision);
    assert_eq!(told, Ok(LayoutReply::At { decided }));
    assert_eq!(wait(0).await, told);
    assert_eq!(wait(1).await, Ok(LayoutReply::At { decided: None }));
}

/// A front end that was idle may know only an older term.
#[tokio::test(start_paused = true)]
async fn a_reported_suspect_is_probed_before_a_caretaker_asks() {
    let net = Gated::new(&[]);
    let (server, _tasks) = start_on(net.clone(), Handle::new(), 1);
    initialise(&server).await;
    let sequencer = learn_next(&server).await.layout.sequencer;
    let report = LayoutRequest::Report(HealthReport::Suspect {
        server: sequencer.name,
        why: "silent".to_owned(),
    });

    ask(&server, 0, report).await.unwrap();
    tokio::task::yield_now().await;

    assert_eq!((server.reports().len(), net.called()), (1, 1));
}

/// A network that holds every call at a gate, and ends it as the next of `ends` says.
struct Gated {
    arrived: Semaphore,
    open: Semaphore,
    ends: Mutex<Vec<Result<Reply, End>>>,
    called: Mutex<Vec<(Peer, net::NetworkRequest)>>,
    /// The server that answers `Describe` at once.
    there: Mutex<Identity>,
}

/// End of a call without a reply.
#[derive(Clone)]
enum End {
    Breaks,
    Refused(Refusal),
}

impl Gated {
    /// The calls end in this order.
    fn new(ends: &[Result<Reply, End>]) -> Arc<Self> {
        Arc::new(Self {
            arrived: Semaphore::new(0),
            open: Semaphore::new(0),
            ends: Mutex::new(ends.iter().rev().cloned().collect()),
            called: Mutex::default(),
            there: Mutex::new(Identity([0; 16])),
        })
    }

    async fn arrived(&self) {
        self.arrived.acquire().await.unwrap().forget();
    }

    fn called(&self) -> usize {
        self.called.lock().len()
    }
}

impl Network for Gated {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: net::NetworkRequest,
        within: Duration,
    ) -> BoxFuture<'a, Result<net::NetworkResponse, CallError>> {
        Box::pin(async move {
            if request.head.request == Request::Describe {
                assert!(within <= Duration::from_millis(500));
                let described = ServerDescription {
                    term: Term(0),
                    blank: false,
                    state: ServerState::Serving,
                    ..ServerDescription::new(
                        ServerKind::LogUnit,
                        peer.name.clone().unwrap(),
                        *self.there.lock(),
                        Incarnation(1),
                        0,
                    )
                };
                let reply = Ok(Reply::Described(described.into()));
                let payload = Payload::new();
                return Ok(net::NetworkResponse { reply, payload });
            }
            self.called.lock().push((peer.clone(), request));
            self.arrived.add_permits(1);
            self.open.acquire().await.unwrap().forget();
            let end = self.ends.lock().pop().expect("one call less");
            let reply = match end {
                Ok(reply) => Ok(reply),
                Err(End::Refused(refusal)) => Err(refusal),
                Err(End::Breaks) => {
                    return Err(CallError::Lost {
                        peer: peer.to_string(),
                        why: "no such process".to_owned(),
                    });
                }
            };
            let payload = Payload::new();
            Ok(net::NetworkResponse { reply, payload })
        })
    }
}

fn probe_request(of: &milonga_wire::ServerEntry, kind: ServerKind) -> Request {
    let of = Box::new(of.clone());
    Request::Layout(LayoutRequest::ProbeSuspect { of, kind })
}

fn healthy() -> Reply {
    Reply::Layout(LayoutReply::SuspectProbed { trouble: None })
}

/// E1, E2, H29: two requests arrive while the probe for a first one runs. Its result may be older
/// than they are, so they must not get it.
#[tokio::test(start_paused = true)]
async fn a_suspect_is_called_well_only_by_a_probe_that_began_after_the_request() {
    let failed = Refusal::DiskFailed {
        why: "the cable is out".to_owned(),
    };
    let net = Gated::new(&[
        Ok(Reply::Unit(UnitReply::Probed)),
        Err(End::Refused(failed)),
    ]);
    let (server, _tasks) = start_on(net.clone(), Handle::new(), 1);
    initialise(&server).await;
    let unit = names(&server, 0, "init").units[0].clone();
    *net.there.lock() = unit.identity;
    let ask = || {
        sent_by(
            Role::Control,
            &server,
            0,
            probe_request(&unit, ServerKind::LogUnit),
        )
    };

    let early = ask();
    net.arrived().await;
    let mut late = [ask(), ask()];
    net.open.add_permits(1);
    assert_eq!(early.await.unwrap(), Ok(healthy()));
    assert!(late.iter_mut().all(|answer| answer.try_recv().is_err()));
    net.arrived().await;
    net.open.add_permits(1);
    for answer in late {
        let Ok(Reply::Layout(LayoutReply::SuspectProbed {
            trouble: Some(trouble),
        })) = answer.await.unwrap()
        else {
            panic!("no trouble");
        };
        assert!(trouble.contains("the cable is out"), "{trouble}");
    }

    assert_eq!(net.called(), 2);
    let called = net.called.lock();
    let (peer, request) = &called[0];
    assert_eq!(
        (peer.name.as_ref(), &peer.address),
        (Some(&unit.name), &unit.address)
    );
    assert_eq!(request.head.request, Request::Unit(UnitRequest::Probe));
    assert_eq!(request.head.to.unwrap().identity, unit.identity);
}

/// H29: a broken connection to the previous process says nothing about its successor.
#[tokio::test(start_paused = true)]
async fn a_probe_that_breaks_is_tried_again_while_there_is_time() {
    let probed = Reply::Sequencer(SequencerReply::Probed { serving: false });
    let net = Gated::new(&[Err(End::Breaks), Ok(probed)]);
    let (server, _tasks) = start_on(net.clone(), Handle::new(), 1);
    initialise(&server).await;
    let sequencer = names(&server, 0, "init").sequencer;
    let ask = || {
        sent_by(
            Role::Control,
            &server,
            0,
            probe_request(&sequencer, ServerKind::Sequencer),
        )
    };
    net.open.add_permits(2);
    assert_eq!(ask().await.unwrap(), Ok(healthy()));
    assert_eq!(net.called(), 2);

    let net = Gated::new(&vec![Err(End::Breaks); 100]);
    let (server, _tasks) = start_on(net.clone(), Handle::new(), 1);
    initialise(&server).await;
    net.open.add_permits(100);
    let ask = || {
        sent_by(
            Role::Control,
            &server,
            0,
            probe_request(&sequencer, ServerKind::Sequencer),
        )
    };
    let reply = ask().await.unwrap();
    assert!(
        matches!(&reply, Ok(Reply::Layout(LayoutReply::SuspectProbed { trouble: Some(why) })) if why.contains("no such process")),
        "{reply:?}"
    );
    assert!((5..=13).contains(&net.called()), "{}", net.called());
}

/// A network with a distant peer.
struct Far {
    answers_after: Duration,
    round_trip: Option<Duration>,
}

impl Network for Far {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        _: net::NetworkRequest,
        within: Duration,
    ) -> BoxFuture<'a, Result<net::NetworkResponse, CallError>> {
        Box::pin(async move {
            Clock::real().sleep(self.answers_after.min(within)).await;
            if self.answers_after > within {
                let peer = peer.to_string();
                let waited = within;
                return Err(CallError::Deadline { peer, waited });
            }
            let reply = Ok(Reply::Sequencer(SequencerReply::Probed { serving: true }));
            let payload = Payload::new();
            Ok(net::NetworkResponse { reply, payload })
        })
    }

    fn round_trip(&self, _: &Peer) -> Option<Duration> {
        self.round_trip
    }
}

/// H29: a distant server is healthy if the measured round trip explains the delay.
#[tokio::test(start_paused = true)]
async fn a_distant_suspect_gets_a_longer_timeout() {
    let near = Duration::from_millis(1);
    let far = Duration::from_millis(300);
    for (answers_after, round_trip, is_healthy) in [
        (far, None, true),
        (far * 3, Some(far), true),
        (far * 3, Some(near), false),
        (far * 3, None, false),
        (far * 8, Some(far), false),
    ] {
        let net = Arc::new(Far {
            answers_after,
            round_trip,
        });
        let (server, _tasks) = start_on(net, Handle::new(), 1);
        initialise(&server).await;
        let sequencer = names(&server, 0, "init").sequencer;
        let question = probe_request(&sequencer, ServerKind::Sequencer);
        let reply = sent_by(Role::Control, &server, 0, question).await.unwrap();
        assert_eq!(reply == Ok(healthy()), is_healthy, "{reply:?}");
    }
}

/// The way in which the first call to a suspect fails.
#[derive(Clone, Copy, Debug, PartialEq)]
enum FirstCall {
    PortClosed,
    Silent,
    Acknowledged,
    ProberStalls,
}

/// A network whose peer answers all calls but the first.
struct SecondChance(FirstCall, AtomicUsize);

impl Network for SecondChance {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        _: net::NetworkRequest,
        waited: Duration,
    ) -> BoxFuture<'a, Result<net::NetworkResponse, CallError>> {
        Box::pin(async move {
            if self.1.fetch_add(1, Ordering::Relaxed) > 0 {
                let reply = Ok(Reply::Sequencer(SequencerReply::Probed { serving: true }));
                let payload = Payload::new();
                return Ok(net::NetworkResponse { reply, payload });
            }
            let peer = peer.to_string();
            match self.0 {
                FirstCall::PortClosed => return Err(CallError::PortClosed { peer }),
                FirstCall::Silent | FirstCall::Acknowledged => Clock::real().sleep(waited).await,
                FirstCall::ProberStalls => tokio::time::advance(waited).await,
            }
            Err(CallError::Deadline { peer, waited })
        })
    }

    fn heard_at(&self, _: &Peer) -> Option<Moment> {
        (self.0 == FirstCall::Acknowledged).then(|| Clock::real().now())
    }
}

fn start_with(first: FirstCall, disk: Arc<Handle>) -> (Arc<LayoutService>, Tasks) {
    start_on(Arc::new(SecondChance(first, AtomicUsize::new(0))), disk, 1)
}

async fn finds_sequencer_healthy(server: &LayoutService) -> bool {
    let question = probe_request(&names(server, 0, "init").sequencer, ServerKind::Sequencer);
    asked_by(Role::Control, server, 0, question).await.unwrap() == healthy()
}

/// 6.6: a lack of processor time, on either side, is no failure.
#[tokio::test(start_paused = true)]
async fn a_suspect_gets_more_time_only_if_it_acknowledges_or_the_prober_stalled() {
    for (first, is_healthy) in [
        (FirstCall::PortClosed, false),
        (FirstCall::Silent, false),
        (FirstCall::Acknowledged, true),
        (FirstCall::ProberStalls, true),
    ] {
        let (server, _tasks) = start_with(first, Handle::new());
        initialise(&server).await;
        assert_eq!(
            finds_sequencer_healthy(&server).await,
            is_healthy,
            "{first:?}"
        );
    }
}

/// A network whose peer answers a description, and then falls silent.
struct FallsSilent {
    answered_at: Mutex<Option<Moment>>,
    healthy: Arc<Gated>,
}

impl Network for FallsSilent {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: net::NetworkRequest,
        within: Duration,
    ) -> BoxFuture<'a, Result<net::NetworkResponse, CallError>> {
        if request.head.request == Request::Describe {
            *self.answered_at.lock() = Some(Clock::real().now());
            return self.healthy.call(peer, request, within);
        }
        Box::pin(async move {
            Clock::real()
                .sleep(within.min(Duration::from_millis(250)))
                .await;
            let (peer, why) = (peer.to_string(), "it sent nothing".to_owned());
            Err(CallError::Lost { peer, why })
        })
    }

    fn heard_at(&self, _: &Peer) -> Option<Moment> {
        *self.answered_at.lock()
    }
}

/// Regression: a machine that failed during a probe got as long as a slow disk.
#[tokio::test(start_paused = true)]
async fn silence_during_a_durable_write_has_the_usual_timeout() {
    let net = Arc::new(FallsSilent {
        answered_at: Mutex::default(),
        healthy: Gated::new(&[]),
    });
    let (server, _tasks) = start_on(net.clone(), Handle::new(), 1);
    initialise(&server).await;
    let unit = names(&server, 0, "init").units[0].clone();
    *net.healthy.there.lock() = unit.identity;

    let question = probe_request(&unit, ServerKind::LogUnit);
    let asked = asked_by(Role::Control, &server, 0, question);
    let verdict = Clock::real()
        .within(Duration::from_millis(600), asked)
        .await;

    assert_ne!(verdict.unwrap().unwrap(), healthy());
}

/// 6.6: a port is closed during every restart.
#[tokio::test(start_paused = true)]
async fn a_closed_port_is_awaited_after_an_announcement_or_the_probers_own_start() {
    let disk = Handle::new();
    let (server, _tasks) = start_with(FirstCall::PortClosed, Arc::clone(&disk));
    initialise(&server).await;
    let name = names(&server, 0, "init").sequencer.name;
    server.prober.expect_restart(name, Duration::MAX);
    assert!(finds_sequencer_healthy(&server).await);

    let (server, _tasks) = start_with(FirstCall::PortClosed, disk.0.crashed(false));
    assert!(finds_sequencer_healthy(&server).await);
}

/// E3: the network of this test panics when it is used.
#[tokio::test(start_paused = true)]
async fn no_packet_goes_to_an_unlisted_server() {
    let server = start(Handle::new(), 1);
    initialise(&server).await;
    let unit = names(&server, 0, "init").units[0].clone();
    let elsewhere = milonga_wire::ServerEntry {
        address: "192.0.2.1:53".parse().unwrap(),
        ..unit.clone()
    };
    let ask = async |role, of, kind| asked_by(role, &server, 0, probe_request(of, kind)).await;

    for (of, kind) in [
        (&elsewhere, ServerKind::LogUnit),
        (&unit, ServerKind::Layout),
    ] {
        assert!(matches!(
            ask(Role::Control, of, kind).await,
            Err(Refusal::Malformed { .. })
        ));
    }
    assert!(matches!(
        ask(Role::Writer, &unit, ServerKind::LogUnit).await,
        Err(Refusal::WrongRole { .. })
    ));
}
