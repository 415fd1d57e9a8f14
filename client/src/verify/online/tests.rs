//! Verification of a cluster in memory that contains planted errors.

use milonga_wire::{Payload, Position, Role, Span, StreamId};

use super::*;
use crate::testing::{Cluster, Fault, Gate, Slot, once};

async fn verified(cluster: &Cluster) -> VerificationResult {
    let reader = cluster.client(Role::Reader);
    let quiet: ProgressCallback<'_> = &|_, _| {};
    verify(&reader, &VerifyOptions::default(), quiet)
        .await
        .unwrap()
}

async fn filled(cluster: &Cluster, count: u8) -> Log {
    let log = cluster.client(Role::Control);
    let streams = ["a", "b", "c"].map(StreamId::of_name);
    for number in 0..count {
        let of = &streams[..usize::from(number % 4)];
        log.append_to(vec![number], of).await.unwrap();
    }
    log
}

fn span(start: u64, end: u64) -> Span {
    Span::new(Position(start), Position(end))
}

/// K1: equal units give no findings, whatever the cluster went through. K2: nothing is changed.
#[tokio::test(start_paused = true)]
async fn a_healthy_cluster_has_no_findings_but_what_its_writers_left() {
    let cluster = Cluster::new(2, 3, 4);
    filled(&cluster, 20).await;
    cluster.next_term().await;
    filled(&cluster, 30).await;
    cluster.burn(5, &[StreamId::of_name("a")]);
    filled(&cluster, 6).await;
    cluster.forget();
    let findings = verified(&cluster).await;

    assert_eq!(findings.violations, vec![]);
    assert!(!findings.is_bad());
    assert_eq!((findings.checked, findings.streams), (61, 3));
    assert_eq!(findings.holes, [span(50, 55)]);
    assert_eq!(findings.incomplete, []);
    assert_eq!(cluster.seen("u-", "fill") + cluster.seen("u-", "write"), 0);
}

/// C2: every kind of difference between units is found and named.
#[tokio::test(start_paused = true)]
async fn a_unit_that_differs_is_found() {
    type Change = fn(EntryHeadAnd) -> Option<Slot>;
    type EntryHeadAnd = (milonga_wire::EntryHead, Payload);
    let changes: [(&str, Change); 7] = [
        ("diverged", |(head, _)| Some(Slot::Junk(head.term))),
        ("diverged", |(head, _)| {
            Some(Slot::Data(head, Payload::from(vec![99])))
        }),
        ("diverged", |(mut head, payload)| {
            head.stamp.request += 1;
            Some(Slot::Data(head, payload))
        }),
        ("diverged", |(mut head, payload)| {
            head.term = milonga_wire::Term(0);
            Some(Slot::Data(head, payload))
        }),
        ("diverged", |(mut head, payload)| {
            head.streams.clear();
            Some(Slot::Data(head, payload))
        }),
        ("diverged", |(mut head, payload)| {
            head.time_ms = 1_000;
            Some(Slot::Data(head, payload))
        }),
        ("lacks", |_| None),
    ];
    for (code, change) in changes {
        let cluster = Cluster::new(1, 3, 1);
        cluster.next_term().await;
        filled(&cluster, 12).await;
        let Some(Slot::Data(head, payload)) = cluster.slot("u-01", 7) else {
            panic!("no record");
        };
        cluster.put("u-01", 7, change((head, payload)));
        let findings = verified(&cluster).await;
        let found: Vec<_> = findings
            .violations
            .iter()
            .map(|v| (v.code, v.position))
            .collect();
        assert!(found.contains(&(code, Position(7))), "{code}: {findings:?}");
        assert!(
            findings.violations[0].units.contains("u-01"),
            "{findings:?}"
        );
    }
}

/// K1: damage and silence are reported by unit, apart from violations.
#[tokio::test(start_paused = true)]
async fn damage_and_silence_are_reported_by_unit() {
    let cluster = Cluster::new(1, 3, 1);
    filled(&cluster, 12).await;
    for position in [3, 4, 9] {
        cluster.damage("u-01", position);
    }
    let findings = verified(&cluster).await;
    assert_eq!(findings.violations, vec![]);
    assert!(findings.is_bad());
    assert_eq!(findings.damaged.len(), 1);
    assert_eq!(findings.damaged[0].unit, "u-01");
    assert_eq!(findings.damaged[0].spans, [span(3, 5), span(9, 10)]);
    assert_eq!(findings.lost, []);

    cluster.rule(|server, request| {
        (server == "u-02" && request.verb() == "read").then_some(Fault::Down)
    });
    let findings = verified(&cluster).await;
    let silent: Vec<_> = findings.unreachable.keys().cloned().collect();
    assert_eq!(silent, ["u-02"]);
    assert_eq!(findings.violations, vec![]);
}

/// K1. Regression: a unit's trim point was compared with an end from before that trim.
#[tokio::test(start_paused = true)]
async fn a_concurrent_trim_of_new_records_is_no_violation() {
    let cluster = Cluster::new(1, 1, 1);
    let log = filled(&cluster, 3).await;
    let gate = Gate::new();
    cluster.rule(once("u-00", "describe", Fault::Hold(gate.clone())));
    let trim = async {
        gate.arrived().await;
        let position = log.append("new").await.unwrap();
        log.trim(position.next()).await.unwrap();
        gate.open();
    };

    let (findings, ()) = tokio::join!(biased; verified(&cluster), trim);

    assert_eq!(findings.violations, vec![]);
}

/// Writes in flight, units that leave and return, and new terms are no violations.
#[tokio::test(start_paused = true)]
async fn concurrent_activity_gives_no_false_alarm() {
    let cluster = Cluster::new(2, 2, 2);
    let log = filled(&cluster, 40).await;
    let writer = tokio::spawn(async move {
        for number in 0..60_u8 {
            log.append_to(vec![number], &[StreamId::of_name("a")])
                .await
                .unwrap();
        }
    });
    let changer = {
        let cluster = cluster.clone();
        tokio::spawn(async move {
            for _ in 0..4 {
                cluster.next_term().await;
            }
        })
    };
    for _ in 0..6 {
        let findings = verified(&cluster).await;
        assert_eq!(findings.violations, vec![]);
        assert!(!findings.is_bad(), "{findings:?}");
        assert!(findings.unreachable.is_empty(), "{findings:?}");
    }
    writer.await.unwrap();
    changer.await.unwrap();
}
