//! Mutual TLS: certificates prove cluster, role and name of both ends. Version 1.3; 1.2, too, for
//! other programs over HTTP.
//!
//! - TLS-1 Both ends prove a certificate of the same cluster, signed by an authority that the other
//!   trusts; there is no other mode.
//! - TLS-2 A client accepts a server only if its role may serve as the requested kind, and its name
//!   is the expected one, if there is any, or that of its machine. Host names and addresses in
//!   certificates are ignored: servers may move.
//! - TLS-3 No session resumption and no early data: every connection proves its certificates, and
//!   no request can be replayed.
//! - TLS-4 New credentials replace the old ones at once for new connections, or not at all.
//! - TLS-5 When a server has reloaded its files, or has a new trust record, it ends connections
//!   whose certificate it would no longer accept.
//!
//! `trust.rs` decides about each chain of certificates.
//!
//! Certificates are checked against the node's own [`Clock`], so simulated nodes use simulated
//! dates.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use milonga_wire::{Caller, ClusterId, KeyDigest, ServerKind, TrustRecord};
use rustls::client::ResolvesClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{cipher_suite, kx_group};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{
    ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert,
    WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::time_provider::TimeProvider;
use rustls::{
    CertificateError as Invalid, DigitallySignedStruct, DistinguishedName, OtherError,
    RootCertStore, SignatureScheme, SupportedProtocolVersion, version,
};
use tokio::sync::Notify;

use crate::certificates::{self, Certificate, CertificateError, CertificateSubject};
use crate::sync::watch;
use crate::trust::{self, ChainCheck};
use crate::{Clock, Distrust, Peer, SharedTrust};

/// Warnings start this long before a certificate expires.
const WARN_BEFORE: Duration = Duration::from_hours(14 * 24);

/// Interval for reloading a member's files, so that new ones need no restart.
const READ_EVERY: Duration = Duration::from_secs(60);

/// Expected content of a member's two files.
const CERTIFICATE: &str = "certificate";
const PRIVATE_KEY: &str = "private key";

/// Error of credentials that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// The text does not hold the expected content.
    #[error("no usable {expected}: {why}")]
    NotPem {
        /// The expected content.
        expected: &'static str,
        /// The fault.
        why: String,
    },
    /// A file has invalid content.
    #[error("{}: {why}; use the files that `milonga certs issue` has written", path.display())]
    InFile {
        /// Path of the file.
        path: PathBuf,
        /// Error of its content.
        why: Box<CredentialsError>,
    },
    /// A missing or unreadable file, or a certificate that is not of a cluster member.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// Certificate and key do not match.
    #[error("the private key does not belong to the certificate; use the .key beside the .pem")]
    KeyMismatch,
    /// The certificate has expired.
    #[error(
        "the certificate of {name} expired {not_after}; issue a new one with `milonga certs issue --force`"
    )]
    Expired {
        /// Name in the certificate.
        name: String,
        /// End of its validity.
        not_after: String,
    },
    /// The certificate is not valid yet.
    #[error(
        "the certificate of {name} is valid only from {not_before}; check this machine's clock"
    )]
    NotYetValid {
        /// Name in the certificate.
        name: String,
        /// Start of its validity.
        not_before: String,
    },
    /// None of the authorities signed it.
    #[error(
        "none of the given authorities signed the certificate of {name} ({why}); use the ca.pem it was issued with"
    )]
    UnknownAuthority {
        /// Name in the certificate.
        name: String,
        /// The fault.
        why: String,
    },
    /// The certificate names a server, but clients would not accept it from one.
    #[error(
        "clients would refuse the certificate of {name} ({why}); issue one with `milonga certs issue --role server`"
    )]
    NotForServers {
        /// Name in the certificate.
        name: String,
        /// The fault.
        why: String,
    },
    /// The new credentials belong to another member. The old ones stay in use.
    #[error(
        "the new certificate names {new}, but this process is {current}; restart it to change that"
    )]
    OtherIdentity {
        /// Identity of this process.
        current: String,
        /// Identity in the new certificate.
        new: String,
    },
}

/// Paths of a node's credentials.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CredentialFiles {
    /// Its certificate, followed by intermediate ones, if any.
    pub certificate: PathBuf,
    /// Its key.
    pub key: PathBuf,
    /// Authorities it trusts: two during a rotation.
    pub authorities: PathBuf,
}

/// Credentials as PEM texts.
#[derive(Clone, Copy)]
pub struct CredentialTexts<'a> {
    /// Its certificate.
    pub certificate: &'a str,
    /// Its key.
    pub key: &'a str,
    /// Authorities it trusts.
    pub authorities: &'a str,
}

