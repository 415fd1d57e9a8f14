//! Appends, reads and resolved positions where all units of a chain are written to at once.

use std::time::Duration;

use milonga_wire::{Position, Refusal, Role, Term};

use crate::read::entry::EntryKind;
use crate::testing::{Cluster, Fault, Gate, Slot, once, rebuild};

const UNITS: [&str; 3] = ["u-00", "u-01", "u-02"];

fn has_record(cluster: &Cluster, unit: &str, position: u64) -> bool {
    matches!(cluster.slot(unit, position), Some(Slot::Data(..)))
}

/// PAR-1.
#[tokio::test(start_paused = true)]
async fn an_append_waits_for_the_slowest_unit_and_for_no_order() {
    for slow in UNITS {
        let cluster = Cluster::parallel(3);
        let log = cluster.client(Role::Trusted);
        let gate = Gate::new();
        cluster.rule(once(slow, "write", Fault::Hold(gate.clone())));
        let append = tokio::spawn(async move { log.append("a").await });
        gate.arrived().await;
        tokio::task::yield_now().await;
        assert!(!append.is_finished());
        for unit in UNITS {
            assert_eq!(has_record(&cluster, unit, 0), unit != slow, "{unit}");
        }
        gate.open();
        assert_eq!(append.await.unwrap().unwrap(), Position(0));
    }
}

/// PAR-1.
#[tokio::test(start_paused = true)]
async fn an_append_that_one_unit_refuses_at_first_is_on_all_units_in_the_end() {
    for refusing in UNITS {
        let cluster = Cluster::parallel(3);
        cluster.rule(once(refusing, "write", Fault::Refuse(Refusal::Draining)));
        let log = cluster.client(Role::Trusted);
        assert_eq!(log.append("a").await.unwrap(), Position(0));
        assert!(UNITS.iter().all(|unit| has_record(&cluster, unit, 0)));
    }
}

/// PAR-4, PAR-8: a record that any unit holds is completed, and read only then.
#[tokio::test(start_paused = true)]
async fn a_reader_completes_what_one_unit_holds() {
    for reached in UNITS {
        let cluster = Cluster::parallel(3);
        let writer = cluster.client(Role::Trusted);
        let reader = cluster.client(Role::Trusted);
        let gates = UNITS.map(|_| Gate::new());
        for (unit, gate) in UNITS
            .iter()
            .zip(&gates)
            .filter(|(unit, _)| **unit != reached)
        {
            cluster.rule(once(unit, "write", Fault::Hold(gate.clone())));
        }
        let append = tokio::spawn(async move { writer.append("a").await });
        for (_, gate) in UNITS
            .iter()
            .zip(&gates)
            .filter(|(unit, _)| **unit != reached)
        {
            gate.arrived().await;
        }
        let read = reader.read(Position(0)).await.unwrap();
        assert_eq!(read.payload().unwrap(), "a");
        assert!(UNITS.iter().all(|unit| has_record(&cluster, unit, 0)));
        gates.iter().for_each(Gate::open);
        assert_eq!(append.await.unwrap().unwrap(), Position(0));
    }
}

/// PAR-2, PAR-3, PAR-7: junk is written once no unit accepts the record any more.
#[tokio::test(start_paused = true)]
async fn a_record_that_reached_no_unit_is_appended_elsewhere() {
    let cluster = Cluster::parallel(3);
    let writer = cluster.client(Role::Trusted);
    let reader = cluster.client(Role::Trusted);
    let gates = UNITS.map(|_| Gate::new());
    for (unit, gate) in UNITS.iter().zip(&gates) {
        cluster.rule(once(unit, "write", Fault::Hold(gate.clone())));
    }
    let append = tokio::spawn(async move { writer.append("a").await });
    for gate in &gates {
        gate.arrived().await;
    }
    let read = reader.read(Position(0)).await.unwrap();
    assert_eq!(read.kind, EntryKind::Junk { term: Term(0) });
    gates.iter().for_each(Gate::open);
    assert_eq!(append.await.unwrap().unwrap(), Position(1));
    assert_eq!(
        reader.read(Position(1)).await.unwrap().payload().unwrap(),
        "a"
    );
    assert_eq!(reader.read(Position(0)).await.unwrap(), read);
}

