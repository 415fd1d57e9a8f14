//! A machine that holds up appends is left out, and returns once it is well (6.6a). The simulator's
//! scenario `illness` has more faults, and checks how long they slow the cluster down.

use std::time::Duration;

use milonga_host::Clock;
use rustix::process::Signal;

use crate::support::fleet::Fleet;
use crate::support::load::{Load, Wait, connect};
use crate::support::volume::Volume;

/// The first machine has the sequencer, and the head of the chain.
#[tokio::test]
async fn a_machine_that_stutters_is_left_out_until_it_is_well() {
    for writes in ["writes=parallel", "writes=chain"] {
        let mut fleet = Fleet::of(3);
        fleet.run(1, &["cluster", "set", writes]).done();
        fleet.check(1);
        let file = fleet.dir(2).join("milonga.toml");
        let (log, load) = (connect(&file), Load::start(&file, 2));
        load.goes_on(20).await;

        let (wait, clock) = (Wait::new(), Clock::real());
        let ill = "node-1".parse().unwrap();
        while log
            .newest_layout()
            .await
            .unwrap()
            .layout
            .ejection_of(&ill)
            .is_none()
        {
            fleet.signal(1, Signal::STOP);
            clock.sleep(Duration::from_millis(150)).await;
            fleet.signal(1, Signal::CONT);
            wait.again("an ejection").await;
        }

        // Appends no longer wait for it.
        fleet.signal(1, Signal::STOP);
        load.goes_on(20).await;
        let status = fleet.run(2, &["cluster", "status"]).out;
        assert!(
            status.contains("ejected: node-1 is left out, since it kept"),
            "{status}"
        );

        fleet.signal(1, Signal::CONT);
        Wait::until("its return", || fleet.list(2, "units") == [1, 1, 1]).await;
        load.stop().is_in(&log).await;
        fleet.check(2);
    }
}

#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn appends_go_on_while_another_program_fills_one_disk() {
    let Some(volume) = Volume::new(150) else {
        return;
    };
    let mut fleet = Fleet::new();
    std::os::unix::fs::symlink(volume.dir(), fleet.dir(3)).unwrap();
    fleet.start(1, &["--new-cluster"]);
    fleet.run(1, &["log", "append", "first"]).done();
    fleet.join(2, 1);
    fleet.join(3, 1);
    fleet.check(1);
    let log = connect(&fleet.dir(1).join("milonga.toml"));
    let record = vec![7; 64 << 10];

    volume.take_all();
    let wait = Wait::new();
    while log
        .newest_layout()
        .await
        .unwrap()
        .layout
        .active_ejections()
        .next()
        .is_none()
    {
        let _ = log.append(record.clone()).await;
        wait.again("an ejection").await;
    }

    for _ in 0..100 {
        log.append(record.clone()).await.unwrap();
    }
    let status = fleet.run(1, &["cluster", "status"]).out;
    assert!(
        status.contains("ejected: node-3 is left out, since it had a full disk"),
        "{status}"
    );

    volume.give_back();
    Wait::until("its return", || fleet.list(1, "units") == [1, 1, 1]).await;
    fleet.check(1);
    fleet.processes().clear();
}
