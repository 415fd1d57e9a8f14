//! The sequencer's shell: confirmation rounds, on a paused clock and a network in memory.

use std::time::Duration;

use milonga_host::{BoxFuture, CallError, Network, Random};
use milonga_wire::{
    DecidedLayout, LayoutReply, LayoutRequest, Payload, Position, RequestHead, RequestTarget, Role,
    ServerKind, Span, TermProgress as Votes, UnitRequest,
};
use tokio::sync::oneshot;

use super::*;
use crate::counter::tests::{CLUSTER, decided, page};

#[cfg(shuttle)]
#[path = "server_orders_tests.rs"]
mod orders;

type Answer = Result<net::NetworkResponse, CallError>;

/// A call that the test answers at a chosen time.
struct PendingCall {
    port: String,
    head: RequestHead,
    answer: oneshot::Sender<Answer>,
}

impl PendingCall {
    fn reply(self, reply: Result<LayoutReply, Refusal>) {
        let response = net::NetworkResponse {
            reply: reply.map(Reply::Layout),
            payload: Payload::new(),
        };
        let _ = self.answer.send(Ok(response)); // The others may have been a majority.
    }

    fn confirm(self) {
        assert_eq!(self.head.request, Request::Layout(LayoutRequest::Confirm));
        let term = self.head.term;
        self.reply(Ok(LayoutReply::Confirmed { term }));
    }

    fn reply_at(self, decided: DecidedLayout) {
        assert_eq!(self.head.request, Request::Layout(LayoutRequest::At));
        let decided = Some(decided.into());
        self.reply(Ok(LayoutReply::At { decided }));
    }

    fn reply_newest(self, decided: Option<DecidedLayout>) {
        assert_eq!(self.head.request, Request::Layout(LayoutRequest::Newest));
        self.reply(Ok(LayoutReply::Newest {
            decided: decided.map(Box::new),
            progress: Votes::default(),
        }));
    }
}

/// Layout servers played by the test.
struct Played {
    clock: Clock,
    calls: Mutex<Vec<PendingCall>>,
}

impl Network for Played {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: net::NetworkRequest,
        within: Duration,
    ) -> BoxFuture<'a, Answer> {
        assert_ne!(peer.kind, Some(ServerKind::Sequencer));
        let (answer, answered) = oneshot::channel();
        self.calls.lock().push(PendingCall {
            port: peer.address.as_str().rsplit(':').next().unwrap().to_owned(),
            head: request.head,
            answer,
        });
        Box::pin(async move {
            let deadline = CallError::Deadline {
                peer: peer.to_string(),
                waited: within,
            };
            match self.clock.within(within, answered).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(_)) | Err(_) => Err(deadline),
            }
        })
    }
}

struct Fixture {
    net: Arc<Played>,
    sequencer: Arc<Sequencer>,
}

/// A pending answer of the sequencer.
type Answered = oneshot::Receiver<Result<Reply, Refusal>>;

impl Fixture {
    fn new() -> Self {
        Self::with_leases(Duration::ZERO)
    }

    fn with_leases(end_lease: Duration) -> Self {
        let clock = Clock::real();
        let net = Arc::new(Played {
            clock: clock.clone(),
            calls: Mutex::default(),
        });
        let host = Host {
            net: Arc::clone(&net) as Arc<dyn Network>,
            clock,
            random: Random::seeded(1),
            tasks: Tasks::new(),
            cache: None,
        };
        let config = SequencerConfig {
            name: "s-4".parse().unwrap(),
            layout: (7001..7004)
                .map(|port| format!("127.0.0.1:{port}").parse().unwrap())
                .collect(),
            streams_max: 100,
            confirm: SequencerConfig::CONFIRM,
            ends_max: 3,
            end_lease,
            quotas: Quotas::default(),
        };
        let sequencer = Sequencer::start(host, CLUSTER, &config);
        Self { net, sequencer }
    }

    /// Bootstrapped in term 0.
    async fn serving() -> Self {
        let fixture = Self::new();
        let reply = fixture.bootstrap(0).await.unwrap();
        assert_eq!(reply, Ok(bootstrapped()));
        fixture
    }

