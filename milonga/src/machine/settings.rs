//! The flags of `milonga start`. The usual ones are environment variables, too.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use milonga_client::Options;
use milonga_host::CredentialFiles;
use milonga_layout::LayoutSettings;
use milonga_logunit::UnitSettings;
use milonga_sequencer::SequencerSettings;
use milonga_wire::{Address, ServerName, WriteMode};

use super::certificates::files_of;
use crate::dev::write_mode::write_mode;
use crate::failure::{Failure, Outcome};
use crate::serve::front_ends::plan::{AskedFrontend, passing_flags};
use crate::serve::front_ends::restore::BackupToRestore;
use crate::serve::front_ends::table::FRONT_ENDS;
use crate::serve::local_path::local_path;
use crate::serve::schema_registry::PassedRegistryFlag;
use crate::serve::settings::parse_admin;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Example:
  milonga start --dir data --listen 10.0.0.1:7000 --etcd 10.0.0.1:2379 --kafka 10.0.0.1:9092
  milonga --cluster data/milonga.toml node token                    # on any machine of the cluster
  milonga start --dir data --listen 10.0.0.2:7000 --join TOKEN      # on the next one
  milonga start --config /etc/milonga/machine.toml
  milonga start --temporary                                         # Kafka and etcd for your tests")]
