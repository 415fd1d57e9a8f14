//! Every change request on a cluster in memory: its effect while appends go on, its preview, and
//! why it is refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use milonga_wire::{
    DecidedLayout, FeatureLevel, Layout, LayoutRequest, Position, RestartTrust, Role, ServerEntry,
    Span, Term, UnitRequest, WriteMode,
};

use crate::control::reconcile::rounds::restore_replication;
use crate::control::request::apply::{apply_request, heal_all, plan};
use crate::control::*;
use crate::log::Log;
use crate::read::entry::EntryKind;
use crate::testing::{Cluster, Fault, Gate};

/// Appends numbers until it is stopped, and returns those that were acknowledged.
struct Writer {
    stop: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<Vec<Bytes>>,
}

impl Writer {
    fn start(cluster: &Cluster) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let log = cluster.client(Role::Trusted);
        let stopped = Arc::clone(&stop);
        let task = tokio::spawn(async move {
            let mut written = vec![];
            let mut number = 0_u32;
            while !stopped.load(Ordering::Relaxed) {
                let record = Bytes::from(number.to_le_bytes().to_vec());
                log.append(record.clone()).await.unwrap();
                written.push(record);
                number += 1;
            }
            written
        });
        Self { stop, task }
    }

    /// Checks that every acknowledged record is in the log once, in order.
    async fn stop(self, log: &Log) {
        self.stop.store(true, Ordering::Relaxed);
        let written = self.task.await.unwrap();
        assert!(!written.is_empty());
        assert_eq!(records(log).await, written);
    }
}

pub(crate) async fn records(log: &Log) -> Vec<Bytes> {
    let all = Span::new(Position::FIRST, Position(u64::MAX));
    let entries = log.read_range(all).await.unwrap();
    entries
        .iter()
        .filter_map(|entry| entry.payload().cloned())
        .collect()
}

pub(crate) async fn fill_up(log: &Log, count: u8) {
    for number in 0..count {
        log.append(vec![number]).await.unwrap();
    }
}

pub(crate) fn open(layout: &Layout) -> Vec<Vec<String>> {
    layout
        .open_segment()
        .chains
        .iter()
        .map(|chain| {
            let units = layout.units_of(chain);
            units.map(|unit| unit.name.to_string()).collect()
        })
        .collect()
}

pub(crate) fn address(server: &ServerEntry) -> String {
    server.address.to_string()
}

pub(crate) async fn done(log: &Log, request: ChangeRequest) -> Arc<DecidedLayout> {
    let done = apply_request(log, &request, "a test").await;
    done.unwrap_or_else(|error| panic!("{request:?}: {error}"))
}

/// Maintains the cluster for five times as long as a removed unit must answer before it returns.
/// Beside a unit that may not return, [`maintain`] goes on for more than an hour.
pub(crate) async fn maintain_for_a_while(log: &Log) {
    let time = 5 * log.options.return_after;
    let _ = log
        .host()
        .clock
        .within(time, restore_replication(log))
        .await;
}

pub(crate) async fn refused(log: &Log, request: ChangeRequest) -> ChangeRequestError {
    let planned = plan(log, &request).await;
    let error = apply_request(log, &request, "a test").await.unwrap_err();
    let planned = planned.map(|_| ()).unwrap_err();
    assert_eq!(planned.to_string(), error.to_string(), "{request:?}");
    error
}

fn text(named: &str) -> String {
    named.to_owned()
}

pub(crate) fn evict(unit: &str, force: bool) -> ChangeRequest {
    let unit = text(unit);
    ChangeRequest::Evict { unit, force }
}

pub(crate) fn dead(cluster: &Cluster, name: &str) {
    let name = text(name);
    cluster.rule(move |server, _| (server == name).then_some(Fault::Down));
}

/// P8: a unit that is kept for closed segments may hold what its chain never acknowledged. It
/// returns empty, or not at all.
#[tokio::test(start_paused = true)]
async fn a_unit_that_is_kept_for_closed_positions_does_not_come_back_as_it_is() {
    let cluster = Cluster::new(2, 1, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 10).await;
    done(&log, ChangeRequest::RemoveChains { chains: vec![1] }).await;
    let term = cluster.layout().term;

    let unit = text("u-10");
    let error = refused(&log, ChangeRequest::AddUnit { chain: 0, unit }).await;
    assert!(error.to_string().contains("closed positions"), "{error}");
    assert_eq!(cluster.layout().term, term);
}