    fn ask(&self, term: u64, request: SequencerRequest) -> Answered {
        let (send, receive) = oneshot::channel();
        let caller = Caller::new(CLUSTER, Role::Control, "c".parse().unwrap());
        let head = RequestHead {
            id: 7,
            cluster: CLUSTER,
            to: Some(RequestTarget {
                identity: self.sequencer.shared.identity,
                incarnation: self.sequencer.shared.incarnation,
            }),
            term: Term(term),
            request: Request::Sequencer(request),
        };
        let payload = Payload::new();
        let respond = Responder::new(7, move |head, _| {
            let _ = send.send(head.reply);
        });
        self.sequencer
            .serve(&caller, net::NetworkRequest { head, payload }, respond);
        receive
    }

    /// The decided layout of `term`, which lists this incarnation.
    fn names_it(&self, term: u64) -> DecidedLayout {
        let mut decided = decided(term, 0);
        decided.layout.sequencer.incarnation = self.sequencer.shared.incarnation;
        decided
    }

    fn bootstrap(&self, term: u64) -> Answered {
        let page = page(self.names_it(term), vec![]);
        self.ask(term, SequencerRequest::Bootstrap(page.into()))
    }

    fn end(&self, term: u64) -> Answered {
        self.ask(term, SequencerRequest::End { streams: vec![] })
    }

    fn take_token(&self, term: u64) -> Position {
        let mut reply = self.ask(
            term,
            SequencerRequest::Tokens {
                count: 1,
                streams: vec![],
                bytes: 0,
            },
        );
        match reply.try_recv().unwrap() {
            Ok(Reply::Sequencer(SequencerReply::Token(token))) => token.first,
            other => panic!("{other:?}"),
        }
    }

    /// Runs every task as far as it can go, and returns the resulting calls.
    async fn calls(&self) -> Vec<PendingCall> {
        for _ in 0..20 {
            milonga_host::sync::yield_now().await;
        }
        std::mem::take(&mut *self.net.calls.lock())
    }
}

/// Q9: this includes a sequencer that never issued anything.
#[tokio::test(start_paused = true)]
async fn no_record_gets_a_time_below_that_of_an_earlier_sequencer() {
    let fixture = Fixture::new();
    let earlier = fixture.sequencer.shared.clock.wall_ms() + 60_000;
    let page = BootstrapPage {
        latest_record_ms: earlier,
        ..page(fixture.names_it(0), vec![])
    };
    fixture
        .ask(0, SequencerRequest::Bootstrap(page.into()))
        .await
        .unwrap()
        .unwrap();
    let tokens = SequencerRequest::Tokens {
        count: 1,
        streams: vec![],
        bytes: 1,
    };
    match fixture.ask(0, tokens).await.unwrap() {
        Ok(Reply::Sequencer(SequencerReply::Token(Token { time_ms, .. }))) => {
            assert_eq!(time_ms, earlier);
        }
        other => panic!("{other:?}"),
    }
}

/// From these counts caretakers learn where the sequencer belongs.
#[test]
fn requests_are_counted_by_the_region_of_their_caller() {
    let metrics = SequencerMetrics::new(&"s-4".parse().unwrap());
    for caller in ["a@eu", "b@eu.x", "c", "d@us"] {
        metrics.count_issued(Position(7), 3, &caller.parse().unwrap());
    }
    let requests = metrics.token_requests();
    assert_eq!(requests.total, 4);
    assert_eq!(
        requests.regions,
        [("eu".to_owned(), 2), ("us".to_owned(), 1)].into()
    );
}

fn bootstrapped() -> Reply {
    Reply::Sequencer(SequencerReply::Bootstrapped { serving: true })
}

fn end_at(end: u64) -> Reply {
    Reply::Sequencer(SequencerReply::End {
        end: Position(end),
        term: Term(0),
        streams: vec![],
    })
}