pub(crate) struct MachineSettings {
    /// Configuration file in TOML. Its keys are named like the flags below, which override them, as
    /// do their variables. Each front end has a table.
    #[arg(long, env = "MILONGA_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Runs a cluster of one machine for tests, and deletes its data at the end. It serves etcd,
    /// Kafka and the console at their usual ports of 127.0.0.1, unless you name front ends; port 0
    /// takes a free one. It prints their addresses, and then `ready`.
    #[arg(long, conflicts_with_all = ["dir", "listen", "advertise", "join", "certs", "cert", "peers"])]
    pub(crate) temporary: bool,
    /// Directory for all data of this machine. An empty one begins a new cluster, unless `--join`
    /// or `--certs` is given. A service, or a start from a file or from variables, begins one only
    /// after `milonga node init --dir DIR`.
    #[arg(long, env = "MILONGA_DIR", value_name = "DIR", value_parser = local_path())]
    #[arg(required = false, required_unless_present = "temporary")]
    #[arg(default_value_if("temporary", "true", "chosen-at-the-start"))]
    pub(super) dir: PathBuf,
    /// Address for other machines and native clients (UDP).
    #[arg(long, env = "MILONGA_LISTEN", value_name = "HOST:PORT")]
    #[arg(required = false, required_unless_present = "temporary")]
    #[arg(default_value_if("temporary", "true", "127.0.0.1:0"))]
    pub(super) listen: Address,
    /// Address at which they reach this machine, as `HOST` or `HOST:PORT` [default: `--listen`].
    #[arg(long, env = "MILONGA_ADVERTISE", value_name = "ADDR")]
    advertise: Option<String>,
    /// Joins a cluster, with a token from `milonga node token`. Later starts do not need it.
    #[arg(
        long,
        env = "MILONGA_JOIN",
        hide_env_values = true,
        value_name = "TOKEN"
    )]
    pub(super) join: Option<String>,
    /// Name of this machine, at its first start [default: `node-N`].
    #[arg(long, env = "MILONGA_NAME", value_name = "NAME")]
    pub(super) name: Option<String>,
    /// Zone of this machine, at its first start: `ZONE` or `REGION.ZONE`. The copies of a record
    /// lie in as many zones as possible.
    #[arg(long, env = "MILONGA_ZONE", value_name = "ZONE")]
    pub(super) zone: Option<String>,
    /// Order in which clients of a new cluster write to the units of a chain [default: parallel].
    #[arg(long, value_name = "MODE", value_parser = write_mode())]
    pub(super) writes: Option<WriteMode>,
    /// Begins a new cluster even if members of another one still call this address, or if the
    /// settings come from a file or from variables. It is no key of that file.
    #[arg(long, conflicts_with = "join")]
    pub(super) new_cluster: bool,
    /// Address of `/metrics`, `/livez` and `/readyz` (TCP): `ip:port`, or a port on the loopback
    /// address.
    #[arg(long, env = "MILONGA_ADMIN", value_name = "ADDR", value_parser = parse_admin)]
    pub(super) admin: Option<SocketAddr>,
    /// Audit log file: one JSON object per request that needs a control or admin certificate,
    /// per failed login, per denial, and per change of users.
    #[arg(long, value_name = "FILE", value_parser = local_path())]
    pub(super) audit: Option<PathBuf>,
    /// Most connections from the clients of one name, to all servers of this machine.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    client_connections: Option<u32>,
    /// Milliseconds for which a log unit that keeps failing must answer before this machine's
    /// caretaker takes it back.
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(1..=86_400_000))]
    #[arg(default_value_t = Options::default().return_after.as_millis() as u64)]
    pub(super) return_after_ms: u64,
    #[command(flatten)]
    pub(super) backup: BackupToRestore,
    #[command(flatten)]
    pub(super) front_ends: FrontendSettings,
    #[command(flatten)]
    outside: OutsideCertificates,
    /// Addresses of the machines of the cluster, separated by commas. Needed with certificates from
    /// outside, and after several addresses have changed.
    #[arg(
        long,
        env = "MILONGA_PEERS",
        value_name = "ADDRS",
        value_delimiter = ','
    )]
    #[arg(help_heading = "Certificates from outside")]
    pub(super) peers: Vec<Address>,
    #[command(flatten)]
    pub(super) unit: UnitSettings,
    #[command(flatten)]
    pub(super) layout: LayoutSettings,
    #[command(flatten)]
    pub(super) sequencer: SequencerSettings,
    /// Dies with the parent process, which has this id, so that a test leaves no machine behind.
    #[arg(long, value_name = "PID", help_heading = "For tests")]
    pub(crate) parent: Option<u32>,
}

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Front ends")]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
pub(super) struct FrontendSettings {
    #[command(flatten)]
    pub(super) asked: FrontendFlags,
    /// Serves remote clients of the front ends without encryption. Unless logins are required, they
    /// may do anything.
    #[arg(long, env = "MILONGA_PLAINTEXT", value_parser = BoolishValueParser::new())]
    pub(super) plaintext: bool,
    /// Accepts passwords and tokens from remote clients in spite of `--plaintext`.
    #[arg(long, env = "MILONGA_PLAINTEXT_PASSWORDS", value_parser = BoolishValueParser::new())]
    plaintext_passwords: bool,
    /// Makes all ports of the cluster refuse anonymous clients, until `milonga user
    /// allow-anonymous`. With TLS, clients may then log in without a certificate.
    #[arg(long, env = "MILONGA_REQUIRE_LOGIN", value_parser = BoolishValueParser::new())]
    require_login: bool,
    /// Certificate that the front ends show, followed by intermediate ones [default: that of the
    /// machine].
    #[arg(
        long,
        env = "MILONGA_TLS_CERT",
        value_name = "FILE",
        requires = "tls_key"
    )]
    tls_cert: Option<String>,
    /// Key of that certificate: RSA, ECDSA or Ed25519.
    #[arg(
        long,
        env = "MILONGA_TLS_KEY",
        value_name = "FILE",
        requires = "tls_cert"
    )]
    tls_key: Option<String>,
    /// Authorities whose certificates prove the name of a user.
    #[arg(long, env = "MILONGA_CLIENT_CA", value_name = "FILE")]
    client_ca: Option<String>,
    /// Name in such a certificate that is the user: `common`, `dns` or `spiffe` [default: common].
    #[arg(long, env = "MILONGA_CLIENT_NAME", value_name = "KIND")]
    client_name: Option<String>,
    /// Starts even if the listeners of the running machines have other names or another security.
    /// Pass it to the first machine when you change those.
    #[arg(long, env = "MILONGA_CHANGE_LISTENERS", value_parser = BoolishValueParser::new())]
    pub(super) change_listeners: bool,
}

/// Each front end that has an address, with the flags that are passed on to it.
#[derive(Clone, Debug)]
pub(super) struct FrontendFlags(pub(super) Vec<AskedFrontend>);

