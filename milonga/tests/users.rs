//! `milonga user`, and the flags for logins, at a real front end.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use milonga_wire::StreamId;
use serde_json::{Value, json};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::etcd::Frontend;
use crate::support::fleet::Fleet;
use crate::support::load::Wait;
use crate::support::{Cluster, Ran};

fn command(dev: &Cluster, line: &str) -> Ran {
    dev.run(&line.split(' ').collect::<Vec<_>>())
}

fn set_password(dev: &Cluster, verb: &str, input: &str) -> Ran {
    dev.feed(
        &["user", verb, "annabel", "--password-stdin"],
        input.as_bytes(),
    )
}

/// The status of an answer; 0 if there is none.
fn status_in(answer: impl std::io::Read) -> u16 {
    let mut line = String::new();
    let _ = BufReader::new(answer).read_line(&mut line);
    line.split(' ').nth(1).map_or(0, |it| it.parse().unwrap())
}

/// AUTH-4, AUTH-32.
#[test]
fn users_are_managed_by_commands_that_print_no_secret() {
    let cluster = Cluster::machines();
    set_password(&cluster, "add", "\n").refused(2, &["password"]);
    set_password(&cluster, "add", "right\n").done();
    for (line, code) in [
        ("add annabel --no-password", 4),
        ("grant other read --key a", 5),
        ("grant annabel read", 2),
        ("grant annabel read --key a*b", 2),
        ("grant annabel write --topic a* --key a --key b", 0),
        ("revoke annabel write --key a --key misspelt", 5),
        ("revoke annabel write --key a --key b", 0),
        ("role add team", 0),
        ("role grant team admin", 2),
        ("role assign team annabel", 0),
        ("require-login", 4),
        ("grant annabel admin", 0),
        ("require-login", 0),
        ("remove annabel", 4),
        ("allow-anonymous", 0),
        ("revoke annabel admin", 0),
    ] {
        let ran = command(&cluster, &format!("user {line}"));
        assert_eq!(ran.code, code, "{line}: {ran:?}");
    }

    let operations = ["Read", "Write", "Create", "DescribeConfigs"];
    let grant =
        json!({"effect": "Allow", "kind": "Topic", "pattern": "a*", "operations": operations});
    assert_eq!(
        command(&cluster, "user list -o json").json(),
        json!({"name": "annabel", "has_password": true, "roles": ["team"], "grants": [grant]})
    );
    assert!(
        !command(&cluster, "log read 0.. --raw")
            .done()
            .out
            .contains("annabel")
    );
    let records = command(&cluster, "log read 0.. --stream users-and-grants -o json").lines();
    assert!(!records.is_empty() && records.iter().all(|it| it["data"].is_null()));
    assert_ne!(
        command(&cluster, "log append x --stream users-and-grants").code,
        0
    );
}

#[tokio::test]
async fn a_port_requires_logins_and_audits_those_that_fail() {
    let cluster = Cluster::machines();
    let audit = cluster.file("audit");
    let front = Frontend::start_command(
        "http",
        &cluster.file("milonga.toml"),
        &["--require-login", "--audit", &audit],
    );
    let append = |password: &str| {
        let proof = BASE64_STANDARD.encode(format!("annabel:{password}"));
        status_in(front.send(
            &format!("POST /v1/log?stream=a HTTP/1.0\r\nAuthorization: Basic {proof}"),
            "x",
        ))
    };
    set_password(&cluster, "add", "former").done();
    set_password(&cluster, "password", "right\r\n").done();

    assert_eq!(status_in(front.send("GET /v1/log HTTP/1.0", "")), 401);
    assert_eq!([append("former"), append("right")], [401, 403]);
    command(&cluster, "user grant annabel write --stream a").done();
    assert_eq!(append("right"), 200);

    let read = || std::fs::read_to_string(&audit).unwrap();
    Wait::until("the audit log", || audited(&audit).len() == 2).await;
    assert_eq!(
        audited(&audit),
        ["annabel log in", "annabel write stream a"]
    );
    assert!(!read().contains("former"));
}

/// The client, action and resource of each whole line that is not about a change of the layout.
fn audited(path: &str) -> Vec<String> {
    let text = std::fs::read_to_string(path).unwrap();
    let lines = text
        .lines()
        .filter_map(|it| serde_json::from_str::<Value>(it).ok());
    let words = |line: Value| {
        let words = ["name", "does", "resource"].map(|key| line[key].as_str());
        words.into_iter().flatten().collect::<Vec<_>>().join(" ")
    };
    lines.filter(|it| it["term"].is_null()).map(words).collect()
}