/// Regression: the plan succeeded, and then the change failed.
#[tokio::test(start_paused = true)]
async fn a_plan_needs_a_sequencer_as_its_change_does() {
    let cluster = Cluster::new(2, 1, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 10).await;
    let layout = cluster.layout();
    for sequencer in layout.standbys.iter().chain([&layout.sequencer]) {
        dead(&cluster, sequencer.name.as_str());
    }

    let error = refused(&log, ChangeRequest::RemoveChains { chains: vec![1] }).await;

    assert!(error.to_string().contains("no sequencer"), "{error}");
}

/// A silent unit with the only copy of closed positions is not removed by a term that would change
/// nothing. An admin gives them up, and a spare takes them over if every other unit serves other
/// chains of the segment.
#[tokio::test(start_paused = true)]
async fn the_last_holder_of_closed_positions_leaves_by_force_only() {
    let cluster = Cluster::new(2, 1, 1);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    done(&log, ChangeRequest::RemoveChains { chains: vec![1] }).await;
    let spare = cluster.add_unit("n-0");
    let unit = address(&spare);
    done(&log, ChangeRequest::AddSpare { unit }).await;
    let term = cluster.layout().term;
    dead(&cluster, "u-10");

    let unit = || text("u-10");
    for request in [
        evict("u-10", false),
        ChangeRequest::RemoveUnit { unit: unit() },
    ] {
        let error = refused(&log, request).await.to_string();
        assert!(
            error.contains("u-10 cannot leave: it does not answer"),
            "{error}"
        );
    }
    assert_eq!(cluster.layout().term, term);

    let decided = done(&log, evict("u-10", true)).await;
    let replacements = &decided.layout.segments[0].chains[1].units;
    assert_eq!(*replacements, [spare.identity]);
    assert_eq!(records(&log).await.len(), 5);
}

/// Regression: one slow sync made the command fail, and left the other servers sealed.
#[tokio::test(start_paused = true)]
async fn a_request_outlasts_a_unit_that_misses_its_seal() {
    for (recovers, expected) in [
        (true, &["u-00", "u-01", "u-02"][..]),
        (false, &["u-00", "u-02"]),
    ] {
        let cluster = Cluster::new(1, 3, 1);
        let log = cluster.client(Role::Control);
        fill_up(&log, 3).await;
        let gate = Gate::new();
        let mut has_missed = false;
        cluster.rule(move |server, request| {
            let hangs = match (server, request.verb()) {
                ("u-01", "seal") => !std::mem::replace(&mut has_missed, true) || !recovers,
                ("u-01", "probe") => has_missed && !recovers,
                _ => false,
            };
            hangs.then(|| Fault::Hold(gate.clone()))
        });

        let decided = done(&log, ChangeRequest::Replicas(2)).await;

        assert_eq!(decided.layout.settings.replicas, 2);
        assert_eq!(open(&decided.layout), [expected]);
        assert_eq!(records(&log).await.len(), 3);
    }
}

/// Regression: it answered late once, and was removed for the silence of its former address.
#[tokio::test(start_paused = true)]
async fn a_unit_that_moves_is_not_judged_by_the_layout_servers() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    let unit = cluster.layout().units[1].clone();
    cluster.cut("l-0", "u-01");
    let mut late = Some(Fault::Hold(Gate::new()));
    cluster.rule(move |to, request| late.take_if(|_| (to, request.verb()) == ("u-01", "seal")));
    let edit = caretaking::LayoutEdit {
        relocate: [(unit.identity, unit.address)].into(),
        ..Default::default()
    };

    let decided = caretaking::change(&log, &edit, "a test").await.unwrap();

    assert_eq!(open(&decided.layout), [["u-00", "u-01", "u-02"]]);
}

