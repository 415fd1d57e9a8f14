//! Disks that fill up, fail or stall under a log unit in a cluster of real processes. Every
//! acknowledged record stays in the log once, and a unit is removed only if it cannot do its work.
//!
//! Needs root and loop devices: without them, tests that break a disk print `skipped` and pass.
//! Timeouts only bound tests that fail; no duration is checked.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::observers::scrape;
use crate::support::SMALL;
use crate::support::field::Field;
use crate::support::load::{Wait, connect, is_full, layout, lists};
use crate::support::volume::Volume;
use bytes::Bytes;
use milonga_client::control::ChangeRequest;
use milonga_client::{AppendError, Log, Position, RecordOutcome, SavedAppend, Span, Unavailable};
use milonga_wire::Refusal;

/// Size of a disk in MiB.
const DISK: u64 = 384;
/// MiB that another file takes on a disk to be filled. The rest is little more than the reserve of
/// a unit in `milonga dev`.
const OTHERS: u64 = 192;
/// Bytes of each record that fills the disk.
const BIG: usize = 512 << 10;

/// Appends large records, and tracks their outcomes.
struct Filler {
    log: Log,
    acknowledged: BTreeMap<Position, u64>,
    unknown: Vec<(Box<SavedAppend>, u64)>,
    number: u64,
}

/// Outcome of one append.
#[derive(Debug, Eq, PartialEq)]
enum Fate {
    Appended(Position),
    /// Refused by a full disk: not in the log.
    Refused,
    /// Refused likewise, but a unit may hold the record.
    Unknown,
}

impl Filler {
    fn new(field: &Field) -> Self {
        Self {
            log: connect(&field.dev.dir().join("control.toml")),
            acknowledged: BTreeMap::new(),
            unknown: vec![],
            number: 0,
        }
    }

    fn record(number: u64) -> Bytes {
        Bytes::from(number.to_le_bytes().repeat(BIG / 8))
    }

    async fn append(&mut self) -> Fate {
        let number = self.number;
        self.number += 1;
        let (why, saved) = match self.log.append(Self::record(number)).await {
            Ok(position) => {
                self.acknowledged.insert(position, number);
                return Fate::Appended(position);
            }
            Err(AppendError::NotAppended { why }) => (why, None),
            Err(AppendError::Unknown { saved, why, .. }) => (why, Some(saved)),
            Err(error @ AppendError::Partly { .. }) => panic!("{error}"),
        };
        let is_full = matches!(&why, Unavailable::Refused(_, Refusal::DiskFull));
        assert!(is_full, "{why}");
        match saved {
            None => Fate::Refused,
            Some(saved) => {
                self.unknown.push((saved, number));
                Fate::Unknown
            }
        }
    }

    /// Appends until a record is refused.
    async fn fill(&mut self) {
        let most = (DISK << 20) / BIG as u64;
        for _ in 0..most {
            if self.append().await == Fate::Refused {
                return;
            }
        }
        panic!("never full: {:?}", self.unknown);
    }

    /// Appends until `count` records in a row were acknowledged.
    async fn goes_on(&mut self, count: usize) {
        let wait = Wait::new();
        let mut in_a_row = 0;
        while in_a_row < count {
            match self.append().await {
                Fate::Appended(_) => in_a_row += 1,
                fate => {
                    in_a_row = 0;
                    wait.again(&format!("appends go on: {fate:?}")).await;
                }
            }
        }
    }

    /// Resolves all unknown outcomes.
    async fn resolve(&mut self) {
        for (saved, number) in std::mem::take(&mut self.unknown) {
            match self.log.resume(&saved).await.unwrap()[..] {
                [(_, RecordOutcome::Appended(position))] => {
                    self.acknowledged.insert(position, number);
                }
                [(_, RecordOutcome::NotAppended)] => {}
                ref other => panic!("{other:?}"),
            }
        }
    }

    /// Checks that every record acknowledged from `start` on is at its position.
    async fn is_in(&self, log: &Log, start: Position) {
        for (position, number) in self.acknowledged.range(start..) {
            let entry = log.read(*position).await.unwrap();
            assert_eq!(entry.payload(), Some(&Self::record(*number)), "{position}");
        }
    }

    /// The same, and that there are no other records.
    async fn is_all_of(&self, log: &Log, start: Position) {
        self.is_in(log, start).await;
        let end = log.end().await.unwrap().position;
        let entries = log.read_range(Span::new(start, end)).await.unwrap();
        let others = entries
            .iter()
            .filter(|entry| entry.payload().is_some())
            .filter(|entry| !self.acknowledged.contains_key(&entry.position));
        assert_eq!(others.count(), 0);
    }
}

