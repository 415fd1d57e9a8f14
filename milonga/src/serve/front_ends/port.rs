//! The port of a front end, as its flags describe it.

use std::net::SocketAddr;
use std::path::PathBuf;

use axum::http::Uri;
use milonga_client::{ClusterConfig, Log};
use milonga_frontend_server::listener::PortSecurity;
use milonga_frontend_server::login::{LoginOptions, LoginRequirement};
use milonga_host::SharedTrust;
use milonga_wire::ListenerSecurity;

use super::port_files::CertificateFiles;
use crate::failure::{Failure, Outcome};
use crate::serve::audit::open_sink;
use crate::serve::local_path::local_path;

/// The protection of a port. By default, clients of other machines need TLS and a certificate of
/// the cluster.
#[derive(Clone, Debug, clap::Args)]
#[allow(clippy::struct_excessive_bools)] // They are flags.
pub(crate) struct PortOptions {
    /// Makes all ports of the cluster refuse anonymous clients, until `milonga user
    /// allow-anonymous`. With TLS, clients may then log in without a certificate.
    #[arg(long)]
    pub(super) require_login: bool,
    /// Like `require_login`, for this port alone.
    #[arg(skip)]
    pub(super) is_login_implied: bool,
    /// Requires TLS from local clients, too.
    #[arg(long)]
    tls: bool,
    /// Serves remote clients without encryption. Unless logins are required, they may do anything.
    #[arg(long, conflicts_with_all = ["tls", "tls_cert", "client_ca"])]
    plaintext: bool,
    /// Accepts passwords and tokens from remote clients in spite of `--plaintext`.
    #[arg(long, requires = "plaintext")]
    plaintext_passwords: bool,
    #[command(flatten)]
    certificates: CertificateFiles,
    /// Audit log file: one JSON object per failed login, denial and change of users at this port.
    #[arg(long, value_name = "FILE", value_parser = local_path())]
    audit: Option<PathBuf>,
    /// Threads that serve clients. Raise it if one core is the limit; each request then costs more.
    #[arg(long, env = "MILONGA_THREADS", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    pub(crate) threads: u8,
}

impl PortOptions {
    /// True if the port at `address` takes TLS.
    pub(super) fn is_encrypted(&self, address: SocketAddr) -> bool {
        (self.tls || self.certificates.given() != (false, false) || !address.ip().is_loopback())
            && !self.plaintext
    }

    /// The flags that decide which clients can use the port at `address`.
    pub(super) fn security(&self, address: SocketAddr) -> ListenerSecurity {
        let (tls_cert, client_ca) = self.certificates.given();
        ListenerSecurity {
            tls: self.is_encrypted(address),
            require_login: self.require_login,
            plaintext_passwords: self.plaintext_passwords,
            tls_cert,
            client_ca,
            oauth: false,
        }
    }

    /// The URL of the port at `address`, for clients that reach it as `advertised`.
    pub(super) fn url(&self, address: SocketAddr, advertised: &str) -> String {
        let scheme = if self.is_encrypted(address) {
            "https"
        } else {
            "http"
        };
        format!("{scheme}://{advertised}")
    }
}

/// Loads the certificates of the port at `address`, and opens its audit log.
pub(super) fn protect(
    address: SocketAddr,
    options: &PortOptions,
    requirement: &LoginRequirement,
    log: &Log,
    config: &ClusterConfig,
    trust: &SharedTrust,
) -> Outcome<PortSecurity> {
    let host = log.host();
    let tls = options
        .is_encrypted(address)
        .then(|| options.certificates.load(config, host, trust));
    let audit = options.audit.as_deref().map(|path| {
        open_sink(
            log.caller().name.clone(),
            path,
            host.clock.clone(),
            &host.tasks,
        )
    });
    Ok(PortSecurity {
        tls: tls.transpose()?,
        logins: LoginOptions {
            requires_login: options.require_login || options.is_login_implied,
            requirement: requirement.clone(),
            audit: audit.transpose()?,
        },
        allows_plain_secrets: options.plaintext_passwords,
    })
}

/// Refuses to advertise 0.0.0.0. `form` is that of the flag's value.
pub(super) fn check_advertised(
    listen: SocketAddr,
    advertised: Option<&str>,
    form: &str,
) -> Outcome {
    if listen.ip().is_unspecified() && advertised.is_none() {
        return Err(Failure::usage(format!(
            "clients connect to the advertised address, which cannot be 0.0.0.0; pass --advertise {form}"
        )));
    }
    Ok(())
}

/// Accepts a URL that clients can use: one bad entry in the member list fails those that try all
/// members.
pub(super) fn parse_url(text: &str) -> Result<String, &'static str> {
    let url = text.parse::<Uri>().unwrap_or_default();
    let is_valid = matches!(url.scheme_str(), Some("http" | "https"))
        && !matches!(url.host(), None | Some("" | "0.0.0.0" | "[::]"));
    let expected =
        "expected a URL at which clients reach this front end, such as https://db-1:2379";
    is_valid.then(|| text.to_owned()).ok_or(expected)
}
