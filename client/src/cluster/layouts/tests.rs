//! Reads of the layout from a majority, with layout servers that give fixed answers after fixed
//! delays.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::net::{NetworkRequest, NetworkResponse};
use milonga_host::{BoxFuture, CallError, Clock, Host, Network, Peer, Random, Tasks};
use milonga_wire::{
    Chain, ClusterId, ClusterSettings, Identity, Incarnation, LayoutOrigin, LayoutReply,
    LayoutRequest, Payload, Position, Reply, Request, Segment, ServerEntry,
};

use super::*;

const CLUSTER: ClusterId = ClusterId([9; 16]);

/// The answer of each layout server, by address, with its delay in milliseconds. Other servers are
/// unreachable.
struct Answers(BTreeMap<Address, (u64, DecidedLayout)>);

impl Network for Answers {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: NetworkRequest,
        _: Duration,
    ) -> BoxFuture<'a, Result<NetworkResponse, CallError>> {
        Box::pin(async move {
            let Some((after_ms, decided)) = self.0.get(&peer.address) else {
                return Err(CallError::NotSent {
                    peer: peer.to_string(),
                    why: "it is down".to_owned(),
                });
            };
            Clock::real().sleep(Duration::from_millis(*after_ms)).await;
            let mut decided = Box::new(decided.clone());
            let reply = if request.head.request == Request::Layout(LayoutRequest::At) {
                let newest = std::mem::replace(&mut decided.layout.term, request.head.term);
                LayoutReply::At {
                    decided: (request.head.term <= newest).then_some(decided),
                }
            } else {
                LayoutReply::Newest {
                    decided: Some(decided),
                    progress: TermProgress::default(),
                }
            };
            Ok(NetworkResponse {
                reply: Ok(Reply::Layout(reply)),
                payload: Payload::new(),
            })
        })
    }
}

fn server(number: u8) -> ServerEntry {
    ServerEntry {
        name: format!("s-{number}").parse().unwrap(),
        address: address(number),
        identity: Identity([number; 16]),
        incarnation: Incarnation(1),
    }
}

fn address(number: u8) -> Address {
    format!("127.0.0.1:{}", 7000 + u16::from(number))
        .parse()
        .unwrap()
}

