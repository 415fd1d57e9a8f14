//! The holder of one certificate, at the native ports and at the TLS ports of etcd.

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::support::fleet::Fleet;
use crate::support::tls::{self, TlsStream};
use crate::support::{Ran, run};

pub(super) const ETCD_PORT: u16 = 2379;

/// Copies of a certificate, its key and `ca.pem`, which later changes of a machine leave alone.
pub(super) struct Holder {
    home: TempDir,
}

impl Holder {
    /// Copies the files of `name` from the folder `certs`. Its cluster file names `servers`.
    pub(super) fn of(certs: &Path, name: &str, servers: &[String]) -> Self {
        let home = tempfile::tempdir().unwrap();
        for (from, to) in [(name, "own.pem"), (name, "own.key"), ("ca", "ca.pem")] {
            let to = home.path().join(to);
            let end = to.extension().unwrap().to_str().unwrap();
            fs::copy(certs.join(format!("{from}.{end}")), to).unwrap();
        }

        let files = "ca = \"ca.pem\"\ncert = \"own.pem\"\nkey = \"own.key\"\n";
        let text = format!("layout = {servers:?}\n{files}");
        fs::write(home.path().join("milonga.toml"), text).unwrap();
        Self { home }
    }

    /// Adds the authorities in `file` to its own.
    pub(super) fn trust_also(&self, file: &Path) {
        let own = self.home.path().join("ca.pem");
        let both = [fs::read(&own).unwrap(), fs::read(file).unwrap()];
        fs::write(own, both.concat()).unwrap();
    }

    /// Issues a certificate in `certs`, and moves its files away.
    pub(super) fn issue(certs: &Path, role: &str, name: &str, servers: &[String]) -> Self {
        let dir = certs.to_str().unwrap();
        run(&[
            "certs", "issue", "--dir", dir, "--role", role, "--name", name, "--force",
        ])
        .done();

        let holder = Self::of(certs, name, servers);
        for end in ["pem", "key"] {
            fs::remove_file(certs.join(format!("{name}.{end}"))).unwrap();
        }
        holder
    }

    pub(super) fn cluster_file(&self) -> PathBuf {
        self.home.path().join("milonga.toml")
    }

    pub(super) fn certificate(&self) -> String {
        let path = self.home.path().join("own.pem");
        path.to_str().unwrap().to_owned()
    }

    pub(super) fn run(&self, args: &[&str]) -> Ran {
        let file = self.cluster_file();
        run(&[&["--cluster", file.to_str().unwrap()], args].concat())
    }

    /// A connection to etcd's port of a machine. It trusts only the first authority in `ca.pem`.
    pub(super) fn connect(&self, fleet: &Fleet, machine: usize) -> TlsStream {
        let address = fleet.port(machine, ETCD_PORT);
        tls::connect(self.home.path(), Some("own"), "localhost", &address)
    }

    /// Checks that the cluster takes an append, and that `machines` serve etcd.
    #[track_caller]
    pub(super) fn has_access(&self, fleet: &Fleet, machines: &[usize]) {
        self.run(&["log", "append", "x", "--deadline", "60s"])
            .done();
        for machine in machines {
            request(&mut self.connect(fleet, *machine)).unwrap();
        }
    }

    /// Checks that all servers in the cluster file refuse it, and that etcd's ports of `machines`
    /// do, with the TLS alert that goes with `refusal`.
    #[track_caller]
    pub(super) fn is_refused(&self, fleet: &Fleet, machines: &[usize], refusal: Refusal) {
        self.run(&["log", "end"]).refused(1, &[refusal.text]);
        for machine in machines {
            let error = request(&mut self.connect(fleet, *machine)).unwrap_err();
            assert!(error.to_string().contains(refusal.alert), "{error}");
        }
    }
}

/// A refusal, as the native client and a TLS library report it.
#[derive(Clone, Copy)]
pub(super) struct Refusal {
    pub(super) text: &'static str,
    alert: &'static str,
}

pub(super) const REVOKED: Refusal = Refusal {
    text: "certificate was revoked",
    alert: "CertificateRevoked",
};

pub(super) const RETIRED: Refusal = Refusal {
    text: "an authority that the cluster has replaced",
    alert: "AccessDenied",
};

/// Reads a key, and leaves the connection open. A request for the version follows, whose answer
/// marks the end. That alone would not do: the port closes connections that use no rights.
pub(super) fn request(stream: &mut TlsStream) -> io::Result<()> {
    stream.write_all(
        b"POST /v3/kv/range HTTP/1.1\r\nHost: localhost\r\nContent-Length: 14\r\n\r\n{\"key\":\"YQ==\"}\
          GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n",
    )?;

    let (mut reader, mut answers) = (BufReader::new(stream), vec![]);
    while !String::from_utf8_lossy(&answers).contains("etcdcluster") {
        if reader.read_until(b'}', &mut answers)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }

    if answers.starts_with(b"HTTP/1.1 200") {
        Ok(())
    } else {
        Err(io::Error::other(String::from_utf8_lossy(&answers)))
    }
}