/// Two clusters may have the same certificates. Servers of the other one stay there.
#[tokio::test(start_paused = true)]
async fn servers_of_another_cluster_are_refused() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Control);
    let elsewhere = Term(1);
    let unit = cluster.add_unit("n-0");
    let decides = cluster.add_layout_server("l-9");
    let calls = &log.calls;
    let start = Position::FIRST;
    for request in [
        UnitRequest::Seal,
        UnitRequest::Announce {
            start,
            writes: WriteMode::Chain,
        },
    ] {
        calls.unit(&unit, elsewhere, request).await.unwrap();
    }
    let mut genesis = (*log.newest_layout().await.unwrap()).clone();
    genesis.layout.origin.why = "another first layout".to_owned();
    let decided = Box::new(genesis);
    let learn = LayoutRequest::Learn { decided };
    calls.layout(&decides, Term::GENESIS, learn).await.unwrap();
    let term = cluster.layout().term;

    let servers = vec![address(&decides)];
    for (request, words) in [
        (
            ChangeRequest::AddSpare {
                unit: address(&unit),
            },
            "serves in term 1",
        ),
        (
            ChangeRequest::SetLayoutServers { servers },
            "decides the layouts of another cluster",
        ),
    ] {
        let error = refused(&log, request).await.to_string();
        assert!(error.contains(words), "{error}");
    }
    assert_eq!(cluster.layout().term, term);
}

/// 6.7: one command each, with appends in flight all the time.
#[tokio::test(start_paused = true)]
async fn units_chains_and_spares_come_and_go_while_appends_go_on() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Control);
    let writer = Writer::start(&cluster);
    let fresh: Vec<ServerEntry> = (0..6)
        .map(|number| cluster.add_unit(&format!("n-{number}")))
        .collect();
    let new = |number: usize| address(&fresh[number]);

    let unit = new(0);
    let decided = done(&log, ChangeRequest::AddUnit { chain: 0, unit }).await;
    assert_eq!(open(&decided.layout), [["u-00", "u-01", "n-0"]]);
    assert_eq!(decided.layout.settings.replicas, 2, "raises nothing else");
    assert_eq!(decided.layout.origin.why, "a test");

    let decided = done(&log, ChangeRequest::AddSpare { unit: new(1) }).await;
    assert_eq!(decided.layout.spares.len(), 1);
    let old = text("u-00");
    let new_one = text("n-1");
    let replace = ChangeRequest::Replace {
        old,
        new: new_one,
        force: false,
    };
    let decided = done(&log, replace).await;
    assert_eq!(open(&decided.layout), [["n-1", "u-01", "n-0"]]);
    assert_eq!(decided.layout.spares, []);
    heal_all(&log, "a test").await.unwrap();

    let units = vec![new(2), new(3)];
    let decided = done(&log, ChangeRequest::AddChain { units }).await;
    assert_eq!(open(&decided.layout).len(), 2);
    let unit = text("n-0");
    let decided = done(&log, ChangeRequest::RemoveUnit { unit }).await;
    assert_eq!(open(&decided.layout)[0], ["n-1", "u-01"]);
    let decided = done(&log, ChangeRequest::RemoveChains { chains: vec![0] }).await;
    assert_eq!(open(&decided.layout), [["n-2", "n-3"]]);
    assert!(
        decided
            .layout
            .origin
            .change
            .contains("1 chain instead of 2")
    );

    done(&log, ChangeRequest::AddSpare { unit: new(4) }).await;
    let decided = done(&log, evict("n-2", false)).await;
    assert_eq!(open(&decided.layout), [["n-3", "n-4"]], "the spare came in");
    done(&log, ChangeRequest::StripeWidth(2)).await;
    let trust = ChangeRequest::TrustRestarted(RestartTrust::Always);
    let error = refused(&cluster.client(Role::Control), trust.clone()).await;
    assert!(matches!(error, ChangeRequestError::Role { .. }), "{error}");
    done(&cluster.client(Role::Admin), trust).await;
    let decided = done(&log, ChangeRequest::Replicas(1)).await;
    let settings = &decided.layout.settings;
    assert_eq!(
        (settings.replicas, settings.trust_restarted),
        (1, RestartTrust::Always)
    );
    assert_eq!(decided.layout.open_segment().stripe_width, 2);
    writer.stop(&log).await;
}

/// H19: all requests that are made at once succeed, whatever their order.
#[tokio::test(start_paused = true)]
async fn concurrent_change_requests_all_take_effect() {
    let cluster = Cluster::new(1, 2, 4);
    let requests = (0..5).map(|number| {
        let log = cluster.client(Role::Control);
        let unit = address(&cluster.add_unit(&format!("n-{number}")));
        async move { done(&log, ChangeRequest::AddSpare { unit }).await }
    });
    futures_util::future::join_all(requests).await;
    assert_eq!(cluster.layout().spares.len(), 5);
    let log = cluster.client(Role::Control);
    log.append("on").await.unwrap();
}