/// H2: an end needs the confirmation of a majority, and no more.
#[tokio::test(start_paused = true)]
async fn the_end_is_returned_once_a_majority_confirmed_the_term() {
    let fixture = Fixture::serving().await;
    fixture.take_token(0);
    let mut end = fixture.end(0);

    let mut calls = fixture.calls().await;
    let to: Vec<&str> = calls.iter().map(|asked| asked.port.as_str()).collect();
    assert_eq!(to, ["7001", "7002", "7003"], "every layout server is asked");
    calls.remove(0).confirm();
    assert!(fixture.calls().await.is_empty());
    assert!(end.try_recv().is_err(), "one of three is no majority");

    calls.remove(1).confirm();
    assert!(fixture.calls().await.is_empty());
    assert_eq!(end.try_recv().unwrap(), Ok(end_at(1)));
}

/// H43: a request that arrives during a round waits for the next; requests that wait together are
/// served together.
#[tokio::test(start_paused = true)]
async fn a_round_serves_only_requests_that_arrived_before_it_began() {
    let fixture = Fixture::serving().await;
    let mut first = fixture.end(0);
    let round = fixture.calls().await;

    let mut second = fixture.end(0);
    let mut third = fixture.end(0);
    assert!(fixture.calls().await.is_empty(), "one round at a time");
    round.into_iter().for_each(PendingCall::confirm);
    let next = fixture.calls().await;

    assert_eq!(first.try_recv().unwrap(), Ok(end_at(0)));
    assert!(second.try_recv().is_err() && third.try_recv().is_err());
    assert_eq!(next.len(), 3, "one round for both");
    next.into_iter().for_each(PendingCall::confirm);
    assert!(fixture.calls().await.is_empty());
    assert_eq!(second.try_recv().unwrap(), Ok(end_at(0)));
    assert_eq!(third.try_recv().unwrap(), Ok(end_at(0)));
}

/// The counter is read after the round: positions issued in the meantime lie below the end.
#[tokio::test(start_paused = true)]
async fn the_end_is_at_or_above_what_was_issued_while_it_was_confirmed() {
    let fixture = Fixture::serving().await;
    let end = fixture.end(0);
    let round = fixture.calls().await;
    fixture.take_token(0);
    fixture.take_token(0);
    round.into_iter().for_each(PendingCall::confirm);

    assert_eq!(end.await.unwrap(), Ok(end_at(2)));
}

/// H2: a layout server that accepted a later layout does not confirm; without a majority no end is
/// returned.
#[tokio::test(start_paused = true)]
async fn an_accepted_later_layout_denies_the_end_without_a_wait() {
    let fixture = Fixture::serving().await;
    let mut end = fixture.end(0);
    let mut calls = fixture.calls().await;
    let stale = || Refusal::StaleTerm {
        asked: Term(0),
        current: Term(1),
        newest: Some(Box::new(decided(0, 0))),
    };
    calls.remove(0).reply(Err(stale()));
    calls.remove(0).reply(Err(stale()));
    assert!(fixture.calls().await.is_empty());

    assert_eq!(
        end.try_recv().unwrap(),
        Err(Refusal::Unconfirmed { term: Term(0) })
    );
}

/// H2: a partitioned sequencer learns of the later term from a single layout server, passes the
/// layout on, and stops.
#[tokio::test(start_paused = true)]
async fn a_decided_later_layout_is_passed_on_and_ends_issuing() {
    let fixture = Fixture::serving().await;
    let end = fixture.end(0);
    let mut calls = fixture.calls().await;
    let newest = Box::new(decided(1, 0));
    calls.remove(2).reply(Err(Refusal::Decided {
        newest: newest.clone(),
    }));
    fixture
        .calls()
        .await
        .remove(0)
        .reply_at(fixture.names_it(0));

    let refusal = end.await.unwrap().unwrap_err();

    assert_eq!(
        refusal,
        Refusal::StaleTerm {
            asked: Term(0),
            current: Term(1),
            newest: Some(newest)
        }
    );
    let token = fixture.ask(
        0,
        SequencerRequest::Tokens {
            count: 1,
            streams: vec![],
            bytes: 0,
        },
    );
    assert!(matches!(
        token.await.unwrap(),
        Err(Refusal::StaleTerm { .. })
    ));
}