/// Certificate and key of a node, and the authorities it trusts. Clones share them, also after
/// [`Credentials::reload`].
#[derive(Clone, Debug)]
pub struct Credentials(Arc<CredentialState>);

#[derive(Debug)]
struct CredentialState {
    current: ArcSwap<CheckedCredentials>,
    trust: ArcSwap<SharedTrust>,
    clock: Clock,
    /// Notified after every reload.
    read: watch::Sender<()>,
    /// Notified to reload early.
    wake: Notify,
    last_warning_day: AtomicU64,
}

/// Credentials that have passed every check.
struct CheckedCredentials {
    certified: Arc<CertifiedKey>,
    /// The same without the twins of its certificate, which only members understand.
    certified_for_others: Arc<CertifiedKey>,
    authorities: Vec<CertificateDer<'static>>,
    identity: Caller,
    key: KeyDigest,
    hosts: Vec<String>,
    not_before: i64,
    not_after: i64,
    reset_secret: [u8; 32],
}

impl std::fmt::Debug for CheckedCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Material")
            .field("identity", &self.identity)
            .field("not_after", &self.not_after)
            .finish_non_exhaustive()
    }
}

impl CredentialsError {
    /// Adds the name of the faulty file.
    fn of(self, files: &CredentialFiles) -> Self {
        let path = match &self {
            Self::NotPem { expected, .. } if *expected == CERTIFICATE => &files.certificate,
            Self::NotPem { expected, .. } if *expected == PRIVATE_KEY => &files.key,
            Self::NotPem { .. } => &files.authorities,
            _ => return self,
        };
        Self::InFile {
            path: path.clone(),
            why: Box::new(self),
        }
    }
}

impl Credentials {
    /// Reads credentials from files.
    ///
    /// # Errors
    /// The first fault found.
    pub fn load(files: &CredentialFiles, clock: &Clock) -> Result<Self, CredentialsError> {
        let read = read_files(files)?;
        Self::from_pem((&read).into(), clock).map_err(|error| error.of(files))
    }

    /// Reads credentials from PEM texts.
    ///
    /// # Errors
    /// The first fault found.
    pub fn from_pem(texts: CredentialTexts<'_>, clock: &Clock) -> Result<Self, CredentialsError> {
        let current = ArcSwap::from_pointee(CheckedCredentials::checked(texts, clock)?);
        let clock = clock.clone();
        let credentials = Self(Arc::new(CredentialState {
            current,
            trust: ArcSwap::default(),
            clock,
            read: watch::Sender::new(()),
            wake: Notify::new(),
            last_warning_day: AtomicU64::new(0),
        }));
        credentials.report_expiry();
        Ok(credentials)
    }

    /// Reloads the files. New connections use the new credentials; existing ones continue (TLS-4).
    ///
    /// # Errors
    /// The first fault of the new ones; the old ones stay in use.
    pub fn reload(&self, files: &CredentialFiles) -> Result<(), CredentialsError> {
        let read = read_files(files)?;
        self.reload_pem((&read).into())
            .map_err(|error| error.of(files))
    }

    /// Like [`Credentials::reload`], from PEM texts.
    ///
    /// # Errors
    /// The first fault of the new ones; the old ones stay in use.
    pub fn reload_pem(&self, texts: CredentialTexts<'_>) -> Result<(), CredentialsError> {
        let new = CheckedCredentials::checked(texts, &self.0.clock)?;
        let current = self.identity();
        let text =
            |caller: &Caller| format!("{} {} of {}", caller.role, caller.name, caller.cluster);
        let current = text(&current);
        let other = text(&new.identity);
        if other != current {
            return Err(CredentialsError::OtherIdentity {
                current,
                new: other,
            });
        }
        self.0.current.store(Arc::new(new));
        self.0.read.send_replace(());
        self.report_expiry();
        Ok(())
    }

    /// Reloads the files every minute, after [`Credentials::request_reload`], and with each new
    /// trust record, for as long as it is polled. Faulty ones leave the old credentials in use.
    pub async fn run_reloads(self, files: CredentialFiles) {
        let CredentialState { clock, wake, .. } = &*self.0;
        let mut reported = None;
        let mut records = self.trust().subscribe();
        loop {
            let woken = async {
                tokio::select! {
                    biased;
                    () = wake.notified() => {}
                    _ = records.changed() => {}
                }
            };
            let is_due = clock.within(READ_EVERY, woken).await.is_err();
            records = self.trust().subscribe();
            let failed = self.reload(&files).err().map(|error| error.to_string());
            match &failed {
                None => tracing::debug!("certificates reloaded"),
                // Each rejected connection asks for a reload.
                Some(_) if !is_due && failed == reported => {}
                Some(error) => {
                    tracing::warn!(%error, "reloading the certificates failed; the old ones stay in use");
                }
            }
            reported = failed;
        }
    }

