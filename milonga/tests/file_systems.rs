//! One machine on a small disk, of ext4 and of other file systems. They need root.

use std::fs::File;

use crate::support::fleet::Fleet;
use crate::support::load::Wait;
use crate::support::volume::{FileSystem, Volume};
use crate::support::{Ran, run};

fn start_on(volume: &Volume, fleet: &mut Fleet, flags: &[&str]) {
    std::os::unix::fs::symlink(volume.dir(), fleet.dir(1)).unwrap();
    fleet.start(1, &[&["--new-cluster"], flags].concat());
}

fn append(fleet: &Fleet, record: &str) -> Ran {
    let file = fleet.path("1/milonga.toml");
    run(&["--cluster", &file, "--deadline=3s", "log", "append", record])
}

/// Regression: btrfs needed space to write a block again, and the unit counted its disk as failed.
#[tokio::test]
async fn a_machine_goes_on_after_another_program_has_filled_btrfs() {
    let Some(volume) = Volume::of(FileSystem::Btrfs, 512) else {
        return;
    };
    let mut fleet = Fleet::new();
    start_on(&volume, &mut fleet, &[]);
    append(&fleet, "first").done();

    for _ in 0..20 {
        // btrfs frees the old copies of blocks late.
        rustix::fs::syncfs(File::open(volume.dir()).unwrap()).unwrap();
        volume.take_all();
        let appended = append(&fleet, "during");
        assert!(
            appended.code == 0 || appended.err.contains("is full"),
            "{appended:?}"
        );
    }
    volume.give_back();

    Wait::until("an append", || append(&fleet, "after").code == 0).await;
    let read = fleet.run(1, &["log", "read", "0.."]).done();
    assert!(read.out.contains("first"), "{read:?}");
}

/// Regression: the start failed with "cannot use machine.json".
#[test]
fn a_machine_serves_on_a_file_system_without_fallocate() {
    let Some(volume) = Volume::of(FileSystem::Ext4WithoutExtents, 256) else {
        return;
    };
    let mut fleet = Fleet::new();

    start_on(&volume, &mut fleet, &[]);

    append(&fleet, "first").done();
    let read = fleet.run(1, &["log", "read", "0.."]).done();
    assert!(read.out.contains("first"), "{read:?}");
}

/// Regression: `/readyz` stayed at 200 while every producer was refused.
#[tokio::test]
async fn a_full_disk_fails_the_readiness_for_producers_and_not_that_for_restarts() {
    let Some(volume) = Volume::new(64) else {
        return;
    };
    let mut fleet = Fleet::new();
    let (admin, kafka) = (fleet.port(1, 9700), fleet.port(1, 9092));
    start_on(&volume, &mut fleet, &["--admin", &admin, "--kafka", &kafka]);
    let readyz = || {
        let request = ureq::get(format!("http://{admin}/readyz")).config();
        let answer = request
            .proxy(None)
            .http_status_as_error(false)
            .build()
            .call();
        answer.unwrap().into_body().read_to_string().unwrap()
    };
    Wait::until("it is ready", || readyz() == "ready\n").await;

    let record = "r".repeat(120_000);
    Wait::until("it names the full disk", || {
        let is_refused = (0..10).any(|_| append(&fleet, &record).err.contains("is full"));
        is_refused && readyz().contains("full")
    })
    .await;

    run(&["ready", &admin]).done();
}