/// Keeps a full unit from being ejected (EJECT-2). The cluster must have no spare.
async fn require_all_units(field: &Field) {
    let replicas = field
        .log
        .newest_layout()
        .await
        .unwrap()
        .layout
        .settings
        .replicas;
    let admin = connect(&field.dev.dir().join("milonga.toml"));
    let request = ChangeRequest::MinReplicas(replicas);
    admin.control().apply(&request, "a test").await.unwrap();
}

/// 3.8, H33: a unit with a full disk refuses new records, continues to read, seal and trim, and
/// keeps its place if its chain needs it. Refused records are not in the log, acknowledged ones
/// are, and freed space is used again.
async fn fills_up(name: &str) {
    let Some(volume) = Volume::new(DISK) else {
        return;
    };
    volume.take(OTHERS);
    let shape = ["--chains", "2", "--stripe-width", "1", "--spares", "0"];
    let field = Field::new_on(&shape, &[(name, volume.dir())]);
    require_all_units(&field).await;
    let before = field.log.newest_layout().await.unwrap();
    assert_eq!(before.layout.open_segment().chains.len(), 2);
    let its_chain = |position: Position| {
        let (chain, _) = before.layout.chain_of(position);
        let mut units = before.layout.units_of(chain);
        units.any(|unit| unit.name.as_str() == name)
    };
    let mut filler = Filler::new(&field);
    filler.fill().await;
    field.names("disk-full", name, "milonga stream list").await;

    // The other chain takes its share, every second record.
    let mut elsewhere = 0;
    for _ in 0..8 {
        match filler.append().await {
            Fate::Appended(position) => {
                assert!(!its_chain(position), "{position} is on the full chain");
                elsewhere += 1;
            }
            Fate::Refused => {}
            Fate::Unknown => panic!("{name} is known to be full"),
        }
    }
    assert_eq!(elsewhere, 4);
    filler.is_in(&field.log, Position::FIRST).await;
    // A client that does not know of the full disk yet finds the same.
    let mut other = Filler::new(&field);
    other.number = 1 << 32;
    other.fill().await;
    assert!(other.unknown.len() <= 1);

    // Space is freed in whole files, so most records must be trimmed.
    let kept = filler.acknowledged.len() / 8;
    let to = *filler.acknowledged.keys().nth_back(kept).unwrap();
    let trimmed = filler.log.trim(to).await.unwrap();
    assert_eq!(trimmed, to);
    filler.goes_on(4).await;
    other.goes_on(4).await;
    filler.resolve().await;
    other.resolve().await;
    filler.acknowledged.append(&mut other.acknowledged);
    filler.is_all_of(&field.log, trimmed).await;

    // Deleting the other file makes room, too.
    filler.fill().await;
    volume.give_back();
    filler.goes_on(4).await;
    filler.resolve().await;
    filler.is_all_of(&field.log, trimmed).await;
    let after = field.log.newest_layout().await.unwrap();
    assert_eq!(before.layout, after.layout, "no unit was removed");
    field.is_well();
}

/// 3.8, H33: the head refuses before any unit has the record.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_head_whose_disk_is_full_refuses_records_and_does_everything_else() {
    fills_up("unit-1").await;
}

/// 3.8, H33: a unit below the head gets a record that the head already has.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_tail_whose_disk_is_full_refuses_records_and_does_everything_else() {
    fills_up("unit-3").await;
}

/// Regression: it was `degraded`, and no alert said that the log takes no appends.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_cluster_whose_only_chain_is_full_is_unavailable() {
    let Some(volume) = Volume::new(DISK) else {
        return;
    };
    volume.take(OTHERS);
    let field = Field::new_on(&SMALL, &[("unit-1", volume.dir())]);

    Filler::new(&field).fill().await;

    field
        .names("disk-full", "unit-1", "milonga stream list")
        .await;
    assert_eq!(field.status()["health"], "unavailable");
}

/// 3.8, H30, 6.2: every write and sync of a disk fails. Its unit reports that and is removed, a
/// spare replaces it and gets its data, and `cluster status` says what to do. With another disk the
/// unit returns.
#[tokio::test]
async fn a_unit_whose_disk_fails_is_replaced_and_comes_back_with_another_disk() {
    let Some(volume) = Volume::new(DISK) else {
        return;
    };
    let field = Field::new_on(&["--return-after-ms", "2000"], &[("unit-2", volume.dir())]);
    let load = field.load("control.toml", 2);
    load.goes_on(50).await;
    volume.shut_down();
    load.goes_on(50).await;
    field.heals_without("unit-2").await;
    load.goes_on(50).await;
    load.outcomes().is_in(&field.log).await;
    field.is_well();

    let status = field.status();
    let left = &status["removed"][0];
    assert_eq!(left["name"], "unit-2", "{status}");
    let fix = left["fix"].as_str().unwrap();
    assert!(fix.contains("disk") && fix.contains("restart"), "{left}");

    field.dev.tell("stop", "unit-2", &["--kill"]).done();
    volume.exchange(DISK);
    field.dev.tell("restart", "unit-2", &[]).done();
    let is_back = |layout: &milonga_client::Layout| {
        let mut all = layout.units.iter().chain(&layout.spares);
        all.any(|unit| unit.name.as_str() == "unit-2")
    };
    layout(&field.log, "unit-2 is back", is_back).await;
    load.goes_on(20).await;
    let outcomes = load.stop();
    field.is_well();
    outcomes.all_acknowledged();
    outcomes.is_all_of(&field.log).await;
}

