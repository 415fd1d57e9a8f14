//! Files with secrets are private, and a file that cannot be used prevents the start.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;

use crate::support::fleet::Fleet;
use crate::support::{Ran, milonga};

const BACKUP_KEY: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\n";

fn write_file(fleet: &Fleet, text: &str, mode: u32) -> String {
    let path = fleet.path("file");
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
    path
}

#[test]
fn a_token_makes_its_file_private_and_a_password_needs_a_private_one() {
    let fleet = Fleet::of(1);
    let command = |arguments: &[&str]| {
        let mut command = milonga();
        command.args(["--cluster", &fleet.path("1/milonga.toml")]);
        command.args(arguments);
        command
    };
    let add_user = |mode| -> Ran {
        let password = File::open(write_file(&fleet, "secret\n", mode)).unwrap();
        let mut add = command(&["user", "add", "ann", "--password-stdin"]);
        add.stdin(password).output().unwrap().into()
    };

    let path = write_file(&fleet, "", 0o644);
    let mut token = command(&["node", "token"]);
    let printed = token.stdout(File::create(&path).unwrap()).status().unwrap();

    let written = fs::metadata(&path).unwrap();
    assert!(printed.success() && written.len() > 0);
    assert_eq!(written.permissions().mode() & 0o777, 0o600);
    add_user(0o644).refused(1, &["chmod 600"]);
    add_user(0o600).done();
}

#[test]
fn the_file_of_a_start_must_be_private_only_if_it_has_a_secret() {
    let fleet = Fleet::new();
    let start = |text, mode| fleet.try_start(1, &["--config", &write_file(&fleet, text, mode)]);
    let console = fleet.port(1, 9750);
    let login = format!("[console]\nlisten = '{console}'\nschema-registry = 'http://a:b@[::1]:1'");

    start("join = 'token'", 0o644).refused(2, &["chmod 600"]);
    start(&login, 0o644).refused(2, &["chmod 600"]);
    start("join = 'token'", 0o600).refused(2, &["not a whole token"]);
    start("name = 'A B'", 0o644).refused(2, &["A B"]);
}

/// Regression: the machine served, and its archiver failed once there was an archive.
#[test]
fn a_key_for_backups_that_is_exposed_or_invalid_prevents_the_start() {
    let fleet = Fleet::new();
    // The port of a documentation address ends every start that gets so far.
    let start = |text, mode| -> Ran {
        let mut start = milonga();
        start.args([
            "start",
            "--dir",
            &fleet.path("1"),
            "--listen=192.0.2.1:7000",
        ]);
        start.env("MILONGA_BACKUP_KEY_FILE", write_file(&fleet, text, mode));
        start.output().unwrap().into()
    };

    start(BACKUP_KEY, 0o644).refused(1, &["MILONGA_BACKUP_KEY_FILE", "chmod 600"]);
    start("no key", 0o600).refused(1, &["MILONGA_BACKUP_KEY_FILE"]);
    start(BACKUP_KEY, 0o600).refused(1, &["cannot listen"]);
    if rustix::process::getuid().is_root() {
        // As Kubernetes mounts a secret, and as systemd passes a credential.
        start(BACKUP_KEY, 0o440).refused(1, &["cannot listen"]);
    }
}

/// Regression: a warning, and then no client could log in.
#[test]
fn a_file_without_keys_for_bearer_tokens_prevents_the_start() {
    let fleet = Fleet::new();
    let kafka = format!("--kafka={}", fleet.port(1, 9092));

    for (text, reason) in [("PEM", "no JWKS"), (r#"{"keys": [{}]}"#, "no public key")] {
        let keys = format!(
            "--kafka-option=oauth-jwks={}",
            write_file(&fleet, text, 0o644)
        );
        let claims = [
            "--kafka-option=oauth-issuer=i",
            "--kafka-option=oauth-audience=a",
        ];

        let started = fleet.try_start(1, &[&[&*kafka, &keys], &claims[..]].concat());

        started.refused(2, &[reason]);
    }
}
