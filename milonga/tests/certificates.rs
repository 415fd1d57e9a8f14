//! Certificates of real processes: rotated while records are appended, and refused if other users
//! can read their keys.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use crate::support::load::{Load, Wait};
use crate::support::{Cluster, SMALL, run};
use rustix::process::Signal;

/// Makes every server reload its certificates.
fn reload(dev: &Cluster) {
    for server in dev.processes() {
        dev.signal(server["name"].as_str().unwrap(), Signal::HUP);
    }
}

/// True if a client with the certificates in `folder` reaches all servers and trusts them.
fn all_answer(dev: &Cluster, folder: &str) -> bool {
    let text = fs::read_to_string(dev.file("milonga.toml")).unwrap();
    let name = format!("{folder}.toml");
    fs::write(
        dev.file(&name),
        text.replace("certs/", &format!("{folder}/")),
    )
    .unwrap();
    let status = dev.run_as(&name, &["cluster", "status", "-o", "json"]);
    status.code == 0 && status.json()["health"] == "ok"
}

fn copy(dev: &Cluster, to: &str) {
    fs::create_dir(dev.file(to)).unwrap();
    for entry in fs::read_dir(dev.file("certs")).unwrap() {
        let path = entry.unwrap().path();
        // Copies the mode, too, which commands check.
        fs::copy(&path, dev.dir().join(to).join(path.file_name().unwrap())).unwrap();
    }
}

/// TLS-4, TLS-5: the authority and every certificate are replaced in three steps, and no append
/// fails. Clients that missed the steps are refused afterwards.
#[tokio::test]
async fn an_authority_is_replaced_while_records_are_appended() {
    let dev = Cluster::separate(&SMALL);
    let load = Load::start(&dev.dir().join("milonga.toml"), 2);
    let rotate = |step: &str, folder: &str| {
        run(&["certs", "rotate", step, "--dir", &dev.file(folder)]).done();
    };
    copy(&dev, "old");
    rotate("begin", "certs");
    reload(&dev);
    // Certificates of the next step must be accepted before that step is taken.
    copy(&dev, "next");
    rotate("reissue", "next");
    Wait::until("both authorities are trusted", || all_answer(&dev, "next")).await;
    assert!(all_answer(&dev, "old"));

    rotate("reissue", "certs");
    reload(&dev);
    // A client that trusts only the new authority reaches all servers.
    copy(&dev, "last");
    rotate("finish", "last");
    Wait::until("new certificates are shown", || all_answer(&dev, "last")).await;

    rotate("finish", "certs");
    reload(&dev);
    Wait::until("the old authority is distrusted", || {
        let append = ["log", "append", "x", "--deadline", "1s"];
        let refused = dev.run_as("old.toml", &append);
        refused.code != 0 && refused.err.contains("authority")
    })
    .await;
    load.goes_on(20).await;
    load.stop().all_acknowledged();
}

/// Regression: the status was fine until the first failover, which never came.
#[tokio::test]
async fn a_caretaker_that_missed_a_rotation_is_reported() {
    let dev = Cluster::separate(&SMALL);
    let is_reported = |text: &str| dev.run(&["cluster", "status"]).out.contains(text);
    let certs = |line: &str| {
        let dir = dev.file("certs");
        run(&line.split(' ').chain(["--dir", &dir]).collect::<Vec<_>>()).done();
        reload(&dev);
    };
    assert!(!is_reported("caretaker"));

    certs("certs rotate begin");
    for file in ["certs/caretaker.pem", "certs/caretaker.key"] {
        fs::remove_file(dev.file(file)).unwrap();
    }
    certs("certs rotate reissue");
    certs("certs rotate finish");
    Wait::until("it is reported", || is_reported("has not read the layout")).await;

    certs("certs issue --role control --name caretaker");
    Wait::until("it works again", || {
        is_reported("health ok") && !is_reported("caretaker")
    })
    .await;
}

/// Servers and commands refuse a key that other users can read.
#[test]
fn a_key_that_others_can_read_is_refused() {
    let dev = Cluster::separate(&SMALL);
    for (key, args) in [
        ("certs/admin.key", &["log", "end"][..]),
        (
            "certs/ca.key",
            &["certs", "issue", "--role", "reader", "--name", "r"],
        ),
    ] {
        fs::set_permissions(dev.file(key), Permissions::from_mode(0o644)).unwrap();
        let certs = dev.file("certs");
        let dir: &[&str] = if args[0] == "certs" {
            &["--dir", &certs]
        } else {
            &[]
        };
        let refused = dev.run(&[args, dir].concat());
        refused.refused(1, &["others can read (mode 644)", "chmod 600"]);
    }
}
