//! Verdicts on three sites, from scripted times (EJECT-1).

use milonga_host::{Clock, Random};
use milonga_wire::{Identity, Incarnation, ServerKind, SpaceClass};

use super::*;

const PAUSE_MS: u64 = 30;

/// A sample of site `number` with these times in milliseconds.
fn sample(number: usize, described_ms: u64, written_ms: u64) -> Sample {
    let site: ServerName = format!("m{number}").parse().unwrap();
    let description = ServerDescription {
        bytes: 100,
        free_bytes: 1_000,
        ..ServerDescription::new(
            ServerKind::LogUnit,
            site.clone(),
            Identity([0; 16]),
            Incarnation(1),
            0,
        )
    };
    Sample {
        site,
        description: Some(description),
        described_in: Duration::from_millis(described_ms),
        known_round_trip: None,
        written_in: Some(Duration::from_millis(written_ms)),
    }
}

fn silent(number: usize) -> Sample {
    Sample {
        description: None,
        written_in: None,
        ..sample(number, 250, 0)
    }
}

fn changed(mut sample: Sample, change: impl FnOnce(&mut ServerDescription)) -> Sample {
    change(sample.description.as_mut().unwrap());
    sample
}

/// The first outlier within `seconds`, and its time in milliseconds. `probe` gets the number of a
/// site, and the time at which the round begins.
fn first_outlier(
    seconds: u64,
    probe: impl Fn(usize, u64) -> Sample,
) -> Option<(String, Symptom, u64)> {
    let began = Clock::simulated(0, 0).now();
    let mut detector = OutlierDetector::default();
    let mut now_ms = 0;

    while now_ms < seconds * 1_000 {
        let samples: Vec<Sample> = (0..3).map(|number| probe(number, now_ms)).collect();
        let times = samples
            .iter()
            .map(|it| it.described_in + it.written_in.unwrap_or_default());
        now_ms += times.max().unwrap().as_millis() as u64;

        let mut outcome = detector.note_round(began.plus(Duration::from_millis(now_ms)), &samples);
        if let Some((site, symptom)) = outcome.outliers.pop() {
            return Some((site.to_string(), symptom, now_ms));
        }
        now_ms += PAUSE_MS;
    }
    None
}

/// Site 1 gives the samples of `odd`, and the others are healthy.
fn with_odd_site(seconds: u64, odd: impl Fn(u64) -> Sample) -> Option<(String, Symptom, u64)> {
    first_outlier(seconds, |number, now_ms| match number {
        1 => odd(now_ms),
        _ => sample(number, 1, 3),
    })
}

#[tokio::test(start_paused = true)]
async fn a_slow_disk_is_an_outlier_after_three_seconds() {
    let (site, symptom, at_ms) = with_odd_site(9, |_| sample(1, 1, 51)).unwrap();

    assert_eq!(
        (site.as_str(), symptom),
        ("m1", Symptom::SlowDisk { write_ms: 50 })
    );
    assert!((3_000..3_200).contains(&at_ms), "{at_ms}");
}

#[tokio::test(start_paused = true)]
async fn short_stalls_on_all_sites_do_not_hide_a_very_slow_disk() {
    let random = Random::seeded(1);
    let slow_after_jitter = |number: usize, now_ms: u64| {
        let described_ms = match random.below(20) {
            0 => 30 + random.below(100),
            _ => 1,
        };
        let is_slow = number == 1 && now_ms >= 120_000;
        sample(number, described_ms, if is_slow { 1_000 } else { 3 })
    };

    let (site, _, at_ms) = first_outlier(600, slow_after_jitter).unwrap();

    assert_eq!(site, "m1");
    assert!((120_000..145_000).contains(&at_ms), "{at_ms}");
}

#[tokio::test(start_paused = true)]
async fn a_site_that_stands_still_for_a_third_of_the_time_is_an_outlier() {
    let stutter = |now_ms: u64| match now_ms % 300 {
        phase @ 200.. => sample(1, 301 - phase, 3),
        _ => sample(1, 1, 3),
    };

    let (site, symptom, at_ms) = with_odd_site(9, stutter).unwrap();

    assert_eq!(site, "m1");
    assert!(matches!(symptom, Symptom::Stalls { .. }), "{symptom:?}");
    assert!(at_ms < 1_300, "{at_ms}");
}

#[tokio::test(start_paused = true)]
async fn distance_slow_seconds_and_rare_stalls_make_no_outlier() {
    let distant = |now_ms: u64| sample(1, 80 + now_ms % 60, 90);
    let moved_away = |now_ms: u64| sample(1, if now_ms < 1_000 { 1 } else { 150 }, 3);
    let slow_seconds = |now_ms: u64| sample(1, 1, if now_ms % 10_000 < 2_000 { 90 } else { 3 });
    let rare_stalls =
        |now_ms: u64| sample(1, 1 + (now_ms % 1_000).saturating_sub(900).min(1) * 90, 3);

    assert_eq!(with_odd_site(600, distant), None);
    assert_eq!(with_odd_site(10, moved_away), None);
    assert_eq!(with_odd_site(600, slow_seconds), None);
    assert_eq!(with_odd_site(600, rare_stalls), None);
}

