//! The decision about a peer's certificates, for QUIC and for the ports of front ends.
//!
//! It is a function of the chain, of `ca.pem`, of the trust record and of the time. The handshake
//! proves that the peer has the key of the first certificate, and `tls.rs` checks cluster and role.
//!
//! A machine shows one certificate from each of several authorities, all for the same key and
//! name. The first is from the oldest, since other programs may know only that. Members also look
//! at the others, its *twins*. A new authority cannot be signed by the old one instead: the old
//! one's certificate allows no intermediate ones, and Go and OpenSSL enforce that.
//!
//! - TRUST-5 A revoked key is refused, whatever else vouches for it.
//! - TRUST-6 The signature of a retired authority proves nothing, even if `ca.pem` still has it. Of
//!   its certificates only those are accepted that the record keeps, or whose key it has pinned for
//!   the machine that they name.
//!
//! Its tests need the files of machines, and are in `milonga-certs` (`keyring/tests.rs`).

use std::sync::Arc;

use milonga_wire::{ClusterId, ContentDigest, Role, TrustRecord};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{AlertDescription, CertificateError as Invalid, RootCertStore};

use crate::certificates::{Certificate, CertificateSubject, key_of};
use crate::sync::watch;

/// The file in which a process keeps the newest trust record, and its next version.
pub const TRUST_FILES: [&str; 2] = ["trust.json", "trust.json.new"];
/// Certificates after the first among which twins are looked for.
const TWINS_MAX: usize = 16;

/// The trust record of a process. Clones share it, so a new one holds at all its ports at once.
#[derive(Clone, Debug, Default)]
pub struct SharedTrust(watch::Sender<Arc<TrustRecord>>);

impl SharedTrust {
    /// The present record.
    pub fn record(&self) -> Arc<TrustRecord> {
        Arc::clone(&self.0.borrow())
    }

    /// Applies `record`, and has all users read their files and check their connections again.
    pub fn set(&self, record: Arc<TrustRecord>) {
        self.0.send_replace(record);
    }

    /// A receiver of the later calls of [`SharedTrust::set`].
    pub fn subscribe(&self) -> watch::Receiver<Arc<TrustRecord>> {
        self.0.subscribe()
    }
}

/// The reason why a trust record refuses a certificate. Its text continues "the certificate".
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Distrust {
    /// Its key is revoked (TRUST-5).
    #[error(
        "was revoked, or its machine was removed; get a new one with `milonga certs issue`, or a new token with `milonga node token`"
    )]
    Revoked,
    /// Its authority is retired (TRUST-6).
    #[error(
        "is from an authority that the cluster has replaced; get a new one and the new ca.pem with `milonga certs issue` on a machine of the cluster, \
         or join with an empty directory and a new token"
    )]
    Retired,
}

impl Distrust {
    pub(crate) const ALL: [Self; 2] = [Self::Revoked, Self::Retired];

    fn invalid(self) -> Invalid {
        match self {
            Self::Revoked => Invalid::Revoked,
            Self::Retired => Invalid::ApplicationVerificationFailure,
        }
    }

    /// The alert that tells the peer: `certificate_revoked` or `access_denied`.
    pub(crate) fn alert(self) -> AlertDescription {
        self.invalid().into()
    }

    /// The reason that the text of a failed handshake names, if any. For messages only.
    pub fn named_in(text: &str) -> Option<Self> {
        let is_named = |it: &Self| text.ends_with(&rustls::Error::from(*it).to_string());
        Self::ALL.into_iter().find(is_named)
    }
}

impl From<Distrust> for rustls::Error {
    fn from(distrust: Distrust) -> Self {
        distrust.invalid().into()
    }
}

/// Checks that one of the roots has certified a leaf, through intermediate certificates.
pub(crate) type Verify = fn(
    &CertificateDer<'_>,
    &[CertificateDer<'_>],
    &Arc<RootCertStore>,
    UnixTime,
) -> Result<(), rustls::Error>;

/// All that the decision depends on, besides the chain.
pub(crate) struct ChainCheck<'a> {
    pub(crate) cluster: ClusterId,
    pub(crate) record: &'a TrustRecord,
    /// The contents of `ca.pem`.
    pub(crate) authorities: &'a [CertificateDer<'static>],
    pub(crate) now: UnixTime,
    pub(crate) verify: Verify,
}

impl ChainCheck<'_> {
    /// Accepts the peer that has shown `leaf` and `rest`, or gives the reason for its refusal.
    pub(crate) fn accept(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
    ) -> Result<(), rustls::Error> {
        if key_of(leaf).is_some_and(|key| self.record.is_revoked(key)) {
            return Err(Distrust::Revoked.into());
        }

        let roots = self.trusted_roots();
        let Err(error) = (self.verify)(leaf, rest, &roots, self.now) else {
            return Ok(());
        };
        // Any other fault, such as an expiry, is one under every authority.
        let (Ok(shown), rustls::Error::InvalidCertificate(Invalid::UnknownIssuer)) =
            (Certificate::from_der(leaf), &error)
        else {
            return Err(error);
        };

        let is_twin = |der: &&CertificateDer<'_>| {
            Certificate::from_der(der)
                .is_ok_and(|it| it.public_key == shown.public_key && it.subject == shown.subject)
        };
        let mut twins = rest.iter().take(TWINS_MAX).filter(is_twin);
        if twins.any(|twin| (self.verify)(twin, &[], &roots, self.now).is_ok()) {
            return Ok(());
        }

        self.accept_retired(leaf, &shown, error)
    }

    /// TRUST-6. Fails with `unknown` if no retired authority can have issued the certificate.
    fn accept_retired(
        &self,
        leaf: &[u8],
        shown: &Certificate,
        unknown: rustls::Error,
    ) -> Result<(), rustls::Error> {
        let CertificateSubject::Member(holder) = &shown.subject else {
            return Err(unknown);
        };
        if self.record.retired.is_empty() || holder.cluster != self.cluster {
            return Err(unknown);
        }

        let is_pinned =
            holder.role == Role::Machine && self.record.is_key_of(&holder.name, shown.key());
        let is_valid =
            (shown.not_before..=shown.not_after).contains(&self.now.as_secs().cast_signed());
        if is_valid && (is_pinned || self.record.keeps(ContentDigest::of_record(leaf))) {
            Ok(())
        } else {
            Err(Distrust::Retired.into())
        }
    }

    /// The authorities in `ca.pem` and in the record, without the retired ones.
    fn trusted_roots(&self) -> Arc<RootCertStore> {
        let listed = self.record.authorities.iter();
        let listed = listed.map(|it| CertificateDer::from(it.certificate.as_slice()));
        let in_file = self.authorities.iter();
        let all = in_file.map(|it| CertificateDer::from(&**it)).chain(listed);

        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(
            all.filter(|der| !key_of(der).is_some_and(|key| self.record.is_retired(key))),
        );
        Arc::new(roots)
    }
}