/// 6.7: there are never fewer copies during a drain than before it, and another client can continue
/// a drain.
#[tokio::test(start_paused = true)]
async fn a_drained_unit_leaves_only_when_another_holds_all_that_it_holds() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Control);
    fill_up(&log, 20).await;
    let drain = || ChangeRequest::Drain { unit: text("u-00") };
    let error = refused(&log, drain()).await;
    assert!(error.to_string().contains("no spare answers"), "{error}");
    let spare = cluster.add_unit("s-0");
    done(
        &log,
        ChangeRequest::AddSpare {
            unit: address(&spare),
        },
    )
    .await;
    let writer = cluster.client(Role::Trusted);

    // The proposer dies during the copy: the spare has joined, and no unit has left.
    cluster.rule(|server, request| {
        (server == "s-0" && request.verb() == "copy").then_some(Fault::Down)
    });
    apply_request(&log, &drain(), "a test").await.unwrap_err();
    assert_eq!(open(&cluster.layout()), [["u-00", "u-01", "s-0"]]);
    cluster.heal();
    fill_up(&writer, 10).await;

    let shown = plan(&log, &drain()).await.unwrap();
    assert!(
        shown
            .redundancy
            .iter()
            .all(|row| row.after >= row.before.min(2)),
        "{shown:?}"
    );
    assert!(
        shown
            .copies
            .iter()
            .any(|copy| copy.positions > 0 && copy.bytes > 0)
    );
    let before = cluster.layout().term;
    let decided = done(&log, drain()).await;
    assert_eq!(open(&decided.layout), [["u-01", "s-0"]]);
    assert!(
        decided
            .layout
            .units
            .iter()
            .all(|unit| unit.name.as_str() != "u-00")
    );
    for term in before.0..=decided.layout.term.0 {
        let decided = log.shared.layouts.decided_at(Term(term)).await;
        let layout = decided.unwrap().unwrap().layout;
        let mut closed = layout.chains();
        assert!(
            closed.all(|(chain, _)| chain.units.len() >= 2),
            "term {term}"
        );
    }
    assert_eq!(records(&log).await.len(), 30);
}

/// 7.5: the named sequencer issues positions, and the others stand by.
#[tokio::test(start_paused = true)]
async fn the_sequencer_moves_and_standbys_come_and_go() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Control);
    let writer = Writer::start(&cluster);
    let to = text("q-1");
    let decided = done(&log, ChangeRequest::MoveSequencer { to: to.clone() }).await;
    assert_eq!(decided.layout.sequencer.name.as_str(), "q-1");
    let error = refused(&log, ChangeRequest::MoveSequencer { to }).await;
    assert!(error.to_string().contains("rebuild-sequencer"), "{error}");

    let sequencer = address(&cluster.add_sequencer("q-9"));
    done(&log, ChangeRequest::AddStandby { sequencer }).await;
    let to = text("q-9");
    let decided = done(&log, ChangeRequest::MoveSequencer { to }).await;
    assert_eq!(decided.layout.sequencer.name.as_str(), "q-9");
    let sequencer = text("q-0");
    let decided = done(&log, ChangeRequest::RemoveStandby { sequencer }).await;
    let standbys: Vec<&str> = decided
        .layout
        .standbys
        .iter()
        .map(|one| one.name.as_str())
        .collect();
    assert_eq!(standbys, ["q-1"]);
    dead(&cluster, "q-1");
    let to = text("q-1");
    let error = refused(&log, ChangeRequest::MoveSequencer { to }).await;
    assert!(
        matches!(error, ChangeRequestError::UnknownServer { .. }),
        "{error}"
    );
    writer.stop(&log).await;
}