/// HISTORY-1: the sequencer would refuse every seal of its cluster, up to that term.
#[tokio::test(start_paused = true)]
async fn a_later_term_of_another_history_ends_none() {
    let fixture = Fixture::new();
    fixture.bootstrap(0).await.unwrap().unwrap();
    let end = fixture.end(0);
    let mut calls = fixture.calls().await;
    let mut other = fixture.names_it(0);
    other.layout.origin.why = "another history".to_owned();

    let newest = decided(9, 0).into();
    calls.remove(2).reply(Err(Refusal::Decided { newest }));
    fixture.calls().await.remove(0).reply_at(other);
    assert!(fixture.calls().await.is_empty());
    calls.into_iter().for_each(PendingCall::confirm);

    assert_eq!(end.await.unwrap(), Ok(end_at(0)));
}

/// Q11, H43: with a lease of a majority, the end is answered at once for half of its time, since a
/// layout server's clock may run faster. It is renewed while it is used.
#[tokio::test(start_paused = true)]
async fn a_leased_end_is_answered_without_a_round() {
    let fixture = Fixture::with_leases(Duration::from_millis(400));
    fixture.bootstrap(0).await.unwrap().unwrap();
    let clock = fixture.sequencer.shared.clock.clone();
    let leased = |asked: PendingCall| {
        let lease = Request::Layout(LayoutRequest::Lease { ms: 400 });
        assert_eq!(asked.head.request, lease);
        asked.reply(Ok(LayoutReply::Leased { term: Term(0) }));
    };
    let first = fixture.end(0);
    fixture.calls().await.into_iter().for_each(leased);
    assert_eq!(first.await.unwrap(), Ok(end_at(0)));

    fixture.take_token(0);
    assert_eq!(fixture.end(0).try_recv().unwrap(), Ok(end_at(1)));
    assert_eq!(fixture.calls().await.len(), 0);
    clock.sleep(Duration::from_millis(150)).await;
    assert_eq!(fixture.end(0).try_recv().unwrap(), Ok(end_at(1)));
    fixture.calls().await.into_iter().for_each(leased);

    clock.sleep(Duration::from_millis(220)).await;
    let mut late = fixture.end(0);
    assert!(late.try_recv().is_err());
    // One lease of three is none.
    let mut calls = fixture.calls().await;
    leased(calls.remove(0));
    let term = Term(0);
    calls
        .into_iter()
        .for_each(|asked| asked.reply(Ok(LayoutReply::Confirmed { term })));
    assert_eq!(late.await.unwrap(), Ok(end_at(1)));
    assert!(fixture.end(0).try_recv().is_err());
}

/// A confirmation of another term, a layout server that is behind, and silence do not count.
#[tokio::test(start_paused = true)]
async fn too_few_answers_in_time_leave_the_end_unconfirmed() {
    let fixture = Fixture::serving().await;
    let end = fixture.end(0);
    let mut calls = fixture.calls().await;
    calls.remove(0).confirm();
    calls
        .remove(0)
        .reply(Ok(LayoutReply::Confirmed { term: Term(9) }));

    assert_eq!(
        end.await.unwrap(),
        Err(Refusal::Unconfirmed { term: Term(0) })
    );

    let again = fixture.end(0);
    fixture
        .calls()
        .await
        .into_iter()
        .for_each(PendingCall::confirm);
    assert_eq!(
        again.await.unwrap(),
        Ok(end_at(0)),
        "the next round is a new one"
    );
}

/// The term may end during its confirmation: the result is no longer returned.
#[tokio::test(start_paused = true)]
async fn a_seal_during_a_round_refuses_its_requests() {
    let fixture = Fixture::serving().await;
    let end = fixture.end(0);
    let round = fixture.calls().await;
    let sealed = fixture.ask(1, SequencerRequest::Seal);
    round.into_iter().for_each(PendingCall::confirm);

    assert!(sealed.await.unwrap().is_ok());
    assert!(matches!(end.await.unwrap(), Err(Refusal::StaleTerm { .. })));
}

#[tokio::test(start_paused = true)]
async fn requests_for_the_end_are_bounded() {
    let fixture = Fixture::serving().await;
    let _waiting: Vec<Answered> = (0..3).map(|_| fixture.end(0)).collect();

    let refusal = fixture.end(0).await.unwrap().unwrap_err();

    assert!(matches!(refusal, Refusal::Busy { .. }));
}