    /// Triggers a reload: the files are new, or a peer rejected the current certificate.
    pub fn request_reload(&self) {
        self.0.wake.notify_one();
    }

    /// The trust record by which it checks its peers. It is empty until its owner sets one.
    pub fn trust(&self) -> SharedTrust {
        SharedTrust::clone(&self.0.trust.load())
    }

    /// Checks peers by `trust` from now on. Call it before the first connection.
    pub fn share_trust(&self, trust: SharedTrust) {
        self.0.trust.store(Arc::new(trust));
        // The task that reloads the files may be waiting for the former one.
        self.request_reload();
    }

    /// Checks the certificates of a client, which must also prove the key of `leaf`.
    ///
    /// # Errors
    /// The reason for its refusal.
    pub fn check_client(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
    ) -> Result<(), rustls::Error> {
        self.check_chain(leaf, rest, verify_as_client).map(drop)
    }

    /// TLS-1.
    fn check_chain(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        verify: trust::Verify,
    ) -> Result<Caller, rustls::Error> {
        let current = self.0.current.load();
        let cluster = current.identity.cluster;
        let check = ChainCheck {
            cluster,
            record: &self.trust().record(),
            authorities: &current.authorities,
            now: unix_time(&self.0.clock),
            verify,
        };
        check.accept(leaf, rest)?;
        member_of(cluster, leaf)
    }

