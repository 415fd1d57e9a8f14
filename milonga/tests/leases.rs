//! Leases of maps and locks, between real processes of which some are killed.

use std::io::{BufRead, BufReader};

use crate::support::{Cluster, milonga};

/// Keys bound to a lease exist while it is renewed, and expire together. Any process that has the
/// map open ends the lease.
#[test]
fn keys_expire_with_their_lease() {
    let cluster = Cluster::machines();
    let run = |args: &[&str]| cluster.run(args);
    let json = |args: &[&str]| run(&[args, &["-o", "json"]].concat());
    run(&["kv", "lease", "list"]).refused(5, &["no map `default`"]);
    run(&["kv", "lease", "grant", "--ttl", "10ms"]).refused(1, &["minimum is 1s"]);
    let granted = json(&["kv", "lease", "grant", "--ttl", "5s"]).done().json();
    assert_eq!(granted["ttl_ms"], 5_000);
    let lease = &granted["lease"].to_string();
    let renewing = |verb: &[&str]| {
        milonga()
            .args(["--cluster", &cluster.file("milonga.toml"), "kv"])
            .args(verb)
            .args(["-o", "json"])
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap()
    };
    let mut renewer = renewing(&["lease", "keep", lease]);
    BufReader::new(renewer.stdout.take().unwrap())
        .lines()
        .next()
        .unwrap()
        .unwrap();

    let put = |key: &str, more: &[&str]| run(&[&["kv", "put", key, "v"], more].concat());
    put("a", &["--lease", lease]).done();
    put("b", &["--lease", lease, "--idempotency-key", "b"]).done();
    put("c", &[]).done();
    let absent = ["kv", "cas", "d", "--absent", "--new", "v", "--lease", lease];
    run(&absent).done();
    run(&absent).refused(4, &["not expected"]);
    put("d", &[]).done();
    let file = cluster.file("txn.json");
    let put_step = serde_json::json!({"key": "e", "value": "v", "lease": granted["lease"]});
    let txn = serde_json::json!({ "then": [{ "put": put_step }] });
    std::fs::write(&file, txn.to_string()).unwrap();
    run(&["kv", "txn", "-f", &file]).done();
    assert_eq!(json(&["kv", "get", "a"]).json()["lease"], granted["lease"]);
    let scanned = json(&["kv", "scan"]).done().lines();
    let bound: Vec<_> = scanned
        .iter()
        .map(|pair| pair.get("lease").is_some())
        .collect();
    assert_eq!(bound, [true, true, false, false, true]);
    let shown = json(&["kv", "lease", "show", lease]).done().json();
    let keys: Vec<_> = shown["keys"]
        .as_array()
        .unwrap()
        .iter()
        .map(|key| &key["key"])
        .collect();
    assert_eq!(keys, ["a", "b", "e"]);
    let export = cluster.file("export.jsonl");
    std::fs::write(&export, run(&["kv", "export"]).done().out).unwrap();
    let imported = json(&["kv", "import", &export, "--map", "copy"])
        .done()
        .json();
    assert_eq!(imported["imported"], 2);
    assert_eq!(imported["passed_over"], 3);

    // The owner dies. The next process that opens the map ends its lease.
    renewer.kill().unwrap();
    renewer.wait().unwrap();
    let mut watcher = renewing(&["watch", "--from", "0"]);
    let changes = BufReader::new(watcher.stdout.take().unwrap())
        .lines()
        .map(|line| serde_json::from_str::<serde_json::Value>(&line.unwrap()).unwrap());
    let ended: Vec<_> = changes
        .filter(|change| change["value"].is_null())
        .take(3)
        .collect();
    let keys: Vec<_> = ended.iter().map(|change| &change["key"]).collect();
    assert_eq!(keys, ["a", "b", "e"]);
    let is_at_once = ended
        .iter()
        .all(|change| change["position"] == ended[0]["position"]);
    assert!(is_at_once, "{ended:?}");
    let late = json(&["kv", "put", "a", "v", "--lease", lease]);
    late.refused(4, &["no lease", "lease grant"]);
    assert_eq!(late.json()["conflict"]["lease"], granted["lease"]);
    run(&["kv", "txn", "-f", &file]).refused(4, &["no lease"]);
    run(&["kv", "lease", "keep", lease]).refused(4, &["has ended"]);
    for verb in ["show", "revoke"] {
        run(&["kv", "lease", verb, lease]).refused(5, &["no lease"]);
    }
    // Succeeds without effect: the first try with this idempotency key took place.
    put("b", &["--lease", lease, "--idempotency-key", "b"]).done();
    run(&["kv", "get", "b"]).refused(5, &["no key `b`"]);

    let second = run(&["kv", "lease", "grant", "--ttl", "1h"]).done().out;
    let second = second.trim();
    put("a", &["--lease", second]).done();
    let mut renewer = renewing(&["lease", "keep", second]);
    let listed = json(&["kv", "lease", "list"]).done().lines();
    assert_eq!((listed.len(), &listed[0]["ttl_ms"]), (1, &3_600_000.into()));
    run(&["kv", "lease", "revoke", second]).done();
    run(&["kv", "get", "a"]).refused(5, &["no key `a`"]);
    for child in [&mut renewer, &mut watcher] {
        child.kill().unwrap();
        child.wait().unwrap();
    }
}