/// PAR-9.
#[tokio::test(start_paused = true)]
async fn the_watermark_is_the_lowest_of_all_units() {
    for lacking in UNITS {
        let cluster = Cluster::parallel(3);
        let log = cluster.client(Role::Trusted);
        for record in ["a", "b", "c"] {
            log.append(record).await.unwrap();
        }
        assert_eq!(log.watermark().await.unwrap(), Position(3));
        cluster.damage(lacking, 1);
        assert_eq!(log.watermark().await.unwrap(), Position(1), "{lacking}");
    }
}

/// PAR-11: the others have the record already, so it goes to the reserve of the full unit.
#[tokio::test(start_paused = true)]
async fn one_full_unit_gets_the_record_that_the_others_hold() {
    let cluster = Cluster::parallel(3);
    let log = cluster.client(Role::Trusted);
    cluster.in_reserve("u-01");
    assert_eq!(log.append("a").await.unwrap(), Position(0));
    assert!(UNITS.iter().all(|unit| has_record(&cluster, unit, 0)));
    // From now on the unit is asked for room first.
    log.append("b").await.unwrap_err();
    assert_eq!(log.end().await.unwrap().counter, Position(1));
}

/// C2: whichever unit holds another entry, the error names it beside the head.
#[tokio::test(start_paused = true)]
async fn units_that_differ_are_named() {
    for (other, named) in [("u-00", "u-01"), ("u-01", "u-01"), ("u-02", "u-02")] {
        let cluster = Cluster::parallel(3);
        let log = cluster.client(Role::Trusted);
        log.append("of another").await.unwrap();
        cluster.write(other, 1, cluster.slot(other, 0)).await;
        let error = log.append("mine").await.unwrap_err().to_string();
        let named = format!("position 1 differs between u-00 and {named}; keep a copy");
        assert!(error.contains(&named), "{error}");
    }
}

/// PAR-13.
#[tokio::test(start_paused = true)]
async fn the_next_terms_write_and_read_as_before() {
    let cluster = Cluster::parallel(3);
    let log = cluster.client(Role::Trusted);
    log.append("a").await.unwrap();
    assert!(
        cluster
            .next_term()
            .await
            .segments
            .iter()
            .all(milonga_wire::Segment::is_parallel)
    );
    assert_eq!(log.append("b").await.unwrap(), Position(1));
    for (position, record) in [(0, "a"), (1, "b")] {
        let read = log.read(Position(position)).await.unwrap();
        assert_eq!(read.payload().unwrap(), record);
    }
}

/// PAR-8: the others still hold it.
#[tokio::test(start_paused = true)]
async fn what_one_unit_lost_is_read_from_another() {
    for damaged in UNITS {
        let cluster = Cluster::parallel(3);
        cluster.client(Role::Trusted).append("a").await.unwrap();
        cluster.damage(damaged, 0);
        for _ in 0..3 {
            let reader = cluster.client(Role::Reader);
            let read = reader.read(Position(0)).await.unwrap();
            assert_eq!(read.payload().unwrap(), "a", "{damaged}");
        }
    }
}

/// PAR-9: the units received a watermark at the end of the closed segment.
#[tokio::test(start_paused = true)]
async fn a_unit_that_is_down_hides_nothing_of_a_closed_segment() {
    for down in UNITS {
        let cluster = Cluster::parallel(3);
        let log = cluster.client(Role::Trusted);
        log.append("a").await.unwrap();
        let control = cluster.client(Role::Control);
        rebuild(&control, "a test").await.unwrap();
        log.host().clock.sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.seen("u", "trim"), UNITS.len());
        cluster.rule(move |server, _| (server == down).then_some(Fault::Down));
        let reader = cluster.client(Role::Reader);
        let read = reader.read(Position(0)).await.unwrap();
        assert_eq!(read.payload().unwrap(), "a", "{down}");
    }
}