    /// Waits until the certificates `chain` of a peer are no longer acceptable, and returns the
    /// reason (TLS-5).
    pub async fn until_distrusted(&self, chain: &[CertificateDer<'_>]) -> String {
        let Some((leaf, rest)) = chain.split_first() else {
            return std::future::pending().await;
        };
        let mut read = self.0.read.subscribe();
        let mut records = self.trust().subscribe();

        // The first check finds a record that has come since the handshake.
        let mut is_changed = records.borrow().version > 0;
        loop {
            if is_changed && let Err(error) = self.check_client(leaf, rest) {
                return explain(&error.to_string(), CertificateOwner::Ours);
            }
            is_changed = true;
            tokio::select! {
                biased;
                Ok(()) = records.changed() => {}
                Ok(()) = read.changed() => {}
                else => return std::future::pending().await,
            }
        }
    }

    /// The key in the certificate.
    pub fn key(&self) -> KeyDigest {
        self.0.current.load().key
    }

    /// Cluster, role and name in the certificate.
    pub fn identity(&self) -> Caller {
        self.0.current.load().identity.clone()
    }

    /// Host names and addresses in the certificate, by which other programs know this node.
    pub fn hosts(&self) -> Vec<String> {
        self.0.current.load().hosts.clone()
    }

    /// Expiry of the certificate, in milliseconds since 1970.
    pub fn not_after_ms(&self) -> u64 {
        u64::try_from(self.0.current.load().not_after).unwrap_or(0) * 1_000
    }

    /// Remaining validity, once a renewal is due: in the last fourteen days, or in the last third
    /// of a shorter validity.
    pub fn expires_soon(&self) -> Option<Duration> {
        let now = self.0.clock.wall_ms() / 1_000;
        let left = Duration::from_secs((self.not_after_ms() / 1_000).saturating_sub(now));
        (left < self.notice()).then_some(left)
    }

    /// Time before the expiry at which a renewal is due.
    fn notice(&self) -> Duration {
        let current = self.0.current.load();
        let lifetime = current.not_after.saturating_sub(current.not_before);
        WARN_BEFORE.min(Duration::from_secs(u64::try_from(lifetime).unwrap_or(0)) / 3)
    }

    /// Updates the metric of the expiry, and logs a warning once a day when a renewal is due.
    #[allow(clippy::cast_precision_loss)]
    fn report_expiry(&self) {
        let Caller { name, cluster, .. } = self.identity();
        let ends = self.not_after_ms();
        metrics::describe_gauge!(
            "milonga_certificate_expiry_timestamp_seconds",
            "Expiry of the certificate."
        );
        // A mirror has certificates of two clusters, perhaps with one name.
        let labels = [
            ("name", name.to_string()),
            ("cluster_id", cluster.to_string()),
        ];
        let gauge = metrics::gauge!("milonga_certificate_expiry_timestamp_seconds", &labels);
        gauge.set((ends / 1_000) as f64);
        metrics::describe_gauge!(
            "milonga_certificate_notice_seconds",
            "Time before its expiry at which the certificate should be renewed."
        );
        metrics::gauge!("milonga_certificate_notice_seconds", &labels).set(self.notice());
        let Some(left) = self.expires_soon() else {
            return;
        };
        let today = self.0.clock.wall_ms() / 86_400_000;
        if self.0.last_warning_day.swap(today, Ordering::Relaxed) != today {
            let days = left.as_secs() / 86_400;
            tracing::warn!(%name, days, "the certificate expires soon; issue a new one with `milonga certs issue --force`; no restart is needed");
        }
    }

    /// Secret derived from the key, the same at every start.
    pub(crate) fn reset_secret(&self) -> [u8; 32] {
        self.0.current.load().reset_secret
    }

    /// TLS configuration of a server of the log, which offers `protocols`.
    pub(crate) fn server_config(&self, protocols: Vec<Vec<u8>>) -> rustls::ServerConfig {
        let own = Arc::new(OwnCertificate(self.clone()));
        self.config_for(provider(), &[&version::TLS13], protocols, own)
    }

    /// TLS configuration of a server of other programs, over HTTP. They prove certificates of this
    /// cluster, too, and know this node by [`Credentials::hosts`]. `etcdctl` 3.5.1 speaks TLS
    /// 1.2 at most.
    pub fn http_config(&self) -> rustls::ServerConfig {
        let older = [
            cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
            cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
            cipher_suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
        ];
        let mut provider = CryptoProvider::clone(&provider());
        provider.cipher_suites.extend(older);
        provider.kx_groups = ring_provider().kx_groups;
        let versions = [&version::TLS13, &version::TLS12];
        self.config_for(
            Arc::new(provider),
            &versions,
            vec!["h2".into(), "http/1.1".into()],
            Arc::new(CertificateForOthers(self.clone())),
        )
    }

    /// Configuration of a server (TLS-1, TLS-3).
    fn config_for(
        &self,
        provider: Arc<CryptoProvider>,
        versions: &[&'static SupportedProtocolVersion],
        protocols: Vec<Vec<u8>>,
        own: Arc<dyn ResolvesServerCert>,
    ) -> rustls::ServerConfig {
        let mut config = rustls::ServerConfig::builder_with_details(provider, self.time_provider())
            .with_protocol_versions(versions)
            .expect("there are suites of each version")
            .with_client_cert_verifier(Arc::new(CallerCheck(self.clone())))
            .with_cert_resolver(own);
        config.alpn_protocols = protocols;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.max_early_data_size = 0;
        config
    }

    /// TLS configuration for calls to `peer` (TLS-1, TLS-2, TLS-3).
    pub(crate) fn client_config(
        &self,
        peer: &Peer,
        protocols: Vec<Vec<u8>>,
    ) -> rustls::ClientConfig {
        let check = ServerCheck {
            credentials: self.clone(),
            peer: peer.clone(),
        };
        let mut config =
            rustls::ClientConfig::builder_with_details(provider(), self.time_provider())
                .with_protocol_versions(&[&version::TLS13])
                .expect("the suites are of TLS 1.3")
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(check))
                .with_client_cert_resolver(Arc::new(OwnCertificate(self.clone())));
        config.alpn_protocols = protocols;
        config.resumption = rustls::client::Resumption::disabled();
        // The server name carries the path of the address, as for virtual hosts.
        config.enable_sni = peer.address.server().is_some();
        config.enable_early_data = false;
        config
    }

    fn time_provider(&self) -> Arc<dyn TimeProvider> {
        Arc::new(WallClock(self.0.clock.clone()))
    }
}

/// Cluster, role, name and key in a verified certificate.
pub fn verified_member(chain: &[CertificateDer<'_>]) -> Option<Caller> {
    let certificate = Certificate::from_der(chain.first()?).ok()?;
    let key = Some(certificate.key());
    match certificate.subject {
        CertificateSubject::Member(caller) => Some(Caller { key, ..caller }),
        CertificateSubject::Authority(_) => None,
    }
}

/// Side whose certificate made a handshake fail.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(crate) enum CertificateOwner {
    /// This node: the peer rejected its certificate.
    Ours,
    /// The peer.
    Theirs,
}

/// Explains the reason of a failed handshake, and what to do about it.
pub(crate) fn explain(reason: &str, owner: CertificateOwner) -> String {
    let (its, other) = match owner {
        CertificateOwner::Ours => ("this node's certificate", "the server"),
        CertificateOwner::Theirs => ("the server's certificate", "this node"),
    };
    let has = |word: &str| reason.contains(word);
    if let Some((_, own)) = reason.split_once("other error: ") {
        format!("{other} refuses {its}: {own}")
    } else if let Some(distrust) = Distrust::named_in(reason) {
        format!("{its} {distrust}")
    } else if has("NotValidYet") || has("not valid yet") {
        format!("{its} is not valid yet; check the clocks of both machines")
    } else if has("Expired") || has("expired") {
        format!(
            "{its} has expired; issue a new one with `milonga certs issue`, or check the clocks of both machines"
        )
    } else if has("UnknownIssuer") || has("BadSignature") {
        format!(
            "{its} was issued by an authority that {other} does not trust; both ends need the ca.pem of one cluster, \
             and a machine with an outdated one must join again, with an empty directory and a new token"
        )
    } else if has("extended key usage") || has("InvalidPurpose") {
        format!("{its} is a client's and may not serve; issue one with `--role server`")
    } else if has("peer sent no certificates") {
        format!("{other} received no certificate; configure one on this node")
    } else if has("known protocol") {
        "the two ends speak different versions of the protocol; upgrade the older program"
            .to_owned()
    } else {
        format!("the handshake failed: {reason}")
    }
}

/// Rejects an authentic certificate.
fn mismatch(why: impl ToString) -> rustls::Error {
    // Not a certificate error: only this kind transmits its text to the peer.
    rustls::Error::Other(OtherError(Arc::new(PeerMismatch(why.to_string()))))
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct PeerMismatch(String);

/// Checks the cluster (TLS-1).
fn member_of(cluster: ClusterId, der: &CertificateDer<'_>) -> Result<Caller, rustls::Error> {
    let CertificateSubject::Member(caller) = Certificate::from_der(der).map_err(mismatch)?.subject
    else {
        return Err(mismatch("it belongs to an authority"));
    };
    let found = caller.cluster;
    if found != cluster {
        return Err(mismatch(format!(
            "it names cluster {found}, expected {cluster}; use the certificates of one cluster"
        )));
    }
    Ok(caller)
}

/// Checks role and name (TLS-2).
fn check_peer(peer: &Peer, caller: &Caller) -> Result<(), rustls::Error> {
    let role = caller.role;
    let found = &caller.name;
    let serves = |kind| role.may_serve(kind);
    if !peer.kind.map_or(role.is_server(), serves) {
        let expected = match peer.kind {
            Some(ServerKind::Layout) => "a layout server",
            Some(ServerKind::Sequencer) => "a sequencer",
            Some(ServerKind::LogUnit) => "a log unit",
            None => "a server",
        };
        return Err(mismatch(format!(
            "its role {role} may not serve as {expected}; issue one with `--role server`"
        )));
    }
    match &peer.name {
        Some(expected) if !caller.proves(expected) => Err(mismatch(format!(
            "it names {found}, expected {expected}; another server listens at that address"
        ))),
        Some(_) | None => Ok(()),
    }
}

impl CheckedCredentials {
    fn checked(texts: CredentialTexts<'_>, clock: &Clock) -> Result<Self, CredentialsError> {
        let not_pem = |expected: &'static str| {
            move |error: rustls::pki_types::pem::Error| CredentialsError::NotPem {
                expected,
                why: error.to_string(),
            }
        };
        let chain = CertificateDer::pem_slice_iter(texts.certificate.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .map_err(not_pem(CERTIFICATE))?;
        let leaf = chain.first().ok_or_else(|| CredentialsError::NotPem {
            expected: CERTIFICATE,
            why: "the file holds none".to_owned(),
        })?;
        let certificate = Certificate::from_der(leaf)?;
        let own_key = certificate.key();
        let CertificateSubject::Member(identity) = certificate.subject else {
            return Err(CertificateError::not_milonga("it belongs to an authority").into());
        };
        let not_before = certificate.not_before;
        let not_after = certificate.not_after;
        let leaf = leaf.clone();
        let key =
            PrivateKeyDer::from_pem_slice(texts.key.as_bytes()).map_err(not_pem(PRIVATE_KEY))?;
        let reset_secret =
            certificates::digest(&[b"stateless reset".as_slice(), key.secret_der()].concat());
        let certified =
            CertifiedKey::from_der(chain, key, &provider()).map_err(|error| match error {
                rustls::Error::InconsistentKeys(_) => CredentialsError::KeyMismatch,
                error => CredentialsError::NotPem {
                    expected: PRIVATE_KEY,
                    why: error.to_string(),
                },
            })?;
        // The library loads more kinds of keys than peers accept signatures from.
        if certified.key.choose_scheme(&SIGNATURES).is_none() {
            return Err(CredentialsError::NotPem {
                expected: PRIVATE_KEY,
                why: "only Ed25519 and P-256 keys are supported".to_owned(),
            });
        }

        let name = identity.name.to_string();
        let now = i64::try_from(clock.wall_ms() / 1_000).unwrap_or(i64::MAX);
        if now < not_before {
            let not_before = certificates::moment_text(not_before);
            return Err(CredentialsError::NotYetValid { name, not_before });
        }
        if now > not_after {
            let not_after = certificates::moment_text(not_after);
            return Err(CredentialsError::Expired { name, not_after });
        }

        let authorities = parse_authorities(texts.authorities)?;
        let check = |verify| {
            let check = ChainCheck {
                cluster: identity.cluster,
                record: &TrustRecord::default(),
                authorities: &authorities,
                now: unix_time(clock),
                verify,
            };
            let accepted = check.accept(&leaf, &certified.cert[1..]);
            accepted.map_err(|error| error.to_string())
        };
        if let Err(why) = check(verify_as_client) {
            return Err(CredentialsError::UnknownAuthority { name, why });
        }
        if identity.role.is_server()
            && let Err(why) = check(verify_as_server)
        {
            return Err(CredentialsError::NotForServers { name, why });
        }

        let mut for_others = certified.clone();
        let is_twin = |it: &CertificateDer<'_>| certificates::key_of(it) == Some(own_key);
        for_others.cert.retain(|it| *it == leaf || !is_twin(it));
        Ok(Self {
            certified: Arc::new(certified),
            certified_for_others: Arc::new(for_others),
            authorities,
            identity,
            key: own_key,
            hosts: certificate.hosts,
            not_before,
            not_after,
            reset_secret,
        })
    }
}

fn parse_authorities(pem: &str) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    let bad = |why: String| CredentialsError::NotPem {
        expected: "authority's certificate",
        why,
    };
    let mut authorities = vec![];
    for authority in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        let authority = authority.map_err(|error| bad(error.to_string()))?;
        RootCertStore::empty()
            .add(authority.clone())
            .map_err(|error| bad(error.to_string()))?;
        authorities.push(authority);
    }
    if authorities.is_empty() {
        return Err(bad("the file holds none".to_owned()));
    }
    Ok(authorities)
}

