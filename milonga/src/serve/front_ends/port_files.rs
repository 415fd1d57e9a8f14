//! Reads the certificates of a port: at the start, every minute, at SIGHUP, and with each new trust
//! record.

use std::path::PathBuf;
use std::time::Duration;

use milonga_client::ClusterConfig;
use milonga_frontend_server::listener::{PortCertificates, UserNameField};
use milonga_host::certificates::{read, read_key};
use milonga_host::{Host, SharedTrust};
use tokio::signal::unix::{SignalKind, signal};

use crate::failure::{Failure, Outcome};
use crate::serve::local_path::local_path;

const READ_EVERY: Duration = Duration::from_secs(60);
const HINT: &str = "correct the path";

/// Certificates from other authorities than the cluster's.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct CertificateFiles {
    /// Certificate that clients are shown, followed by intermediate ones; implies `--tls` [default:
    /// that in the cluster file].
    #[arg(long, value_name = "FILE", requires = "tls_key", value_parser = local_path())]
    tls_cert: Option<PathBuf>,
    /// Key of that certificate: RSA, ECDSA or Ed25519.
    #[arg(long, value_name = "FILE", requires = "tls_cert", value_parser = local_path())]
    tls_key: Option<PathBuf>,
    /// Authorities whose certificates prove the name of a user; implies `--tls`.
    #[arg(long, value_name = "FILE", value_parser = local_path())]
    client_ca: Option<PathBuf>,
    /// Name in such a certificate that is the user: `common`, `dns` or `spiffe` [default: common].
    #[arg(long, value_name = "KIND", requires = "client_ca", value_parser = parse_field)]
    client_name: Option<UserNameField>,
}

impl CertificateFiles {
    /// True for each of `--tls-cert` and `--client-ca` that is given.
    pub(super) fn given(&self) -> (bool, bool) {
        (self.tls_cert.is_some(), self.client_ca.is_some())
    }

    /// Reads these files and those of `config`, and starts the task that reads them again.
    pub(super) fn load(
        &self,
        config: &ClusterConfig,
        host: &Host,
        trust: &SharedTrust,
    ) -> Outcome<PortCertificates> {
        let mut records = trust.subscribe();
        let loaded = PortCertificates::new((&read_cluster(config)?).into(), &host.clock)
            .map_err(Failure::failed)?;
        loaded.share_trust(trust.clone());
        self.load_own(&loaded)?;
        self.load_authorities(&loaded)?;
        self.report_expiry(&loaded);
        let mut hangups = signal(SignalKind::hangup()).map_err(Failure::failed)?;
        let files = self.clone();
        let config = config.clone();
        let port = loaded.clone();
        let clock = host.clock.clone();
        host.tasks.spawn_essential("certificates", async move {
            loop {
                tokio::select! {
                    biased;
                    Ok(()) = records.changed() => {}
                    woken = clock.within(READ_EVERY, hangups.recv()) => if let Ok(None) = woken {
                        break;
                    },
                }
                files.reload(&config, &port);
                files.report_expiry(&port);
            }
        });
        Ok(loaded)
    }

    fn reload(&self, config: &ClusterConfig, port: &PortCertificates) {
        let cluster = read_cluster(config)
            .and_then(|texts| port.set_cluster((&texts).into()).map_err(Failure::failed));
        let outcomes = [cluster, self.load_own(port), self.load_authorities(port)];
        if outcomes.iter().all(Result::is_ok) {
            tracing::debug!("certificates reloaded");
        }
        for error in outcomes.into_iter().filter_map(Result::err) {
            tracing::warn!(%error, "reloading the certificates failed; the old ones stay in use");
        }
    }

    fn report_expiry(&self, port: &PortCertificates) {
        if let Some(path) = &self.tls_cert {
            port.report_expiry(&path.to_string_lossy());
        }
    }

    fn load_own(&self, port: &PortCertificates) -> Outcome {
        let (Some(chain), Some(key)) = (&self.tls_cert, &self.tls_key) else {
            return Ok(());
        };
        port.set_own(&read(chain, HINT)?, &read_key(key, HINT)?)
            .map_err(|why| Failure::file(chain, why))
    }

    fn load_authorities(&self, port: &PortCertificates) -> Outcome {
        let Some(path) = &self.client_ca else {
            return Ok(());
        };
        let field = self.client_name.unwrap_or(UserNameField::Common);
        port.set_user_authorities(&read(path, HINT)?, field)
            .map_err(|why| Failure::file(path, why))
    }
}

fn read_cluster(config: &ClusterConfig) -> Outcome<[String; 3]> {
    Ok([
        read(&config.cert, HINT)?,
        read_key(&config.key, HINT)?,
        read(&config.ca, HINT)?,
    ])
}

fn parse_field(text: &str) -> Result<UserNameField, &'static str> {
    match text {
        "common" => Ok(UserNameField::Common),
        "dns" => Ok(UserNameField::Dns),
        "spiffe" => Ok(UserNameField::Spiffe),
        _ => Err("expected `common`, `dns` or `spiffe`"),
    }
}