#[tokio::test(start_paused = true)]
async fn a_detour_between_two_short_stalls_makes_no_outlier() {
    let detour = |now_ms: u64| match now_ms {
        1_000..1_050 | 1_300..8_000 | 8_400..8_450 => sample(1, 150, 3),
        _ => sample(1, 1, 3),
    };

    assert_eq!(with_odd_site(20, detour), None);
}

#[tokio::test(start_paused = true)]
async fn load_on_all_sites_makes_no_outlier() {
    let all_slow = |number: usize, _| sample(number, 1, [300, 700, 400][number]);
    let queue_at_one = |number: usize, _| {
        let (written_ms, busy) = [(20, 800), (400, 1_000), (20, 800)][number];
        changed(sample(number, 1, written_ms), |it| it.busy_per_mille = busy)
    };

    assert_eq!(first_outlier(600, all_slow), None);
    assert_eq!(first_outlier(600, queue_at_one), None);
}

#[tokio::test(start_paused = true)]
async fn an_hour_of_stalls_at_random_sites_makes_no_outlier() {
    let random = Random::seeded(1);
    let jitter = |number: usize, _| match random.below(40) {
        0 => sample(number, 5 + random.below(200), 3),
        _ => sample(number, 1, 3),
    };

    assert_eq!(first_outlier(3_600, jitter), None);
}

#[tokio::test(start_paused = true)]
async fn stalls_that_grow_longer_on_all_sites_make_no_outlier() {
    for seed in 1..=10 {
        let random = Random::seeded(seed);
        let jitter = |number: usize, now_ms: u64| match (random.below(20), now_ms / 60_000 % 2) {
            (0, 0) => sample(number, 27 + random.below(12), 3),
            (0, _) => sample(number, 200 + random.below(45), 3),
            _ => sample(number, 1, 3),
        };

        assert_eq!(first_outlier(1_800, jitter), None, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stall_each_second_makes_an_outlier_only_once_chance_is_ruled_out() {
    let stalls = |now_ms: u64| match now_ms % 1_000 {
        phase @ 770.. => sample(1, 1_001 - phase, 3),
        _ => sample(1, 1, 3),
    };

    let (_, _, at_ms) = with_odd_site(60, stalls).unwrap();

    assert_eq!(at_ms / 1_000, 10);
}

#[tokio::test(start_paused = true)]
async fn an_observer_that_loses_packets_blames_no_other_site() {
    for seed in 1..=50 {
        let random = Random::seeded(seed);
        let lossy = |number: usize, _| {
            let resent_ms = || {
                if number > 0 && random.below(2) == 0 {
                    30 + random.below(60)
                } else {
                    0
                }
            };
            sample(number, 1 + resent_ms(), 3 + resent_ms())
        };

        assert_eq!(first_outlier(60, lossy), None, "{seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_site_is_an_outlier_unless_the_observer_is_cut_off() {
    let cut_off = |number: usize, _| match number {
        0 => sample(0, 1, 3),
        _ => silent(number),
    };

    let (site, symptom, _) = with_odd_site(9, |_| silent(1)).unwrap();

    assert_eq!((site.as_str(), symptom), ("m1", Symptom::Unreachable));
    assert_eq!(first_outlier(9, cut_off), None);
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_is_an_outlier_only_beside_disks_with_much_room() {
    let beside = |free_bytes| {
        first_outlier(9, |number, _| {
            changed(sample(number, 1, 3), |it| {
                it.free_bytes = if number == 1 { 20 } else { free_bytes };
                it.refused_space = (number == 1).then_some(SpaceClass::Bulk);
            })
        })
    };

    assert_eq!(beside(1_000).map(|it| it.1), Some(Symptom::FullDisk));
    assert_eq!(beside(60), None);
}

#[tokio::test(start_paused = true)]
async fn a_stall_in_the_first_round_is_no_distance_if_the_round_trip_is_known() {
    for (known_ms, is_late) in [(Some(1), true), (Some(45), false), (None, false)] {
        let first = Sample {
            known_round_trip: known_ms.map(Duration::from_millis),
            ..sample(1, 45, 3)
        };
        let samples = [sample(0, 1, 3), first, sample(2, 1, 3)];

        let outcome = OutlierDetector::default().note_round(Clock::simulated(0, 0).now(), &samples);

        assert_eq!(outcome.is_uneven, is_late, "{known_ms:?}");
    }
}
