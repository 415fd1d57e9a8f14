//! The machine under attack, and the attackers' connections to it.
//!
//! The victim has the topic `t`, the key `foo` with the lease 7, and the stream, group and
//! transactional id `wages`.

use std::io::{Read, Write};
use std::path::PathBuf;

use milonga_certs::Validity;
use milonga_client::Log;
use milonga_host::Clock;
use milonga_wire::Position;
use rustix::process::Signal;
use tokio::runtime::Runtime;

use crate::kafka::Connection;
use crate::support::fleet::Fleet;
use crate::support::tls::{self, TlsStream};
use crate::support::{load, run};

/// This port serves the log over HTTP, too.
pub(super) const ETCD: u16 = 7001;
pub(super) const KAFKA: u16 = 7002;
pub(super) const CONSOLE: u16 = 7003;
/// The attacker without a certificate.
pub(super) const STRANGER: &str = "stranger";
/// The name of the victim's user, and its record in `wages`.
pub(super) const VICTIM: &str = "treasurer";
pub(super) const RECORD: &str = "a high wage";

const USERS: [&str; 8] = [
    "user add treasurer --no-password",
    "user grant treasurer write --topic t --key foo",
    "user add boss --no-password",
    "user grant boss admin",
    "user add annabel --no-password",
    "user grant annabel write --topic own --key own --stream own --group own",
    "user add native --no-password",
    "user grant native write --topic own --key own --stream own --group own",
];

/// The folder of the authority, the name, and the role with its limits.
const CERTIFICATES: [(&str, &str, &str); 10] = [
    ("company", "annabel", "admin"),
    ("company", "boss", "admin"),
    ("1/certs", "native", "user"),
    (
        "1/certs",
        "shop@eu",
        "writer --stream own --stream kafka/own",
    ),
    ("1/certs", "reader", "reader"),
    ("1/certs", "writer", "writer"),
    ("1/certs", "trusted", "trusted"),
    ("1/certs", "control", "control"),
    ("1/certs", "logunit", "logunit"),
    ("1/certs", "layout", "layout"),
];

pub(super) struct Target {
    pub(super) fleet: Fleet,
    /// A client with the admin's certificate.
    pub(super) admin: Log,
    /// The position of [`RECORD`].
    pub(super) record: Position,
    pub(super) runtime: Runtime,
}

pub(super) struct Attacker<'a> {
    pub(super) target: &'a Target,
    pub(super) name: &'a str,
}

impl Target {
    pub(super) fn start() -> Self {
        let mut fleet = Fleet::of(1);
        let runtime = Runtime::new().unwrap();
        let admin = runtime.block_on(async { load::connect(&fleet.dir(1).join("milonga.toml")) });
        issue_certificates(&fleet, &admin);
        for line in USERS {
            fleet.run(1, &words(line)).done();
        }
        let appended = fleet.run(
            1,
            &["log", "append", RECORD, "--stream", "wages", "-o", "json"],
        );
        let record = Position(appended.done().json()["first"].as_u64().unwrap());

        let mut flags = format!(
            "--require-login --client-ca {}",
            fleet.path("company/ca.pem")
        );
        for (name, port) in [("etcd", ETCD), ("kafka", KAFKA), ("console", CONSOLE)] {
            flags = format!(
                "{flags} --{name} {} --{name}-option tls",
                fleet.port(1, port)
            );
        }
        fleet.stop(1, Signal::TERM);
        fleet.start(1, &words(&flags));
        fleet.check(1);

        let target = Self {
            fleet,
            admin,
            record,
            runtime,
        };
        let root = target.attacker("boss");
        root.kafka().create_topic();
        root.kafka().produce_at(0);
        root.http(ETCD, "POST /v3/lease/grant", r#"{"ID": 7, "TTL": 86400}"#);
        let (status, body) = root.http(ETCD, "POST /v3/kv/put", r#"{"key": "Zm9v", "lease": 7}"#);
        assert_eq!(status, 200, "{body}");
        target
    }

    pub(super) fn attacker<'a>(&'a self, name: &'a str) -> Attacker<'a> {
        Attacker { target: self, name }
    }
}

impl Attacker<'_> {
    pub(super) fn cluster_file(&self) -> PathBuf {
        self.target.fleet.dir(1).join(format!("{}.toml", self.name))
    }

    /// Sends a request such as `GET /v1/log`. Returns the status and the body of the answer.
    pub(super) fn http(&self, port: u16, line: &str, body: &str) -> (u16, String) {
        let mut stream = self.connect(port);
        let length = body.len();
        write!(
            stream,
            "{line} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}"
        )
        .unwrap();
        let mut answer = vec![];
        // The server may close without a farewell.
        let _ = stream.read_to_end(&mut answer);
        let answer = String::from_utf8(answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (words(head)[1].parse().unwrap(), body.to_owned())
    }

    pub(super) fn kafka(&self) -> Connection<TlsStream> {
        let stream = self.connect(KAFKA);
        Connection { stream }
    }

    pub(super) fn connect(&self, port: u16) -> TlsStream {
        let fleet = &self.target.fleet;
        let address = fleet.port(1, port);
        let (host, _) = address.split_once(':').unwrap();
        let who = Some(self.name).filter(|it| *it != STRANGER);
        tls::connect(&fleet.dir(1).join("certs"), who, host, &address)
    }
}

pub(super) fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Gives each attacker a certificate and a cluster file. The authority for users is hostile: its
/// certificates claim a role in the cluster.
fn issue_certificates(fleet: &Fleet, admin: &Log) {
    let valid = Validity {
        from_ms: Clock::real().wall_ms(),
        days: 3_650,
    };
    let company = milonga_certs::new_authority(admin.caller().cluster, valid).unwrap();
    milonga_certs::store_authority(fleet.path("company").as_ref(), &company).unwrap();
    let read = |name: &str| std::fs::read_to_string(fleet.path(name)).unwrap();
    // The attackers' own programs trust both authorities.
    let both = read("1/certs/ca.pem") + &read("company/ca.pem");
    std::fs::write(fleet.path("1/certs/both.pem"), both).unwrap();

    for (authority, name, role) in CERTIFICATES {
        let dir = fleet.path(authority);
        run(&words(&format!(
            "certs issue --dir {dir} --name {name} --role {role}"
        )))
        .done();
        for file in [format!("{name}.pem"), format!("{name}.key")] {
            std::fs::rename(
                format!("{dir}/{file}"),
                fleet.dir(1).join("certs").join(file),
            )
            .unwrap();
        }
        let file = read("1/milonga.toml")
            .replace("admin.", &format!("{name}."))
            .replace("ca.pem", "both.pem");
        std::fs::write(fleet.path(&format!("1/{name}.toml")), file).unwrap();
    }
}