/// 6.7: a preview changes and seals nothing, and shows what the change costs.
#[tokio::test(start_paused = true)]
async fn a_plan_shows_what_a_change_costs_and_changes_nothing() {
    let cluster = Cluster::new(2, 2, 4);
    let log = cluster.client(Role::Control);
    fill_up(&log, 40).await;
    let spare = cluster.add_unit("s-0");
    done(
        &log,
        ChangeRequest::AddSpare {
            unit: address(&spare),
        },
    )
    .await;
    let term = cluster.layout().term;
    cluster.forget();

    let shown = plan(&log, &evict("u-00", false)).await.unwrap();

    assert_eq!(open(&shown.layout), [["u-01", "s-0"], ["u-10", "u-11"]]);
    assert_eq!(shown.layout.term, term.next());
    let lowered = |row: &&CopyCount| row.after < row.before;
    let lowered: Vec<&CopyCount> = shown.redundancy.iter().filter(lowered).collect();
    assert!(
        lowered
            .iter()
            .all(|row| row.end.is_some() && row.chain == 0),
        "{lowered:?}"
    );
    let copies: Vec<(&str, u64)> = shown
        .copies
        .iter()
        .map(|copy| (copy.gap.unit.name.as_str(), copy.positions))
        .collect();
    assert_eq!(copies, [("s-0", 20)]);
    assert!(shown.copies[0].bytes >= 1_000);
    assert!(shown.reach.iter().all(|one| one.answers));
    assert_eq!(cluster.layout().term, term);
    for verb in [
        "seal",
        "prepare a layout",
        "propose a layout",
        "announce",
        "write",
        "copy",
    ] {
        assert_eq!(cluster.seen("", verb), 0, "{verb}");
    }

    let decided = done(&log, evict("u-00", false)).await;
    assert_eq!(
        open(&decided.layout),
        open(&shown.layout),
        "as it was shown"
    );
    assert_eq!(decided.layout.segments, shown.layout.segments);
}

/// Each refusal says what was wrong, what was expected and what to do, and nothing was sealed.
#[tokio::test(start_paused = true)]
async fn refusals_come_before_any_seal_and_say_what_to_do() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 5).await;
    let used = cluster.add_unit("n-0");
    let other = cluster.add_unit("n-1");
    cluster.put("n-0", 3, cluster.slot("u-00", 3));
    let unit = |named: &str| ChangeRequest::AddUnit {
        chain: 0,
        unit: text(named),
    };
    let replace = |old: &str, new: &str| ChangeRequest::Replace {
        old: text(old),
        new: text(new),
        force: false,
    };
    cluster.forget();
    for (request, words) in [
        (evict("u-99", false), "expected one of: u-00, u-01"),
        (unit("u-01"), "serves in chain 0 already"),
        (unit("n-7"), "expected one of"),
        (unit(&address(&used)), "is not blank"),
        (unit("127.0.0.1:7002"), "is a sequencer"),
        (
            unit("127.0.0.1:1"),
            "does not answer as a log unit of this cluster",
        ),
        (
            ChangeRequest::AddUnit {
                chain: 3,
                unit: address(&other),
            },
            "no chain 3",
        ),
        (replace("u-00", "u-00"), "by itself"),
        (
            replace("u-00", &address(&cluster.layout().units[0])),
            "by itself",
        ),
        (
            ChangeRequest::RemoveChains { chains: vec![0] },
            "the last one",
        ),
        (
            ChangeRequest::AddChain {
                units: vec![address(&other), text("u-00")],
            },
            "serves in chain 0",
        ),
        (
            ChangeRequest::AddChain {
                units: vec![address(&other); 2],
            },
            "named twice",
        ),
        (ChangeRequest::StripeWidth(0), "expected 1 to"),
        (ChangeRequest::StripeWidth(1 << 21), "expected 1 to"),
        (ChangeRequest::Replicas(0), "expected 1 to"),
        (
            ChangeRequest::MoveSequencer { to: text("q-7") },
            "expected one of: q-1",
        ),
        (
            ChangeRequest::RemoveStandby {
                sequencer: text("q-0"),
            },
            "sequencer=STANDBY",
        ),
        (
            ChangeRequest::AddStandby {
                sequencer: text("q-1"),
            },
            "already",
        ),
        (
            ChangeRequest::SetLayoutServers {
                servers: vec![text("l-0"); 2],
            },
            "1, 3 or 5",
        ),
        (
            ChangeRequest::SetLayoutServers {
                servers: vec![text("l-0"); 3],
            },
            "named twice",
        ),
        (
            ChangeRequest::DeclareLost(Span::new(Position(4), Position(4))),
            "no position",
        ),
        (
            ChangeRequest::DeclareLost(Span::new(Position(90), Position(95))),
            "beyond what was ever written",
        ),
    ] {
        let error = refused(&log, request.clone()).await;
        assert!(error.to_string().contains(words), "{request:?}: {error}");
    }
    assert_eq!(cluster.seen("", "seal"), 0);
    assert_eq!(cluster.layout().term.0, 0);
}

