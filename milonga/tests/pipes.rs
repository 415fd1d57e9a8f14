//! A follower with a cursor, and the reader of its pipe.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use crate::support::fleet::Fleet;
use crate::support::milonga;

const FOLLOW: [&str; 7] = [
    "log",
    "follow",
    "--stream=s",
    "--cursor=c",
    "--from=0",
    "--raw",
    "--deadline=60s",
];

/// Lets a reader with a large buffer take `count` records and die. Returns the last one.
fn die_in_record(fleet: &Fleet, count: usize) -> String {
    let mut follower = milonga();
    follower.args(["--cluster", &fleet.path("1/milonga.toml")]);
    let mut follower = follower
        .args(FOLLOW)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let reader = BufReader::new(follower.stdout.take().unwrap());

    let last = reader.lines().nth(count - 1).unwrap().unwrap();

    assert_eq!(follower.wait().unwrap().code(), Some(1));
    last
}

/// Regression: the cursor was at the end once the pipe had taken all records.
#[test]
fn the_next_run_begins_with_the_record_in_which_the_reader_died() {
    let fleet = Fleet::of(1);
    let records = fleet.path("records");
    let lines: String = (1..=1_000).map(|number| format!("{number}\n")).collect();
    std::fs::write(&records, lines).unwrap();
    fleet
        .run(1, &["log", "append", "--stream=s", "--lines", &records])
        .done();

    assert_eq!(die_in_record(&fleet, 1), "1");
    let position = fleet.run(1, &["cursor", "get", "c"]).done().out;
    let rest = format!("{}..", position.trim());
    let unread = fleet
        .run(1, &["log", "read", &rest, "--stream=s", "--raw"])
        .done();
    assert_eq!(unread.out.lines().count(), 1_000);

    assert_eq!(die_in_record(&fleet, 500), "500");
    assert_eq!(die_in_record(&fleet, 501), "1000");
    assert_eq!(die_in_record(&fleet, 1), "1000");
}