/// Regression: a dead holder kept its lock forever while only short commands looked at it, a
/// command that had given up waiting got its turn, and a job went on when its `lock run` was ended.
#[test]
fn a_lock_ends_with_its_holder_and_so_does_what_runs_under_it() {
    let cluster = Cluster::machines();
    // All callers with an unset variable would be one owner.
    assert_eq!(
        cluster.run(&["lock", "acquire", "l", "--owner", ""]).code,
        2
    );
    cluster
        .run(&["lock", "acquire", "l", "--lease", "1s"])
        .done();
    while cluster.run(&["lock", "show", "l"]).code == 0 {}
    let owner = ["--owner", "a", "-o", "json"];
    let held = cluster.run(&[&["lock", "acquire", "l"], &owner[..]].concat());
    let fence = held.done().json()["fence"].to_string();
    cluster
        .run(&["lock", "acquire", "l", "--wait=100ms"])
        .refused(4, &["held by a"]);
    cluster
        .run(&["lock", "run", "l", "--no-wait", "--", "true"])
        .refused(4, &["held by a"]);
    cluster.run(&["lock", "release", "l", &fence]).done();
    cluster
        .run(&["lock", "run", "l", "--lease=100y", "--", "sleep", "0.2"])
        .done();
    cluster
        .run(&["lock", "run", "l", "--", "/nowhere"])
        .refused(1, &["cannot run `/nowhere`"]);
    cluster.run(&["lock", "show", "l"]).refused(5, &["is free"]);

    let script = "trap 'exit 7' TERM; echo started; while :; do sleep 0.1; done";
    let mut running = milonga()
        .args([
            "--cluster",
            &cluster.file("milonga.toml"),
            "lock",
            "run",
            "l",
        ])
        .args(["--", "sh", "-c", script])
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut said = BufReader::new(running.stdout.take().unwrap()).lines();
    assert_eq!(said.next().unwrap().unwrap(), "started");
    let pid = rustix::process::Pid::from_child(&running);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert_eq!(running.wait().unwrap().code(), Some(7));
    cluster.run(&["lock", "show", "l"]).refused(5, &["is free"]);
}