impl Args for FrontendFlags {
    fn augment_args(command: Command) -> Command {
        let command = command.args(FRONT_ENDS.iter().flat_map(|kind| {
            let address = kind.address_flag().env(kind.variable);
            std::iter::once(address.help(kind.machine_help)).chain(passing_flags(kind))
        }));
        PassedRegistryFlag::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for FrontendFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(AskedFrontend::read_all(matches)?))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// A certificate that the machine neither issues nor renews.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Certificates from outside")]
struct OutsideCertificates {
    /// Directory with `ca.pem`, and with `NAME.pem` and `NAME.key` of the role `machine`. The
    /// machine then needs no token, and joins the cluster at `--peers`. It never begins one by
    /// itself: `milonga node init` does.
    #[arg(long, env = "MILONGA_CERTS", value_name = "DIR", value_parser = local_path())]
    #[arg(requires = "name", conflicts_with_all = ["join", "new_cluster", "writes", "cert"])]
    certs: Option<PathBuf>,
    /// Certificate authority of the cluster, instead of `--certs`.
    #[arg(long, value_name = "FILE", requires = "cert", value_parser = local_path())]
    ca: Option<PathBuf>,
    /// Certificate of the machine, instead of `--certs`.
    #[arg(long, value_name = "FILE", value_parser = local_path(), requires_all = ["ca", "key"])]
    #[arg(conflicts_with_all = ["join", "new_cluster", "writes"])]
    cert: Option<PathBuf>,
    /// Key of the certificate, instead of `--certs`.
    #[arg(long, value_name = "FILE", requires = "cert", value_parser = local_path())]
    key: Option<PathBuf>,
}

impl MachineSettings {
    /// True if this start may be repeated without a person who means it (JOIN-3).
    pub(super) fn is_unattended(&self) -> bool {
        let is_service = std::env::var("SYSTEMD_EXEC_PID") == Ok(std::process::id().to_string());
        let has_variables = ["MILONGA_DIR", "MILONGA_LISTEN"].map(std::env::var_os) != [None, None];
        let is_stored = self.config.is_some() || has_variables;
        !self.temporary && (is_service || is_stored && !self.new_cluster)
    }

    /// The flags that all front ends get, without their dashes.
    pub(super) fn port_flags(&self) -> Vec<String> {
        let asked = &self.front_ends;
        let switch = |name: &str, is_on: bool| is_on.then(|| name.to_owned());
        let value = |name: &str, value: Option<&String>| value.map(|it| format!("{name}={it}"));
        [
            switch("plaintext", asked.plaintext),
            switch("plaintext-passwords", asked.plaintext_passwords),
            switch("require-login", asked.require_login),
            value("tls-cert", asked.tls_cert.as_ref()),
            value("tls-key", asked.tls_key.as_ref()),
            value("client-ca", asked.client_ca.as_ref()),
            value("client-name", asked.client_name.as_ref()),
            self.audit
                .as_ref()
                .map(|it| format!("audit={}", it.display())),
        ]
        .into_iter()
        .flatten()
        .collect()
    }

    /// The address at which others reach the machine.
    pub(super) fn advertised(&self) -> Outcome<Address> {
        let port = |address: &Address| address.as_str()[address.host().len() + 1..].parse().ok();
        let own: Option<u16> = port(&self.listen);
        let address = match (&self.advertise, own) {
            (Some(host), Some(port)) if host.parse::<IpAddr>().is_ok_and(|ip| ip.is_ipv6()) => {
                format!("[{host}]:{port}").parse()
            }
            (Some(text), Some(port)) => text.parse().or_else(|_| format!("{text}:{port}").parse()),
            (None, _) | (_, None) => Ok(self.listen.clone()),
        };
        let address = address.map_err(Failure::usage)?;

        if [own, port(&address)]
            .iter()
            .any(|it| matches!(it, None | Some(0)))
        {
            return Err(Failure::usage(
                "a machine needs a fixed port; expected `HOST:PORT`, such as `10.0.0.1:7000`",
            ));
        }
        if bare_host(&address)
            .parse::<IpAddr>()
            .is_ok_and(|ip| ip.is_unspecified())
        {
            return Err(Failure::usage(format!(
                "other machines cannot connect to {address}; pass --advertise HOST with a name or an address of this machine"
            )));
        }
        Ok(address)
    }

    /// The name that `--name` and `--zone` give, with `usual` in place of a missing `--name`.
    pub(super) fn name_or(&self, usual: &str) -> Outcome<ServerName> {
        let name: ServerName = self.full_name(usual).parse().map_err(Failure::usage)?;
        name.check_machine().map_err(Failure::usage)?;
        Ok(name)
    }

    fn full_name(&self, usual: &str) -> String {
        let name = self.name.as_deref().unwrap_or(usual);
        match &self.zone {
            Some(zone) => format!("{name}@{zone}"),
            None => name.to_owned(),
        }
    }

    /// The files of a certificate from outside, if the flags name one.
    pub(super) fn outside_files(&self) -> Option<CredentialFiles> {
        let outside = &self.outside;
        if let Some(certs) = &outside.certs {
            return Some(files_of(certs, &self.full_name("")));
        }
        Some(CredentialFiles {
            certificate: outside.cert.clone()?,
            key: outside.key.clone()?,
            authorities: outside.ca.clone()?,
        })
    }

    pub(super) fn client_connections(&self) -> Option<usize> {
        self.client_connections.map(|most| most as usize)
    }
}

/// The host of `address`, without the brackets of IPv6.
pub(super) fn bare_host(address: &Address) -> &str {
    address.host().trim_matches(['[', ']'])
}
