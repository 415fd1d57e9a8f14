//! The certificates of a port: its own, the cluster's authorities, and those for users.
//!
//! Each of the three is replaced on its own, so a faulty file holds up no revocation in another.
//!
//! - AUTH-30 A certificate of an authority for users proves a user's name, and never a role in the
//!   cluster, whatever else it holds.
//! - AUTH-31 A port with TLS serves no anonymous client.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use milonga_host::certificates::key_of;
use milonga_host::sync::watch;
use milonga_host::tls::{CredentialTexts, CredentialsError, verified_member};
use milonga_host::{Clock, Credentials, Distrust, SharedTrust};
use milonga_wire::Caller;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::crypto::ring::cipher_suite;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{self, CertificateError, RootCertStore, ServerConfig};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

use super::expiry::CertificateExpiry;
use super::verifier::PortVerifier;
use crate::login::CertifiedName;

/// The part of a certificate that names its user.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum UserNameField {
    /// The only common name of the subject, as in etcd.
    Common,
    /// The first DNS name.
    Dns,
    /// The only URI that begins with `spiffe://`, as a whole.
    Spiffe,
}

/// The reason why certificates are not used. The former ones stay in use (TLS-4).
#[derive(Debug, thiserror::Error)]
pub enum PortCertificateError {
    /// The front end's credentials in the cluster are faulty.
    #[error(transparent)]
    Cluster(#[from] CredentialsError),
    /// The text has no certificate, or a malformed one.
    #[error("expected X.509 certificates in PEM")]
    Malformed,
    /// The key is malformed, of another kind, or not that of the certificate.
    #[error(
        "the key does not fit; expected that of the first certificate, in PEM without a passphrase: RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519"
    )]
    UnusableKey,
    /// The port's certificate has expired, or is not valid yet.
    #[error("the certificate is valid only from {0}; renew it, or check this machine's clock")]
    OutOfDate(String),
}

/// The certificates of a port. Clones share them. New ones hold at once for new connections, and
/// end those whose certificate is no longer accepted (TLS-5).
#[derive(Clone)]
pub struct PortCertificates {
    credentials: Credentials,
    provider: Arc<CryptoProvider>,
    clock: Clock,
    current: watch::Sender<LoadedCertificates>,
}

struct LoadedCertificates {
    /// Shown in place of the cluster's certificate.
    own: Option<(Arc<SingleCertAndKey>, CertificateExpiry)>,
    /// The day of the last warning about its expiry.
    warned_day: AtomicI64,
    members: Arc<RootCertStore>,
    users: Option<(Arc<RootCertStore>, UserNameField)>,
}

impl PortCertificates {
    /// A port that shows the certificate in `cluster`, and accepts the members of that cluster.
    ///
    /// # Errors
    /// [`PortCertificateError`].
    pub fn new(cluster: CredentialTexts<'_>, clock: &Clock) -> Result<Self, PortCertificateError> {
        let credentials = Credentials::from_pem(cluster, clock)?;
        let mut provider = CryptoProvider::clone(credentials.http_config().crypto_provider());
        provider.cipher_suites.extend([
            cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
            cipher_suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
            cipher_suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
        ]);

        Ok(Self {
            credentials,
            provider: Arc::new(provider),
            clock: clock.clone(),
            current: watch::Sender::new(LoadedCertificates {
                own: None,
                warned_day: AtomicI64::new(0),
                members: parse_authorities(cluster.authorities)?,
                users: None,
            }),
        })
    }

    /// Checks clients by the record in `trust`, too. Call it before the port opens.
    pub fn share_trust(&self, trust: SharedTrust) {
        self.credentials.share_trust(trust);
    }

    /// Replaces the front end's certificate of the cluster, and the cluster's authorities.
    ///
    /// # Errors
    /// [`PortCertificateError`].
    pub fn set_cluster(&self, cluster: CredentialTexts<'_>) -> Result<(), PortCertificateError> {
        self.credentials.reload_pem(cluster)?;
        let members = parse_authorities(cluster.authorities)?;
        self.current.send_modify(|it| it.members = members);
        Ok(())
    }