/// Regression: the lock was released once a wrapper had ended, while its worker was shutting down.
#[test]
fn a_lock_is_held_until_all_signalled_processes_have_ended() {
    let cluster = Cluster::machines();
    // It asks after its wrapper has ended, whose process id it gets.
    let worker = r#"trap 'while kill -0 $1; do sleep 0.01; done 2>/dev/null; "$0" lock show l; exit' TERM
        echo started; while :; do sleep 0.1; done"#;
    let mut running = milonga()
        .env("MILONGA_CLUSTER", cluster.file("milonga.toml"))
        .args(["lock", "run", "l", "--owner", "anna", "--"])
        .args(["sh", "-c", r#"sh -c "$0" "$1" $$; true"#, worker])
        .arg(milonga().get_program())
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut said = BufReader::new(running.stdout.take().unwrap()).lines();
    assert_eq!(said.next().unwrap().unwrap(), "started");

    let pid = rustix::process::Pid::from_child(&running);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();

    assert!(said.any(|line| line.unwrap().contains("anna")));
    assert_eq!(running.wait().unwrap().code(), Some(143));
    cluster.run(&["lock", "show", "l"]).refused(5, &["is free"]);
}

/// Regression: two jobs that named their host as the owner ran at once, and a job went on when its
/// `lock run` was killed.
#[test]
fn jobs_under_one_lock_exclude_each_other_whatever_their_owner_is_called() {
    let cluster = Cluster::machines();
    let job = ["lock", "run", "l", "--owner", "host", "--lease", "5s"];
    let mut running = milonga()
        .args(["--cluster", &cluster.file("milonga.toml")])
        .args(job)
        // The output ends when the last process that has it open ends.
        .args(["--", "sh", "-c", "echo started; sleep 1000; echo over"])
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut said = BufReader::new(running.stdout.take().unwrap()).lines();
    assert_eq!(said.next().unwrap().unwrap(), "started");
    let other = cluster.run(&[&job[..], &["--no-wait", "--", "true"]].concat());
    other.refused(4, &["held by host"]);

    running.kill().unwrap();
    running.wait().unwrap();
    assert!(said.next().is_none());
    cluster.run(&[&job[..], &["--", "true"]].concat()).done();
}

/// RUN-1. Regression: a worker under `timeout` has its own process group, and ran on under the next
/// holder.
#[test]
fn workers_in_other_process_groups_end_with_their_lock() {
    use rustix::process::{Pid, Signal, kill_process};

    let cluster = Cluster::machines();
    let worker = "timeout 99 sh -c 'echo started; sleep 60 && echo survived'";
    let nested = r#""$0" lock run inner -- sh -c "$1 &"; echo started; sleep 99"#;
    let cases = [
        (Signal::TERM, r#"echo started; eval "$1"; true"#),
        (Signal::KILL, r#"echo started; eval "$1"; true"#),
        (Signal::KILL, nested),
    ];
    for (number, (signal, script)) in cases.into_iter().enumerate() {
        let mut running = milonga()
            .env("MILONGA_CLUSTER", cluster.file("milonga.toml"))
            .args([
                "lock",
                "run",
                &format!("l{number}"),
                "--",
                "sh",
                "-c",
                script,
            ])
            .args([milonga().get_program(), worker.as_ref()])
            .stdin(std::process::Stdio::null())
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let mut said = BufReader::new(running.stdout.take().unwrap()).lines();
        assert_eq!(said.nth(1).unwrap().unwrap(), "started");

        kill_process(Pid::from_child(&running), signal).unwrap();

        assert!(said.next().is_none(), "{signal:?}: {script}");
        running.wait().unwrap();
    }
}

/// RUN-1. Regression: a job that a worker started after the signal ran on under the next holder.
#[test]
fn jobs_that_start_while_a_command_stops_end_before_its_lock() {
    use rustix::process::{Pid, Signal, kill_process};

    let cluster = Cluster::machines();
    let job = "set -m; (sleep 60 && echo survived) & exit";
    let script = format!("trap '{job}' TERM; sh -c 'echo started; exec sleep 99' & wait");
    let mut running = milonga()
        .env("MILONGA_CLUSTER", cluster.file("milonga.toml"))
        .args(["lock", "run", "l", "--", "bash", "-c", &script])
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut said = BufReader::new(running.stdout.take().unwrap()).lines();
    assert_eq!(said.next().unwrap().unwrap(), "started");

    kill_process(Pid::from_child(&running), Signal::TERM).unwrap();

    assert!(said.next().is_none());
    running.wait().unwrap();
}

/// RUN-1. Regression: a `lock run` that was killed right after it had started the command left it
/// running.
#[test]
fn a_guard_that_knows_only_the_mark_kills_the_command() {
    use std::io::Write;
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Command, Stdio};

    let mark = format!("MARK_{}", std::process::id());
    let mut command = Command::new("sleep")
        .arg("60")
        .env(&mark, "")
        .spawn()
        .unwrap();
    let mut guard = milonga()
        .args(["lock", "guard"])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();

    writeln!(guard.stdin.take().unwrap(), "{mark}").unwrap();

    assert_eq!(command.wait().unwrap().signal(), Some(9));
    guard.wait().unwrap();
}