/// 3.6a: regression. The scrub verified the page cache, and missed damage on the disk below it.
#[tokio::test]
async fn a_scrub_finds_damage_below_the_page_cache() {
    let Some(volume) = Volume::new(DISK) else {
        return;
    };
    let field = Field::new_on(&SMALL, &[("unit-2", volume.dir())]);
    let file = field.dev.dir().join("config/unit-2.toml");
    let config = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, config + "scrub-every = 1\n").unwrap();
    field.dev.tell("restart", "unit-2", &[]).done();
    field.answers("unit-2");
    field.dev.run(&["log", "append", "a cached record"]).done();

    volume.damage("a cached record");

    let found = r#"milonga_logunit_crc_errors_total{server="unit-2"} 1"#;
    Wait::until(found, || scrape(&field.dev, "unit-2").contains(found)).await;
}

/// H29: a disk whose syncs take seconds is as bad as a failed one, though its unit answers
/// everything else. The unit is removed once the layout servers confirm the failure, and appends
/// continue without it.
///
/// Probes begin when a client has waited for a second, and wait for a durable write four times as
/// long as for a sign of life. A stall of less than four seconds may thus pass for a busy disk.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_unit_whose_disk_takes_seconds_for_a_sync_is_removed() {
    let Some(volume) = Volume::new(DISK) else {
        return;
    };
    let field = Field::new_on(&[], &[("unit-5", volume.dir())]);
    let load = field.load("control.toml", 2);
    load.goes_on(50).await;
    let clock = field.log.host().clock.clone();
    let still = Duration::from_secs(5);
    let between = Duration::from_secs(1);
    tokio::select! {
        biased;
        () = field.heals_without("unit-5") => {}
        () = volume.stands_still(still, between, 20, &clock) => panic!("still listed"),
    }
    load.goes_on(50).await;
    let outcomes = load.stop();
    field.is_well();
    outcomes.all_acknowledged();
    outcomes.is_all_of(&field.log).await;
}

/// H29: a disk that stalls briefly now and then costs its unit at most one eviction, and not a new
/// term for each stall.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn short_stalls_of_a_disk_cost_its_unit_at_most_one_eviction() {
    let Some(volume) = Volume::new(DISK) else {
        return;
    };
    let field = Field::new_on(&[], &[("unit-1", volume.dir())]);
    let load = field.load("control.toml", 2);
    load.goes_on(50).await;
    let clock = field.log.host().clock.clone();
    let still = Duration::from_millis(300);
    let between = Duration::from_millis(1_700);
    volume.stands_still(still, between, 6, &clock).await;
    load.goes_on(50).await;
    let outcomes = load.stop();
    let after = field.log.newest_layout().await.unwrap();
    field.is_well();
    outcomes.all_acknowledged();
    outcomes.is_all_of(&field.log).await;
    // One term removes the unit, one lists the spare, and one may end an ejection.
    assert!(after.layout.term.0 <= 3, "{:?}", field.makers());
    let others = (2..=6).map(|number| format!("unit-{number}"));
    for other in others {
        assert!(lists(&after.layout, &other), "{other} left");
    }
}

/// 6.8, H7, H14: a unit that was killed, removed and restarted returns by itself once it has
/// answered for a while, as a new, empty unit.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_unit_that_was_killed_and_removed_comes_back_by_itself() {
    let field = Field::new(&["--spares", "0", "--return-after-ms", "2000"]);
    let load = field.load("control.toml", 2);
    load.goes_on(20).await;
    let before = field.log.newest_layout().await.unwrap();
    let old = before
        .layout
        .units
        .iter()
        .find(|unit| unit.name.as_str() == "unit-6")
        .unwrap();
    field.kill("unit-6");
    load.goes_on(20).await;
    let removed = |layout: &milonga_client::Layout| !lists(layout, "unit-6");
    layout(&field.log, "unit-6 is left out", removed).await;

    field.dev.tell("restart", "unit-6", &[]).done();
    let back = |layout: &milonga_client::Layout| lists(layout, "unit-6") && is_full(layout);
    let after = layout(&field.log, "unit-6 is back", back).await;
    assert!(after.unit(old.identity).is_none(), "as who it was");
    load.goes_on(20).await;
    let outcomes = load.stop();
    field.is_well();
    outcomes.all_acknowledged();
    outcomes.is_all_of(&field.log).await;
}