/// Contents of the certificate's, the key's and the authorities' file.
fn read_files(files: &CredentialFiles) -> Result<[String; 3], CredentialsError> {
    const HINT: &str = "issue certificates with `milonga certs issue`, or correct the path";
    Ok([
        certificates::read(&files.certificate, HINT)?,
        certificates::read_key(&files.key, HINT)?,
        certificates::read(&files.authorities, HINT)?,
    ])
}

impl<'a> From<&'a [String; 3]> for CredentialTexts<'a> {
    fn from([certificate, key, authorities]: &'a [String; 3]) -> Self {
        Self {
            certificate,
            key,
            authorities,
        }
    }
}

/// Provider based on ring. The fastest suite on common processors comes first.
fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: vec![
            cipher_suite::TLS13_AES_128_GCM_SHA256,
            cipher_suite::TLS13_AES_256_GCM_SHA384,
            cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ],
        // A server of rustls insists on P-384 if both sides have it, which is much slower.
        kx_groups: vec![kx_group::X25519],
        ..ring_provider()
    })
}

#[derive(Debug)]
struct WallClock(Clock);

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time(&self.0))
    }
}

fn unix_time(clock: &Clock) -> UnixTime {
    UnixTime::since_unix_epoch(std::time::Duration::from_millis(clock.wall_ms()))
}