/// AUTH-38. These clients pass no front end.
#[tokio::test]
async fn a_machine_audits_the_changes_of_a_command_and_the_denials_of_a_native_client() {
    let mut fleet = Fleet::new();
    let audit = fleet.path("audit");
    fleet.start(1, &["--new-cluster", "--audit", &audit]);
    let run = |line: &str| fleet.run(1, &line.split(' ').collect::<Vec<_>>());
    let certs = fleet.path("1/certs");
    let file = std::fs::read_to_string(fleet.path("1/milonga.toml")).unwrap();
    let append_as = |name: &str, role: &str| {
        run(&format!(
            "certs issue --dir {certs} --name {name} --role {role}"
        ))
        .done();
        let own = fleet.path(&format!("1/{name}.toml"));
        std::fs::write(&own, file.replace("admin.", &format!("{name}."))).unwrap();
        crate::support::run(&["--cluster", &own, "log", "append", "x", "--stream", "b"])
    };

    run("user add annabel --no-password").done();
    run("user grant annabel write --stream a").done();
    assert_ne!(append_as("annabel", "user").code, 0);
    assert_ne!(append_as("shop", "writer --stream a").code, 0);

    let stream = StreamId::of_name("b");
    let grants = "Allow Read Stream a, Allow Write Stream a";
    let expected = [
        "admin append: add user annabel".to_owned(),
        format!(r#"admin append: for User("annabel") revoke [] and grant [{grants}]"#),
        format!("annabel write stream {stream}"),
        format!("shop write stream {stream}"),
    ];
    Wait::until("the last line", || audited(&audit).contains(&expected[3])).await;
    assert_eq!(audited(&audit), expected);
}

/// AUTH-30, AUTH-31. `tests/clients/company_certificates.sh` has other kinds of keys and names.
#[test]
fn a_certificate_of_an_authority_for_users_has_no_role() {
    let cluster = Cluster::machines();
    command(
        &cluster,
        &format!(
            "certs issue --dir {} --role admin --name web --host localhost",
            cluster.file("certs")
        ),
    )
    .done();
    let [ca, cert, key] =
        ["ca.pem", "web.pem", "web.key"].map(|it| cluster.file(&format!("certs/{it}")));
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(&ca).unwrap())
        .unwrap();
    let client = ClientConfig::builder_with_provider(milonga_host::tls::ring_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let clients = [
        client.clone().with_no_client_auth(),
        client
            .with_client_auth_cert(
                vec![CertificateDer::from_pem_file(&cert).unwrap()],
                PrivateKeyDer::from_pem_file(&key).unwrap(),
            )
            .unwrap(),
    ];

    for (flags, expected) in [
        (&[][..], [0, 200]),
        (&["--client-ca", &ca], [0, 401]),
        (&["--require-login"], [401, 200]),
        // AUTH-43: clients without a certificate may still come to log in.
        (&[], [401, 200]),
    ] {
        let flags = [&["--tls-cert", &cert, "--tls-key", &key], flags].concat();
        let front = Frontend::start_command("http", &cluster.file("milonga.toml"), &flags);
        let statuses = clients.clone().map(|config| {
            let tls = ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap());
            let tcp = TcpStream::connect(&front.address).unwrap();
            tcp.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
            let mut stream = StreamOwned::new(tls.unwrap(), tcp);
            let _ = stream.write_all(b"GET /v1/log HTTP/1.0\r\n\r\n");
            status_in(stream)
        });
        assert_eq!(statuses, expected, "{flags:?}");
    }
}

/// LIMIT-1. Both users connect from one address, whose share the first must not keep.
#[tokio::test]
async fn a_user_has_limits_that_commands_set_and_show() {
    let cluster = Cluster::machines();
    let front =
        Frontend::start_command("http", &cluster.file("milonga.toml"), &["--require-login"]);
    set_password(&cluster, "add", "right").done();
    let added = cluster.feed(&["user", "add", "bob", "--password-stdin"], b"right");
    added.done();
    for (line, code) in [
        ("grant annabel write --stream a", 0),
        ("limit annabel bytes=1", 2),
        ("limit annabel connections=1KiB", 2),
        ("limit other connections=1", 5),
        ("limit * connections=2 stored-bytes=1MiB", 0),
        ("usage other", 5),
    ] {
        let ran = command(&cluster, &format!("user {line}"));
        assert_eq!(ran.code, code, "{line}: {ran:?}");
    }

    let mut open = vec![];
    let statuses = ["annabel", "annabel", "annabel", "bob"].map(|user| {
        let proof = BASE64_STANDARD.encode(format!("{user}:right"));
        let head = "GET /v1/usage HTTP/1.1\r\nHost: localhost";
        open.push(front.send(&format!("{head}\r\nAuthorization: Basic {proof}"), ""));
        status_in(open.last().unwrap())
    });
    assert_eq!(statuses, [200, 200, 429, 200]);

    command(&cluster, "log append --stream a hello").done();
    let usage = command(&cluster, "user usage annabel -o json").lines();
    let stored = json!({"limit": "stored-bytes", "used": 69, "allowed": 1 << 20, "rule": "amount"});
    assert_eq!(usage[0], stored);
}
