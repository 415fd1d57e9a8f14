//! Slips on the command line, advice that is followed literally, and commands in pipes.

use crate::support::{Cluster, Ran, SMALL, milonga};

/// Runs a command line in a shell, with the certificate of a cluster file.
fn shell(dev: &Cluster, file: &str, line: &str) -> Ran {
    let mut shell = std::process::Command::new("bash");
    let script = format!(r#"set -o pipefail; milonga() {{ "$0" "$@"; }}; {line}"#);
    shell.args(["-c", &script]).arg(milonga().get_program());
    shell.env("MILONGA_CLUSTER", dev.file(file));
    shell.current_dir(dev.dir()).output().unwrap().into()
}

#[test]
fn slips_are_refused_before_they_do_harm() {
    let cluster = Cluster::machines();
    let run = |line| shell(&cluster, "milonga.toml", line);
    let slips = [
        ("milonga log append x --stream directory", 2, "reserved"),
        ("milonga kv put k v --map milonga/keeper", 2, "reserved"),
        ("milonga lock acquire milonga/keeper", 2, "reserved"),
        ("milonga log retention --size 20", 2, "expected a unit"),
        ("milonga kv delete k --map defualt", 5, "no map `defualt`"),
        (
            "head -c 9M /dev/zero >long; milonga kv import long",
            1,
            "too long",
        ),
    ];

    let mut unexpected = slips.to_vec();
    unexpected.retain(|(line, code, words)| {
        let ran = run(line);
        ran.code != *code || !ran.err.contains(words)
    });

    assert_eq!(unexpected, []);
}

#[test]
fn a_range_is_read_as_its_append_printed_it() {
    let cluster = Cluster::machines();
    let line = "range=$(seq 3 | milonga log append --lines -) && milonga log append 4 >&2
        milonga log read ${range##* } --raw";
    assert_eq!(
        shell(&cluster, "milonga.toml", line).done().out,
        "1\n2\n3\n"
    );
}

/// Regression: the read ahead timed out while a pager held the output.
#[test]
fn a_read_outlasts_a_pipe_that_pauses_beyond_the_deadline() {
    let cluster = Cluster::machines();
    let line = "seq 9000 | milonga log append --lines - >&2
        milonga log read 0.. --deadline 5s | { read; sleep 6; wc -l; }";
    assert_eq!(shell(&cluster, "milonga.toml", line).done().out, "8999\n");
}

/// Regression: `cluster status --wait | head -1` succeeded during an outage.
#[test]
fn a_closed_pipe_hides_no_failure() {
    let dev = Cluster::separate(&SMALL);
    dev.tell("stop", "sequencer-1", &["--kill"]).done();
    let (_, closed) = std::io::pipe().unwrap();
    let mut status = milonga();
    status.env("MILONGA_CLUSTER", dev.file("milonga.toml"));
    status.args(["cluster", "status", "--wait", "--deadline", "1s"]);
    assert_eq!(
        status.stdout(closed).output().unwrap().status.code(),
        Some(3)
    );
}

/// Regression: a script that retries ran the job twice.
#[test]
fn a_job_under_a_lock_succeeds_even_if_the_release_fails() {
    let dev = Cluster::separate(&SMALL);
    let line = r#"milonga --deadline 4s lock run l --lease 1m -- "$0" dev stop sequencer-1 --kill --dir ."#;
    let ran = shell(&dev, "milonga.toml", line).done();
    assert!(ran.err.contains("may stay held"), "{ran:?}");
}

/// Feeds `command` the lines 1 and 2 in `format`. Between them, once `is_started` succeeds, a unit
/// dies that a writer cannot remove. Returns the error, with the unit running again.
fn interrupt(dev: &Cluster, command: &str, format: &str, is_started: &str) -> String {
    let line = format!(
        "{{ printf '{format}\\n' 1; for _ in {{1..500}}; do {is_started} &>/dev/null && break; done
        milonga dev stop unit-2 --kill --dir . >/dev/null; printf '{format}\\n' 2; }} | milonga --deadline 4s {command}"
    );
    let ran = shell(dev, "writer.toml", &line);
    assert_eq!(ran.code, 6, "{ran:?}");
    dev.tell("restart", "unit-2", &[]).done();
    dev.run(&["cluster", "rebuild-sequencer"]).done();
    ran.err
}

fn without_caretaker() -> Cluster {
    Cluster::separate(&[&SMALL[..], &["--no-caretaker"]].concat())
}

/// The last command that an error names.
fn advice_in(error: &str) -> &str {
    error.rsplit('`').nth(1).unwrap()
}

/// Regression: the advised command appended the remaining lines without their stream.
#[test]
fn the_advised_resume_continues_in_the_same_stream() {
    let dev = without_caretaker();
    let read = r#"milonga log read 0.. --raw --stream "ann's orders""#;
    let append = r#"log append --lines - --stream "ann's orders""#;
    let error = interrupt(&dev, append, "%s", &format!("{read} 2>&1 | grep -x 1"));

    let line = format!("seq 3 | {} --lines - >&2 && {read}", advice_in(&error));

    assert_eq!(shell(&dev, "writer.toml", &line).done().out, "1\n2\n3\n");
}

/// Regression: it was told to name the stream that it had named.
#[test]
fn a_writer_of_one_stream_learns_where_to_continue() {
    let cluster = Cluster::machines();
    let line = "milonga certs issue --dir certs --role writer --name shop --stream s >/dev/null
        milonga cluster rebuild-sequencer >/dev/null; sed s/admin[.]/shop./ milonga.toml >shop.toml
        seq 3 | milonga --cluster shop.toml log append --stream s --lines - \
            --resume 01010101010101010101010101010101-7@0:5000+1/0,2";
    shell(&cluster, "milonga.toml", line).refused(1, &["has lines 1 to 2", "without --resume"]);
}

#[test]
fn an_interrupted_push_tells_how_to_count_the_pushed_lines() {
    let dev = without_caretaker();
    let pushed = "milonga queue list q 2>&1 | grep job";
    let error = interrupt(&dev, "queue push q --lines -", "job %s", pushed);

    let counted = shell(&dev, "writer.toml", advice_in(&error)).done().out;

    assert!(error.contains("after 1 element:") && error.contains("without input"));
    assert!(counted.contains("1 of 1"), "{counted}");
    assert_eq!(shell(&dev, "writer.toml", pushed).out.lines().count(), 2);
}