/// Presents the node's current certificate.
#[derive(Debug)]
struct OwnCertificate(Credentials);

impl ResolvesServerCert for OwnCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.0.current.load().certified.clone())
    }
}

impl ResolvesClientCert for OwnCertificate {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.0.current.load().certified.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Presents the node's current certificate to programs that are no members.
#[derive(Debug)]
struct CertificateForOthers(Credentials);

impl ResolvesServerCert for CertificateForOthers {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.0.current.load().certified_for_others.clone())
    }
}

/// Signatures of the keys that the authority certifies (CERT-3).
const SIGNATURES: [SignatureScheme; 2] = [
    SignatureScheme::ED25519,
    SignatureScheme::ECDSA_NISTP256_SHA256,
];

/// Signature methods shared by both verifiers.
macro_rules! signatures {
    () => {
        signatures!(verify_tls12_signature);
        signatures!(verify_tls13_signature);

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            SIGNATURES.to_vec()
        }
    };
    ($verify:ident) => {
        fn $verify(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            if !SIGNATURES.contains(&dss.scheme) {
                return Err(Invalid::BadSignature.into());
            }
            rustls::crypto::$verify(message, cert, dss, &algorithms())
        }
    };
}

/// Server's check of client certificates.
#[derive(Debug)]
struct CallerCheck(Credentials);