fn of_term(term: u64) -> DecidedLayout {
    let layout = Layout {
        cluster: CLUSTER,
        term: Term(term),
        layout_servers: vec![server(1), server(2), server(3)],
        sequencer: server(4),
        standbys: vec![],
        units: vec![server(5)],
        segments: vec![Segment {
            start: Position::FIRST,
            end: None,
            stripe_width: 1,
            chains: vec![Chain::new(vec![Identity([5; 16])])],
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

/// A history in which server 1 has decided every term alone.
fn forked(term: u64) -> DecidedLayout {
    let mut decided = of_term(term);
    decided.layout.layout_servers.truncate(1);
    decided
}

fn layouts(answers: &[(u8, u64, u64)]) -> Layouts {
    layouts_of(
        answers
            .iter()
            .map(|(server, after_ms, term)| (*server, *after_ms, of_term(*term))),
    )
}

fn layouts_of(answers: impl IntoIterator<Item = (u8, u64, DecidedLayout)>) -> Layouts {
    let answers = answers
        .into_iter()
        .map(|(server, after_ms, decided)| (address(server), (after_ms, decided)));
    let host = Host {
        net: Arc::new(Answers(answers.collect())),
        clock: Clock::real(),
        random: Random::seeded(1),
        tasks: Tasks::new(),
        cache: None,
    };
    let calls = Calls::new(host, CLUSTER, Duration::from_secs(1));
    Layouts::new(calls, [1, 2, 3].map(address).to_vec())
}

/// C6; H3: a server that lags behind answers first. Alone it is not trusted.
#[tokio::test(start_paused = true)]
async fn one_stale_layout_server_misleads_no_client() {
    let layouts_here = layouts(&[(1, 1, 0), (2, 50, 1)]);
    let known = layouts_here.read().await.unwrap();
    assert_eq!(known.decided.layout.term, Term(1));
    // Only a server that knows the newest term can report the progress of the next one.
    assert_eq!(known.progress.len(), 1);

    let alone = layouts(&[(1, 1, 0)]);
    let error = alone.read().await.unwrap_err();
    let too_few = matches!(
        error,
        LayoutsError::NoMajority {
            answered: 1,
            needed: 2,
            ..
        }
    );
    assert!(too_few, "{error}");
    assert_eq!(alone.known(), None);
}

/// C6: not even a majority takes a client back, if all of it lags behind the client.
#[tokio::test(start_paused = true)]
async fn a_client_never_goes_back_to_an_older_layout() {
    let layouts = layouts(&[(1, 1, 0), (2, 1, 0), (3, 1, 0)]);
    layouts.adopt(of_term(2));
    layouts.read().await.unwrap();
    layouts.adopt(of_term(1));

    assert_eq!(layouts.known().unwrap().layout.term, Term(2));
}

/// An append in thousands of slices asks for the newest layout once for each slice that failed.
/// Callers that arrive during a read need one that began later, and share it.
#[tokio::test(start_paused = true)]
async fn callers_that_arrive_during_a_read_share_the_next() {
    let layouts = layouts(&[(1, 10, 0), (2, 10, 0), (3, 10, 0)]);
    let callers = (0..1_000).map(|_| layouts.refresh());
    for answer in join_all(callers).await {
        answer.unwrap();
    }
    assert_eq!(layouts.begun.load(Ordering::Relaxed), 2);
}

/// HISTORY-1, for a new client and for one that knows a layout.
#[tokio::test(start_paused = true)]
async fn a_server_of_another_history_misleads_no_client_whatever_its_term() {
    for term in [4, 5, 9] {
        let layouts = layouts_of([
            (1, 1, forked(term)),
            (2, 50, of_term(5)),
            (3, 500, of_term(5)),
        ]);

        assert_eq!(layouts.read().await.unwrap().decided, of_term(5));
        assert_eq!(layouts.read().await.unwrap().decided, of_term(5));
        assert_eq!(layouts.decided_at(Term(2)).await.unwrap(), Some(of_term(2)));
    }
}

/// HISTORY-1
#[tokio::test(start_paused = true)]
async fn servers_of_two_histories_are_no_majority() {
    for term in [4, 5, 9] {
        let layouts = layouts_of([(1, 1, forked(term)), (2, 50, of_term(5))]);

        let error = layouts.read().await.unwrap_err();

        assert!(matches!(error, LayoutsError::NoMajority { .. }), "{error}");
    }
}

/// HISTORY-1: its objects have the state of the other history.
#[tokio::test(start_paused = true)]
async fn a_client_of_a_history_that_was_set_aside_does_not_change_over() {
    let layouts = layouts(&[(1, 1, 5), (2, 1, 5), (3, 1, 5)]);
    layouts.adopt(forked(2));

    let error = layouts.read().await.unwrap_err();

    assert!(matches!(error, LayoutsError::OtherHistory), "{error}");
}

/// Regression: a front end called the first machine forever, which had died just after two others
/// had joined.
#[tokio::test(start_paused = true)]
async fn a_client_whose_only_layout_server_is_dead_finds_its_successors() {
    let mut grown = of_term(1);
    grown.layout.level = milonga_wire::FeatureLevel::NEWEST;
    grown.layout.previous = Some(forked(0).layout.digest());
    let layouts = layouts_of([(2, 1, grown.clone()), (3, 1, grown.clone())]);
    layouts.adopt(forked(0));

    assert_eq!(layouts.read().await.unwrap().decided, grown);
}

/// HISTORY-1
#[tokio::test(start_paused = true)]
async fn servers_of_another_history_are_no_successors() {
    let layouts = layouts(&[(2, 1, 5), (3, 1, 5)]);
    layouts.adopt(forked(2));

    layouts.read().await.unwrap_err();

    assert_eq!(*layouts.known().unwrap(), forked(2));
}
