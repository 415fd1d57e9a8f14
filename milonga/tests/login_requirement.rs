//! The requirement to log in belongs to the cluster, not to the process that asked for it.

use rustix::process::Signal;
use serde_json::json;

use crate::etcd::{Frontend, ask};
use crate::releases::unpack_machine;
use crate::support::fleet::Fleet;
use crate::support::golden;
use crate::support::load::Wait;

const ETCD: u16 = 2379;
const KAFKA: u16 = 9092;

/// Starts a machine with both front ends.
fn start(fleet: &mut Fleet, number: usize, more: &[&str]) {
    let [etcd, kafka] = [ETCD, KAFKA].map(|port| fleet.port(number, port));
    fleet.start(
        number,
        &[&["--etcd", &etcd, "--kafka", &kafka], more].concat(),
    );
}

fn restart(fleet: &mut Fleet, number: usize, more: &[&str]) {
    fleet.stop(number, Signal::TERM);
    start(fleet, number, more);
}

/// True if an anonymous client can read at this address.
fn is_open(etcd: &str) -> bool {
    let answer = ask(etcd, "/v3/kv/range", &json!({"key": "YQ=="}));
    let is_served = answer["header"].is_object();
    assert!(
        is_served || answer["message"] == "etcdserver: user name is empty",
        "{answer}"
    );
    is_served
}

/// AUTH-43. The flag is given to Kafka's port alone, and the cluster has no user yet.
#[tokio::test]
async fn logins_are_required_at_every_port_until_an_admin_ends_that() {
    let mut fleet = Fleet::new();
    start(
        &mut fleet,
        1,
        &["--new-cluster", "--kafka-option", "require-login"],
    );
    let own = fleet.port(1, ETCD);
    assert!(!is_open(&own));

    restart(&mut fleet, 1, &[]);
    assert!(!is_open(&own));
    let beside = Frontend::start_command("etcd", &fleet.path("1/milonga.toml"), &[]);
    assert!(!is_open(&beside.address));

    let backup = fleet.path("backup");
    fleet.run(1, &["cluster", "backup", &backup]).done();
    start(&mut fleet, 2, &["--restore", &backup]);
    assert!(!is_open(&fleet.port(2, ETCD)));

    fleet.run(1, &["user", "allow-anonymous"]).done();
    Wait::until("the port is open", || is_open(&own)).await;
    restart(&mut fleet, 1, &[]);
    assert!(is_open(&own));
}

/// AUTH-43. Release 0.4.0 has stored nothing but the listeners of its last start.
#[tokio::test]
async fn a_cluster_that_required_logins_by_a_flag_does_so_after_its_upgrade() {
    let mut fleet = Fleet::new();
    unpack_machine(&fleet, &golden::folder().join("0.4.0"));
    let file = fleet.dir(1).join("listeners.json");
    let last = std::fs::read_to_string(&file).unwrap();
    let last = last.replace(r#""require_login": false"#, r#""require_login": true"#);
    std::fs::write(&file, last).unwrap();
    let own = fleet.port(1, ETCD);

    start(&mut fleet, 1, &[]);
    assert!(!is_open(&own));
    restart(&mut fleet, 1, &[]);
    assert!(!is_open(&own));

    let upgrade = || fleet.run(1, &["cluster", "upgrade"]).code == 0;
    Wait::until("the release's front ends are forgotten", upgrade).await;
    restart(&mut fleet, 1, &[]);
    assert!(!is_open(&own));
}
