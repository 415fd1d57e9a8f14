//! Writes of `milonga kv` with idempotency keys, against a real cluster.

use crate::support::{Cluster, SMALL};

/// A write with an idempotency key takes place once. Repeats return the first outcome, also that of
/// a compare-and-set.
#[test]
fn writes_with_an_idempotency_key_are_done_once() {
    let cluster = Cluster::machines();
    let put = |value: &str| {
        let again = ["--idempotency-key", "a", "-o", "json"];
        cluster
            .run(&[&["kv", "put", "k", value][..], &again].concat())
            .done()
            .json()
    };
    let first = put("v");
    let second = put("v");
    cluster
        .run(&["kv", "put", "k", "w", "--idempotency-key", "a"])
        .refused(4, &["belongs to another write"]);
    assert_eq!(second["position"], first["position"]);
    assert_eq!(
        (first.get("repeated"), &second["repeated"]),
        (None, &true.into())
    );
    assert_eq!(cluster.run(&["kv", "get", "k"]).done().out, "v\n");

    let cas = |key: &str, expect: &str, new: &str| {
        cluster.run(&[
            "kv",
            "cas",
            "k",
            "--expect",
            expect,
            "--new",
            new,
            "--idempotency-key",
            key,
        ])
    };
    cas("b", "nothing", "x").refused(4, &["not expected"]);
    cas("c", "v", "x").done();
    cas("c", "v", "x").done();
    cas("c", "v", "y").refused(4, &["belongs to another write"]);
    assert_eq!(cluster.run(&["kv", "get", "k"]).done().out, "x\n");
    cas("b", "nothing", "x").refused(4, &["already, under this idempotency key"]);
    let delete = ["kv", "delete", "k", "--idempotency-key", "c"];
    cluster
        .run(&delete)
        .refused(4, &["belongs to another write"]);
    assert_eq!(cluster.run(&["kv", "get", "k"]).done().out, "x\n");

    // Regression: these reported writes that never took place.
    cluster
        .run(&["kv", "put", "other", "v", "--idempotency-key", "a"])
        .refused(4, &["belongs to another write"]);
    let held = cluster.run(&["lock", "acquire", "l", "-o", "json"]);
    let fence = format!("--fence=l@{}", held.done().json()["fence"]);
    let put = ["kv", "put", "k", "v", "--idempotency-key", "b"];
    for asked in [&put[..], &[&put[..], &[&fence]].concat()] {
        cluster.run(asked).refused(4, &["belongs to another write"]);
    }
}

/// Regression: it printed the second value or record as written.
#[test]
fn another_transaction_cannot_use_the_same_idempotency_key() {
    let cluster = Cluster::separate(&SMALL);
    cluster.run(&["topic", "create", "sales"]).done();
    let first = r#"{"if": [{"key": "k", "absent": true}], "then": [
        {"put": {"key": "k", "value": "v"}}, {"delete": {"key": "old"}},
        {"send": {"topic": "sales", "key": "ann", "value": "shoes"}}]}"#;
    let changed = |from: &str, to: &str| {
        let text = first.replace(from, to);
        cluster.feed(
            &["kv", "txn", "-f-", "--idempotency-key=a"],
            text.as_bytes(),
        )
    };
    changed("", "").done();

    let encoded = r#""dg==", "encoding": "base64", "map": "default""#;
    for (from, to) in [("\n", ""), (r#""v""#, encoded)] {
        assert!(changed(from, to).done().out.contains("done before"));
    }
    for (from, to) in [
        (r#""v""#, r#""w""#),
        ("shoes", "boots"),
        ("absent", "exists"),
        (r#"{"delete": {"key": "old"}},"#, ""),
    ] {
        changed(from, to).refused(4, &["belongs to another write"]);
    }
}

/// Regression: each write under such a key reported success.
#[test]
fn a_key_tells_writes_apart_after_their_records_are_trimmed() {
    let cluster = Cluster::separate(&SMALL);
    let held = cluster.run(&["lock", "acquire", "l", "--lease=1h", "-o", "json"]);
    let fence = format!("--fence=l@{}", held.done().json()["fence"]);
    let put = |value| cluster.run(&["kv", "put", "k", value, "--idempotency-key=a"]);
    let fenced = |value| cluster.run(&["kv", "put", "f", value, "--idempotency-key=b", &fence]);
    let transact = |key: &str, value: &str| {
        let put = format!(r#"[{{"put": {{"key": "t", "value": "{value}"}}}}]"#);
        let text = format!(r#"{{"if": [{{"key": "t", "absent": true}}], "then": {put}}}"#);
        let arguments = ["kv", "txn", "-f-", "--idempotency-key", key];
        cluster.feed(&arguments, text.as_bytes())
    };
    let all = |value| {
        [
            put(value),
            fenced(value),
            transact("c", value),
            transact("d", value),
        ]
    };
    let first = all("v").map(|ran| ran.done().out);

    let end = cluster.run(&["log", "end"]).done().out;
    cluster
        .run(&["log", "trim", end.trim(), "--snapshots"])
        .done();

    for ran in all("w").into_iter().chain([transact("a", "v")]) {
        ran.refused(4, &["belongs to another write"]);
    }
    assert!(first[2].starts_with("then") && first[3].starts_with("else"));
    for (first, again) in first.iter().zip(all("v")) {
        assert_eq!(
            again.done().out,
            first.replacen('\n', " (done before)\n", 1)
        );
    }
}