/// Q6: the configured layout servers are asked first, then those that they name.
#[tokio::test(start_paused = true)]
async fn a_seal_that_skips_terms_waits_for_the_layout_servers() {
    let fixture = Fixture::new();
    let sealed = fixture.ask(9, SequencerRequest::Seal);
    let mut moved = decided(3, 0);
    moved.layout.layout_servers[0].address = "127.0.0.1:7099".parse().unwrap();
    for asked in fixture.calls().await {
        asked.reply_newest(Some(moved.clone()));
    }
    let mut calls = fixture.calls().await;
    assert_eq!(calls[0].port, "7099", "moved since");
    calls.remove(0).reply_newest(Some(decided(8, 0)));

    let reply = sealed.await.unwrap();
    assert_eq!(
        reply,
        Ok(Reply::Sequencer(SequencerReply::Sealed { counter: None }))
    );
    assert_eq!(fixture.sequencer.shared.counter.lock().term(), Term(9));
}

/// Q6: the largest term cannot be sealed into a new sequencer; a term that cannot be checked can be
/// tried again.
#[tokio::test(start_paused = true)]
async fn a_seal_that_skips_undecided_terms_changes_nothing() {
    let fixture = Fixture::new();
    let denied = fixture.ask(u64::MAX, SequencerRequest::Seal);
    for asked in fixture.calls().await {
        asked.reply_newest(Some(decided(3, 0)));
    }
    assert_eq!(
        denied.await.unwrap(),
        Err(Refusal::TermJump {
            asked: Term(u64::MAX),
            current: Term(0)
        })
    );

    let unanswered = fixture.ask(4, SequencerRequest::Seal).await.unwrap();
    assert_eq!(unanswered, Err(Refusal::Unconfirmed { term: Term(4) }));

    let real = fixture.bootstrap(3);
    for asked in fixture.calls().await {
        asked.reply_newest(Some(fixture.names_it(3)));
    }
    assert_eq!(real.await.unwrap(), Ok(bootstrapped()));
}

/// H6: a second start under the same name has the same identity and another incarnation.
#[tokio::test(start_paused = true)]
async fn a_restart_is_another_incarnation_of_the_same_server() {
    let fixture = Fixture::serving().await;
    let again = Sequencer::start(
        Host {
            net: Arc::clone(&fixture.net) as Arc<dyn Network>,
            clock: Clock::real(),
            random: Random::seeded(2),
            tasks: Tasks::new(),
            cache: None,
        },
        CLUSTER,
        &SequencerConfig {
            name: "s-4".parse().unwrap(),
            layout: vec![],
            streams_max: 100,
            confirm: SequencerConfig::CONFIRM,
            ends_max: 3,
            end_lease: Duration::ZERO,
            quotas: Quotas::default(),
        },
    );

    assert_eq!(again.shared.identity, fixture.sequencer.shared.identity);
    assert_ne!(
        again.shared.incarnation,
        fixture.sequencer.shared.incarnation
    );
    assert!(again.ready().is_err() && fixture.sequencer.ready().is_ok());
}

/// PAR-14: a client that lost the answer asks again, and must not get other positions.
#[tokio::test(start_paused = true)]
async fn a_posted_batch_gets_its_positions_once_and_the_unit_learns_them() {
    let fixture = Fixture::serving().await;
    let stamp = "01010101010101010101010101010101-2-0".parse().unwrap();
    let ask = || {
        let request = SequencerRequest::PlacedTokens {
            above: Position(0),
            stamp,
            streams: vec![],
            lengths: vec![3, 4],
        };
        fixture.ask(0, request)
    };
    let issued = ask().await.unwrap().unwrap();
    assert_eq!(ask().await.unwrap().unwrap(), issued);
    assert_eq!(fixture.take_token(0), Position(2));

    tokio::task::yield_now().await;
    let calls = std::mem::take(&mut *fixture.net.calls.lock());
    let placed = calls.into_iter().map(|asked| match asked.head.request {
        Request::Unit(UnitRequest::Place { by, slice, .. }) => (by.to_string(), slice.span()),
        other => panic!("{other:?}"),
    });
    let span = Span::new(Position(0), Position(2));
    assert_eq!(placed.collect::<Vec<_>>(), [("c".to_owned(), span)]);
}