/// The same for new servers.
#[tokio::test(start_paused = true)]
async fn a_joining_server_must_be_new_and_named_by_its_address() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Admin);
    for (request, words) in [
        (
            ChangeRequest::SetLayoutServers {
                servers: vec![text("l-9")],
            },
            "named by their address",
        ),
        (
            ChangeRequest::AddSpare { unit: text("u-00") },
            "serves in chain 0 already",
        ),
        (ChangeRequest::AddChain { units: vec![] }, "at least one"),
    ] {
        let error = refused(&log, request.clone()).await;
        assert!(error.to_string().contains(words), "{request:?}: {error}");
    }
    assert_eq!(cluster.layout().term.0, 0);
}

/// Requests that the certificate does not allow are refused before any server is called.
#[tokio::test(start_paused = true)]
async fn lesser_certificates_are_refused_by_role() {
    let cluster = Cluster::new(1, 2, 4);
    let writer = cluster.client(Role::Writer);
    let error = refused(&writer, ChangeRequest::Heal).await;
    assert!(
        error.to_string().contains("a writer certificate"),
        "{error}"
    );
    let control = cluster.client(Role::Control);
    for request in [
        evict("u-00", true),
        ChangeRequest::DeclareLost(Span::new(Position(0), Position(2))),
    ] {
        let error = refused(&control, request).await;
        assert!(
            matches!(
                error,
                ChangeRequestError::Role {
                    needs: Role::Admin,
                    ..
                }
            ),
            "{error}"
        );
    }
    assert_eq!(cluster.count(|_| true), 0, "no server was called");
}

/// P3: the last unit that is sure to hold everything stays, and the refusal names the units that
/// must return.
#[tokio::test(start_paused = true)]
async fn the_last_complete_unit_of_a_chain_is_kept_and_the_missing_one_named() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Control);
    fill_up(&log, 10).await;
    dead(&cluster, "u-01");
    fill_up(&log, 2).await;
    assert_eq!(open(&cluster.layout()), [["u-00"]]);
    let term = cluster.layout().term;
    let error = refused(&log, evict("u-00", false)).await;
    assert!(error.to_string().contains("--chain 0"), "{error}");

    let spare = cluster.add_unit("s-0");
    let unit = address(&spare);
    done(&log, ChangeRequest::AddSpare { unit }).await;
    let error = refused(&log, evict("u-00", false)).await;
    assert!(
        matches!(error, ChangeRequestError::Precondition(_)),
        "{error}"
    );
    assert!(error.to_string().contains("u-00 cannot leave"), "{error}");
    assert!(error.to_string().contains("cluster heal"), "{error}");
    heal_all(&log, "a test").await.unwrap();
    done(&log, evict("u-00", false)).await;
    assert_eq!(records(&log).await.len(), 12);
    assert!(cluster.layout().term > term);
}