    /// Shows `chain` to clients: a certificate of any authority, followed by intermediate ones.
    ///
    /// # Errors
    /// [`PortCertificateError`].
    pub fn set_own(&self, chain: &str, key: &str) -> Result<(), PortCertificateError> {
        let chain = parse_certificates(chain)?;
        let (_, leaf) =
            parse_x509_certificate(&chain[0]).map_err(|_| PortCertificateError::Malformed)?;

        let valid = leaf.validity().clone();
        let now = (self.clock.wall_ms() / 1_000).cast_signed();
        if !(valid.not_before.timestamp()..=valid.not_after.timestamp()).contains(&now) {
            return Err(PortCertificateError::OutOfDate(format!(
                "{} to {}",
                valid.not_before, valid.not_after
            )));
        }

        // The parser's errors could quote the key.
        let own = PrivateKeyDer::from_pem_slice(key.as_bytes())
            .ok()
            .and_then(|key| CertifiedKey::from_der(chain.clone(), key, &self.provider).ok())
            .ok_or(PortCertificateError::UnusableKey)?;
        self.current
            .send_modify(|it| it.own = Some((Arc::new(own.into()), CertificateExpiry::of(&leaf))));
        Ok(())
    }

    /// Reports the expiry of the certificate that [`Self::set_own`] last accepted, under `name`:
    /// in metrics, and in a daily warning once a renewal is due.
    pub fn report_expiry(&self, name: &str) {
        let current = self.current.borrow();
        if let Some((_, expiry)) = current.own {
            let now = (self.clock.wall_ms() / 1_000).cast_signed();
            expiry.report(name, now, &current.warned_day);
        }
    }

    /// Accepts the certificates of `authorities` as proofs of the user that `field` names.
    ///
    /// # Errors
    /// [`PortCertificateError::Malformed`].
    pub fn set_user_authorities(
        &self,
        authorities: &str,
        field: UserNameField,
    ) -> Result<(), PortCertificateError> {
        let users = parse_authorities(authorities)?;
        self.current
            .send_modify(|it| it.users = Some((users, field)));
        Ok(())
    }

    /// The holder of the cluster's certificate, if the port shows that, and it names no host.
    pub(super) fn lacks_host_name(&self) -> Option<Caller> {
        let lacks = self.current.borrow().own.is_none() && self.credentials.hosts().is_empty();
        lacks.then(|| self.credentials.identity())
    }

    /// The settings of one handshake. Sessions are not resumed (TLS-3).
    pub(super) fn server_config(&self, is_certificate_optional: bool) -> ServerConfig {
        let usual = self.credentials.http_config();
        let current = self.current.borrow();
        let port = self.clone();
        let verifier = PortVerifier {
            usual: self.verifier(current.members.clone(), is_certificate_optional),
            check: Box::new(move |leaf, rest| port.verify(leaf, rest).map(drop)),
        };

        let mut config =
            ServerConfig::builder_with_details(self.provider.clone(), usual.time_provider)
                .with_safe_default_protocol_versions()
                .expect("there are suites of each version")
                .with_client_cert_verifier(Arc::new(verifier))
                .with_cert_resolver(usual.cert_resolver);

        if let Some((own, _)) = &current.own {
            config.cert_resolver = own.clone();
        }
        config.alpn_protocols = usual.alpn_protocols;
        config.session_storage = usual.session_storage;
        config.send_tls13_tickets = usual.send_tls13_tickets;
        config
    }

