//! The files of `deploy/`, against what the program does.

use crate::support::run;

/// Regression: systemd gave up after five starts, a second before the address came.
#[test]
fn systemd_keeps_starting_a_machine_whose_address_is_missing() {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../deploy/systemd/milonga.service"
    );
    let unit = std::fs::read_to_string(path).unwrap();
    let setting = |name: &str| {
        let mut lines = unit.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
    };
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().to_str().unwrap();

    let started = run(&["start", "--dir", dir, "--listen=192.0.2.1:7000"]);

    assert!(started.err.contains("cannot listen"), "{started:?}");
    let mut final_codes = setting("RestartPreventExitStatus").unwrap().split(' ');
    assert!(final_codes.all(|code| code != started.code.to_string()));
    assert_eq!(setting("Restart"), Some("on-failure"));
    assert_eq!(setting("StartLimitIntervalSec"), Some("0"));
}