impl ClientCertVerifier for CallerCheck {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.0.check_client(end_entity, intermediates)?;
        Ok(ClientCertVerified::assertion())
    }

    signatures!();
}

/// Client's check of one server's certificate.
#[derive(Debug)]
struct ServerCheck {
    credentials: Credentials,
    peer: Peer,
}

impl ServerCertVerifier for ServerCheck {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &rustls::pki_types::ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let credentials = &self.credentials;
        let caller = credentials.check_chain(end_entity, intermediates, verify_as_server)?;
        check_peer(&self.peer, &caller)?;
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

/// Checks that one of `roots` has certified `leaf` for a client.
fn verify_as_client(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &Arc<RootCertStore>,
    now: UnixTime,
) -> Result<(), rustls::Error> {
    // It fails only without a root.
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider())
        .build()
        .map_err(|_| Invalid::UnknownIssuer)?;
    let verified = verifier.verify_client_cert(leaf, intermediates, now);
    verified.map(drop)
}

/// Checks that one of `roots` has certified `leaf` for a server.
fn verify_as_server(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &Arc<RootCertStore>,
    now: UnixTime,
) -> Result<(), rustls::Error> {
    let parsed = ParsedCertificate::try_from(leaf)?;
    rustls::client::verify_server_cert_signed_by_trust_anchor(
        &parsed,
        roots,
        intermediates,
        now,
        algorithms().all,
    )
}

fn algorithms() -> rustls::crypto::WebPkiSupportedAlgorithms {
    ring_provider().signature_verification_algorithms
}

/// The cryptography of all TLS connections, also of those to stores and registries. It has no
/// post-quantum key exchange, for which rustls deprecates it.
#[allow(deprecated)]
pub fn ring_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

#[cfg(test)]
mod tests {
    use milonga_certs::{CertificatePair, ClusterMember, Validity, new_authority, new_leaf};
    use milonga_wire::Role;

    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;
    const VALID: Validity = Validity {
        from_ms: NOW_MS,
        days: 30,
    };

    fn clock(ms: u64) -> Clock {
        Clock::simulated(0, ms)
    }

    fn leaf(authority: &CertificatePair, name: &str) -> CertificatePair {
        new_leaf(
            authority,
            &ClusterMember::new(Role::Server, name.parse().unwrap()),
            VALID,
        )
        .unwrap()
    }