    /// The identity of a client that has proved the key of `chain`, or the reason for a refusal.
    pub(super) fn identify(&self, chain: &[CertificateDer<'_>]) -> Result<CertifiedName, String> {
        let (leaf, rest) = chain.split_first().ok_or("there is no certificate")?;
        // AUTH-30.
        if let Some(field) = self.verify(leaf, rest).map_err(|why| explain(&why))? {
            return field.read(leaf).map(CertifiedName::User).ok_or_else(|| {
                format!("the certificate has no single name of the kind {field:?}")
            });
        }

        verified_member(chain)
            .map(|it| match it.role {
                milonga_wire::Role::User => CertifiedName::User(it.name.as_str().into()),
                _ => CertifiedName::Member(Arc::new(it)),
            })
            .ok_or_else(|| "the certificate names no member of this cluster".to_owned())
    }

    /// Checks a client's certificates. For those of an authority for users, it returns the field
    /// with the name.
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
    ) -> Result<Option<UserNameField>, rustls::Error> {
        let record = self.credentials.trust().record();
        if key_of(leaf).is_some_and(|key| record.is_revoked(key)) {
            return Err(Distrust::Revoked.into());
        }

        let as_member = || self.credentials.check_client(leaf, rest).map(|()| None);
        let Some((users, field)) = self.current.borrow().users.clone() else {
            return as_member();
        };
        let now = UnixTime::since_unix_epoch(Duration::from_millis(self.clock.wall_ms()));
        match self
            .verifier(users, false)
            .verify_client_cert(leaf, rest, now)
        {
            Ok(_) => Ok(Some(field)),
            Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => as_member(),
            Err(why) => as_member().or(Err(why)),
        }
    }

    /// Identifies a client. The future gives the reason once that no longer holds (TLS-5).
    pub(super) fn admit(
        self,
        chain: Vec<CertificateDer<'static>>,
    ) -> Result<(CertifiedName, impl Future<Output = String> + Send), String> {
        let mut reloads = self.current.subscribe();
        let mut records = self.credentials.trust().subscribe();
        let name = self.identify(&chain)?;
        let first = name.clone();

        let distrusted = async move {
            loop {
                let changed = tokio::select! {
                    biased;
                    changed = records.changed() => changed,
                    changed = reloads.changed() => changed,
                };
                changed.expect("this future holds a sender of each");
                match self.identify(&chain) {
                    Ok(name) if name == first => {}
                    Ok(_) => return "its authority has another purpose now".to_owned(),
                    Err(why) => return why,
                }
            }
        };
        Ok((name, distrusted))
    }

    fn verifier(
        &self,
        roots: Arc<RootCertStore>,
        is_optional: bool,
    ) -> Arc<dyn ClientCertVerifier> {
        let mut builder = WebPkiClientVerifier::builder_with_provider(roots, self.provider.clone())
            .clear_root_hint_subjects();
        if is_optional {
            builder = builder.allow_unauthenticated();
        }
        builder.build().expect("there is at least one authority")
    }
}

impl UserNameField {
    fn read(self, der: &[u8]) -> Option<String> {
        let (_, certificate) = parse_x509_certificate(der).ok()?;
        let extension = certificate.subject_alternative_name().ok()?;
        let mut others = extension
            .iter()
            .flat_map(|it| &it.value.general_names)
            .filter_map(|name| match (self, name) {
                (Self::Dns, GeneralName::DNSName(host)) => Some(*host),
                (Self::Spiffe, GeneralName::URI(uri)) if uri.starts_with("spiffe://") => Some(*uri),
                _ => None,
            });

        let name = match self {
            Self::Common => only(certificate.subject().iter_common_name())?
                .as_str()
                .ok()?,
            Self::Dns => others.next()?,
            Self::Spiffe => only(others)?,
        };
        (!name.is_empty() && !name.contains(char::is_control)).then(|| name.to_owned())
    }
}

/// The text of a failed handshake, in words of its own if the trust record has refused the client.
pub(super) fn explain(why: &impl ToString) -> String {
    let text = why.to_string();
    Distrust::named_in(&text).map_or(text, |it| format!("the certificate {it}"))
}

fn only<T>(mut all: impl Iterator<Item = T>) -> Option<T> {
    all.next().filter(|_| all.next().is_none())
}

/// Returns at least one certificate.
fn parse_certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, PortCertificateError> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    all.ok()
        .filter(|it| !it.is_empty())
        .ok_or(PortCertificateError::Malformed)
}

fn parse_authorities(pem: &str) -> Result<Arc<RootCertStore>, PortCertificateError> {
    let mut roots = RootCertStore::empty();
    for authority in parse_certificates(pem)? {
        roots
            .add(authority)
            .map_err(|_| PortCertificateError::Malformed)?;
    }
    Ok(Arc::new(roots))
}