/// P7: an admin may give up data that only one unit holds; the layout records it, and readers
/// continue after it.
#[tokio::test(start_paused = true)]
async fn what_only_an_evicted_unit_held_is_given_up_by_force_and_read_as_junk() {
    let cluster = Cluster::new(1, 1, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    let spare = cluster.add_unit("s-0");
    let unit = address(&spare);
    done(&log, ChangeRequest::AddSpare { unit }).await;
    fill_up(&log, 3).await;
    dead(&cluster, "u-00");
    let shown = plan(&log, &evict("u-00", true)).await.unwrap();
    let lost = Span::new(Position(0), Position(13));
    assert_eq!(shown.lost, [lost]);

    let decided = done(&log, evict("u-00", true)).await;

    assert_eq!(decided.layout.lost, [lost]);
    assert_eq!(decided.layout.found_lost, [], "an admin gave them up");
    let again = plan(&log, &ChangeRequest::DeclareLost(lost)).await.unwrap();
    assert_eq!(again.lost, [lost], "a second loss is announced, too");
    assert!(
        decided
            .layout
            .origin
            .change
            .contains("declared lost: 0..13")
    );
    assert_eq!(open(&decided.layout), [["s-0"]]);
    let reader = cluster.client(Role::Reader);
    let first = reader.read(Position(5)).await.unwrap();
    assert!(matches!(first.kind, EntryKind::Junk { .. }), "{first:?}");
    let position = log.append("on").await.unwrap();
    assert_eq!(position, Position(13));
    let all = Span::new(Position::FIRST, Position(u64::MAX));
    let entries = log.read_range(all).await.unwrap();
    assert_eq!(entries.len(), 14);
    assert_eq!(entries[13].payload().unwrap(), "on");
}

/// P7; H32: positions that no unit holds read as junk once an admin declares them lost; a record
/// that one unit still holds is recovered first.
#[tokio::test(start_paused = true)]
async fn positions_declared_lost_are_junk_and_what_a_unit_still_holds_is_not() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    cluster.next_term().await;
    for position in [3, 4] {
        cluster.damage("u-00", position);
        cluster.damage("u-01", position);
    }
    cluster.damage("u-01", 6);
    let quick = log.with_deadline(std::time::Duration::from_millis(500));
    assert_eq!(
        quick.read(Position(3)).await.unwrap().kind,
        EntryKind::Unknown
    );

    let span = Span::new(Position(2), Position(8));
    let decided = done(&log, ChangeRequest::DeclareLost(span)).await;

    assert_eq!(decided.layout.lost, [span]);
    let reader = cluster.client(Role::Reader);
    let entries = reader
        .read_range(Span::new(Position(0), Position(10)))
        .await
        .unwrap();
    for (number, entry) in entries.iter().enumerate() {
        if [3, 4].contains(&number) {
            assert!(matches!(entry.kind, EntryKind::Junk { .. }), "{entry:?}");
        } else {
            assert_eq!(entry.payload().unwrap(), &[number as u8][..], "{entry:?}");
        }
    }
    assert_eq!(entries.len(), 10);
}

/// P7: if the remaining units never answer again, only the declared span is given up; the positions
/// beside it are still waited for.
#[tokio::test(start_paused = true)]
async fn a_silent_chain_is_given_up_only_where_it_is_declared_lost() {
    let cluster = Cluster::new(1, 1, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    let units = vec![address(&cluster.add_unit("n-0"))];
    done(&log, ChangeRequest::AddChain { units }).await;
    done(&log, ChangeRequest::RemoveChains { chains: vec![0] }).await;
    dead(&cluster, "u-00");
    fill_up(&log, 5).await;

    let span = Span::new(Position(0), Position(6));
    let decided = done(&log, ChangeRequest::DeclareLost(span)).await;

    let starts: Vec<u64> = decided.layout.segments.iter().map(|s| s.start.0).collect();
    assert_eq!(starts[..2], [0, 6]);
    let entries = log.read_range(span).await.unwrap();
    assert!(
        entries
            .iter()
            .all(|entry| matches!(entry.kind, EntryKind::Junk { .. }))
    );
    assert!(decided.layout.segments[1].chains[0].unreachable);
    cluster.heal();
    cluster.next_term().await;
    assert_eq!(
        log.read(Position(7)).await.unwrap().payload().unwrap(),
        &[7][..]
    );
    assert!(matches!(
        log.read(Position(2)).await.unwrap().kind,
        EntryKind::Junk { .. }
    ));
}

/// Found by a user: a term was made for a setting that was set already, and nine replicas were
/// accepted with five units.
#[tokio::test(start_paused = true)]
async fn settings_cost_a_term_only_if_they_are_new_and_possible() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Control);
    for request in [
        ChangeRequest::Replicas(2),
        ChangeRequest::StripeWidth(4),
        ChangeRequest::Writes(cluster.layout().writes()),
    ] {
        assert_eq!(done(&log, request).await.layout.term, Term(0));
    }
    let error = refused(&log, ChangeRequest::Replicas(3)).await.to_string();
    assert!(error.contains("there are 2"), "{error}");
    assert_eq!(
        done(&log, ChangeRequest::StripeWidth(8)).await.layout.term,
        Term(1)
    );
}

/// LEVEL-1: programs of the second level could not decode such a layout.
#[tokio::test(start_paused = true)]
async fn trust_within_a_boot_is_refused_below_its_level() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Admin);
    let request = ChangeRequest::TrustRestarted(RestartTrust::SameBoot);
    for (level, is_taken) in [(FeatureLevel::OLDEST, false), (FeatureLevel::BOOTS, true)] {
        let layout = Layout {
            level,
            ..cluster.layout()
        };

        let edit = super::translate::translate(&log, &layout, &request).await;

        assert_eq!(edit.is_ok(), is_taken, "{level}: {edit:?}");
    }
}