    fn texts<'a>(leaf: &'a CertificatePair, authority: &'a CertificatePair) -> CredentialTexts<'a> {
        CredentialTexts {
            certificate: &leaf.certificate,
            key: &leaf.key,
            authorities: &authority.certificate,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn every_fault_of_credentials_has_its_own_error() {
        let clock_now = clock(NOW_MS);
        let ca = new_authority(ClusterId([1; 16]), VALID).unwrap();
        let other = new_authority(ClusterId([1; 16]), VALID).unwrap();
        let mine = leaf(&ca, "a");
        let yours = leaf(&ca, "b");
        let load = |texts, clock: &Clock| Credentials::from_pem(texts, clock).map(|_| ());

        assert!(load(texts(&mine, &ca), &clock_now).is_ok());
        let swapped = CredentialTexts {
            key: &yours.key,
            ..texts(&mine, &ca)
        };
        assert!(matches!(
            load(swapped, &clock_now),
            Err(CredentialsError::KeyMismatch)
        ));
        assert!(matches!(
            load(texts(&mine, &other), &clock_now),
            Err(CredentialsError::UnknownAuthority { .. })
        ));
        assert!(matches!(
            load(texts(&ca, &ca), &clock_now),
            Err(CredentialsError::Certificate(
                CertificateError::NotMilonga { .. }
            ))
        ));
        let late = clock(NOW_MS + 31 * 86_400_000);
        assert!(matches!(
            load(texts(&mine, &ca), &late),
            Err(CredentialsError::Expired { .. })
        ));
        let early = clock(NOW_MS - 2 * 3_600_000);
        assert!(matches!(
            load(texts(&mine, &ca), &early),
            Err(CredentialsError::NotYetValid { .. })
        ));
        for (certificate, key, authorities) in [
            ("", mine.key.as_str(), ca.certificate.as_str()),
            (&mine.certificate, "", &ca.certificate),
            (&mine.certificate, &mine.key, "x"),
        ] {
            let texts = CredentialTexts {
                certificate,
                key,
                authorities,
            };
            assert!(matches!(
                load(texts, &clock_now),
                Err(CredentialsError::NotPem { .. })
            ));
        }
        let nowhere = CredentialFiles {
            certificate: "/nowhere/a.pem".into(),
            key: "/nowhere/a.key".into(),
            authorities: "/nowhere/ca.pem".into(),
        };
        assert!(matches!(
            Credentials::load(&nowhere, &clock_now),
            Err(CredentialsError::Certificate(
                CertificateError::Missing { .. }
            ))
        ));
    }

    /// TLS-4: a half-written file must not disable a server's certificate.
    #[tokio::test(start_paused = true)]
    async fn bad_new_credentials_leave_the_old_ones_in_place() {
        let clock = clock(NOW_MS);
        let ca = new_authority(ClusterId([1; 16]), VALID).unwrap();
        let mine = leaf(&ca, "a");
        let yours = leaf(&ca, "b");
        let credentials = Credentials::from_pem(texts(&mine, &ca), &clock).unwrap();
        let shown = || credentials.0.current.load().certified.cert[0].clone();
        let first = shown();

        let half = CredentialTexts {
            certificate: &mine.certificate[..100],
            ..texts(&mine, &ca)
        };
        assert!(credentials.reload_pem(half).is_err());
        assert!(matches!(
            credentials.reload_pem(texts(&yours, &ca)),
            Err(CredentialsError::OtherIdentity { .. })
        ));
        assert_eq!(shown(), first);

        let renewed = leaf(&ca, "a");
        credentials.reload_pem(texts(&renewed, &ca)).unwrap();
        assert_ne!(shown(), first);
    }

    /// Lets a new server read the first message of a client that offers `protocol`.
    fn answer_hello(
        credentials: &Credentials,
        protocol: &str,
    ) -> (rustls::ServerConnection, Result<(), rustls::Error>) {
        let peer = Peer::at("a:1".parse().unwrap(), None);
        let config = credentials.client_config(&peer, vec![protocol.into()]);
        let mut client =
            rustls::ClientConnection::new(config.into(), "a".try_into().unwrap()).unwrap();
        let config = credentials.server_config(vec!["milonga/5".into()]);
        let mut server = rustls::ServerConnection::new(config.into()).unwrap();

        let mut hello = vec![];
        client.write_tls(&mut hello).unwrap();
        server.read_tls(&mut hello.as_slice()).unwrap();
        let answered = server.process_new_packets().map(drop);
        (server, answered)
    }

    /// W3: a peer of format 1 is refused in the handshake, before any frame is read.
    #[tokio::test(start_paused = true)]
    async fn a_peer_of_another_format_is_refused_in_the_handshake() {
        let ca = new_authority(ClusterId([1; 16]), VALID).unwrap();
        let credentials =
            Credentials::from_pem(texts(&leaf(&ca, "a"), &ca), &clock(NOW_MS)).unwrap();

        let refused = answer_hello(&credentials, "milonga/1").1.unwrap_err();

        assert!(
            explain(&refused.to_string(), CertificateOwner::Ours)
                .contains("different versions of the protocol")
        );
    }

    /// Regression: a release of rustls chose P-384, which made each handshake slow.
    #[tokio::test(start_paused = true)]
    async fn peers_exchange_their_keys_on_the_cheapest_curve() {
        let ca = new_authority(ClusterId([1; 16]), VALID).unwrap();
        let credentials =
            Credentials::from_pem(texts(&leaf(&ca, "a"), &ca), &clock(NOW_MS)).unwrap();

        let (server, answered) = answer_hello(&credentials, "milonga/5");

        answered.unwrap();
        let group = server.negotiated_key_exchange_group().unwrap();
        assert_eq!(group.name(), rustls::NamedGroup::X25519);
    }

    /// The reasons come from two libraries and the network. These are real examples.
    #[test]
    fn reasons_of_failed_handshakes_say_what_to_do() {
        for (reason, hint) in [
            ("invalid peer certificate: Expired", "certs issue"),
            (
                "invalid peer certificate: certificate expired: verification time 1 (UNIX)",
                "certs issue",
            ),
            ("invalid peer certificate: NotValidYet", "clocks"),
            ("invalid peer certificate: UnknownIssuer", "ca.pem"),
            ("invalid peer certificate: BadSignature", "ca.pem"),
            (
                "certificate does not allow extended key usage for server authentication",
                "--role server",
            ),
            ("peer doesn't support any known protocol", "upgrade"),
            ("other error: it names b, expected a", "it names b"),
        ] {
            for owner in [CertificateOwner::Ours, CertificateOwner::Theirs] {
                let text = explain(reason, owner);
                assert!(text.contains(hint), "{reason}: {text}");
            }
        }
    }
}
