//! Exit codes, health checks and messages of success say what is true.

use crate::support::{Dev, SMALL};

/// Regression: a monitor that relied on the exit code missed the outage.
#[test]
fn the_status_of_an_unavailable_cluster_has_exit_code_3() {
    let dev = Dev::start(&SMALL);
    dev.tell("stop", "sequencer-1", &["--kill"]).done();

    let status = dev.run(&["cluster", "status", "-o", "json"]);

    assert_eq!(status.json()["health"], "unavailable");
    status.refused(3, &["health is unavailable"]);
}
