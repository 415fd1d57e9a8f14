//! Reader of certificates. `milonga-certs` issues them; nodes only read their own and those of
//! peers.
//!
//! - CERT-1 A certificate names its holder in one URI, `milonga://<cluster>/<role>/<name>`; the
//!   authority's URI has the cluster alone. For writers, `/<stream>,<stream>…` may follow, which
//!   limits them to these streams. All other contents are ignored for access.
//!
//! Source: RFC 5280, "Subject Alternative Name" and "Basic Constraints".

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use milonga_wire::{Caller, ClusterId, InvalidName, KeyDigest, Revocation, Role};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::extensions::{GeneralName, ParsedExtension, X509Extension};
use x509_parser::oid_registry::OID_X509_EXT_BASIC_CONSTRAINTS;

use crate::fs::{ExposedSecret, check_private, decode_text, open_regular};

/// Scheme of the URIs.
pub const SCHEME: &str = "milonga://";
const STREAMS_MAX: usize = 64;

/// Last second of the year 9999, the latest end of any certificate.
const LATEST: u64 = 253_402_300_799;

/// Error of a certificate or key that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The file does not exist.
    #[error("there is no {}; {hint}", path.display())]
    Missing {
        /// Path of the file.
        path: PathBuf,
        /// Instructions for the user.
        hint: &'static str,
    },
    /// The file cannot be read or written.
    #[error("cannot use {}: {why}; check its owner and permissions", path.display())]
    File {
        /// Path of the file.
        path: PathBuf,
        /// Error of the operating system.
        why: io::Error,
    },
    /// Other users may have copied the key.
    #[error("{} is a private key that others can read (mode {mode:o}); try `chmod 600` on it", path.display())]
    Exposed {
        /// Path of the file.
        path: PathBuf,
        /// Its permissions.
        mode: u32,
    },
    /// The text holds no certificate or key.
    #[error("no {expected} in PEM form: {why}")]
    NotPem {
        /// The expected content.
        expected: &'static str,
        /// The fault.
        why: String,
    },
    /// A certificate, but not of a member of a Milonga cluster.
    #[error(
        "not a milonga certificate: {why}; issue one with `milonga certs issue --role … --name …`"
    )]
    NotMilonga {
        /// The fault.
        why: String,
    },
    /// Invalid stream names, or streams for a role other than reader or writer.
    #[error(
        "`{stream}` cannot be one of a {role}'s streams; expected up to {STREAMS_MAX} names of letters, digits and -._~:@/ for a reader or writer"
    )]
    BadStream {
        /// The rejected name.
        stream: String,
        /// Role of the certificate.
        role: Role,
    },
}

impl CertificateError {
    /// Makes a [`CertificateError::NotMilonga`].
    pub fn not_milonga(why: impl ToString) -> Self {
        Self::NotMilonga {
            why: why.to_string(),
        }
    }
}

/// Holder of a certificate.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum CertificateSubject {
    /// The authority of a cluster.
    Authority(ClusterId),
    /// Member of a cluster.
    Member(Caller),
}

/// Relevant fields of a certificate. Reading them proves nothing: see `tls.rs`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Certificate {
    /// Holder of the certificate (CERT-1).
    pub subject: CertificateSubject,
    /// Host names and addresses in it.
    pub hosts: Vec<String>,
    /// Start of its validity, in seconds since 1970.
    pub not_before: i64,
    /// Last second of its validity.
    pub not_after: i64,
    /// Distinguished name of its issuer, as text.
    pub issuer: String,
    /// Distinguished name of its holder, in DER. Members find their issuer by it, byte for byte.
    pub name_der: Vec<u8>,
    /// Distinguished name of its issuer, in DER.
    pub issuer_der: Vec<u8>,
    /// Its public key with the algorithm, in DER.
    pub public_key: Vec<u8>,
}

impl Certificate {
    /// Reads the first certificate in a PEM text.
    ///
    /// # Errors
    /// [`CertificateError::NotPem`], and those of [`Certificate::from_der`].
    pub fn from_pem(pem: &str) -> Result<Self, CertificateError> {
        Self::from_der(&first_certificate(pem)?)
    }

    /// Reads a certificate in DER.
    ///
    /// # Errors
    /// [`CertificateError::NotMilonga`] or [`CertificateError::BadStream`].
    pub fn from_der(der: &[u8]) -> Result<Self, CertificateError> {
        let (_, parsed) = x509_parser::parse_x509_certificate(der).map_err(not_x509)?;
        let names = parsed.subject_alternative_name().map_err(not_x509)?;
        let constraints = parsed
            .get_extension_unique(&OID_X509_EXT_BASIC_CONSTRAINTS)
            .map_err(not_x509)?;
        let is_authority = match constraints.map(X509Extension::parsed_extension) {
            None => false,
            Some(ParsedExtension::BasicConstraints(constraints)) => constraints.ca,
            Some(_) => return Err(not_x509("its basic constraints are malformed")),
        };

        let mut uris = vec![];
        let mut hosts = vec![];
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            match *name {
                GeneralName::DNSName(host) => hosts.push(host.to_owned()),
                GeneralName::URI(uri) => uris.push(uri),
                GeneralName::IPAddress(bytes) => {
                    hosts.extend(address_of(bytes).map(|address| address.to_string()));
                }
                _ => {} // Names of other kinds are ignored.
            }
        }
        let mut ours = uris.into_iter().filter_map(|uri| uri.strip_prefix(SCHEME));
        let (Some(identity), None) = (ours.next(), ours.next()) else {
            let why = format!("it does not carry exactly one {SCHEME}… name");
            return Err(CertificateError::not_milonga(why));
        };
        Ok(Self {
            subject: subject_of(identity, is_authority)?,
            hosts,
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            issuer: parsed.issuer().to_string(),
            name_der: parsed.subject().as_raw().to_vec(),
            issuer_der: parsed.issuer().as_raw().to_vec(),
            public_key: parsed.public_key().raw.to_vec(),
        })
    }

    /// The digest of its public key.
    pub fn key(&self) -> KeyDigest {
        KeyDigest::of(&self.public_key)
    }
}

/// The entry that revokes a certificate in DER, which any authority may have issued. Its holder is
/// the distinguished name.
///
/// # Errors
/// [`CertificateError::NotMilonga`] if it is no certificate, or that of an authority.
pub fn revocation_of(der: &[u8]) -> Result<Revocation, CertificateError> {
    const HOLDER_CHARS_MAX: usize = 128;
    let (_, parsed) = x509_parser::parse_x509_certificate(der).map_err(not_x509)?;
    if parsed.is_ca() {
        return Err(CertificateError::not_milonga("it belongs to an authority"));
    }

    let holder = parsed.subject().to_string();
    Ok(Revocation {
        key: KeyDigest::of(parsed.public_key().raw),
        holder: holder.chars().take(HOLDER_CHARS_MAX).collect(),
        not_after: parsed.validity().not_after.timestamp(),
    })
}

fn not_x509(why: impl std::fmt::Display) -> CertificateError {
    CertificateError::not_milonga(format!("it is not an X.509 certificate ({why})"))
}

/// The first certificate in a PEM text, in DER.
///
/// # Errors
/// [`CertificateError::NotPem`].
pub fn first_certificate(pem: &str) -> Result<CertificateDer<'static>, CertificateError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|error| CertificateError::NotPem {
        expected: "certificate",
        why: error.to_string(),
    })
}

/// The certificates in a PEM text, in DER. Malformed ones are left out.
pub fn all_certificates(pem: &str) -> Vec<CertificateDer<'static>> {
    let all = CertificateDer::pem_slice_iter(pem.as_bytes());
    all.flatten().collect()
}

/// The digest of the public key in any certificate, in DER.
pub fn key_of(der: &[u8]) -> Option<KeyDigest> {
    let (_, parsed) = x509_parser::parse_x509_certificate(der).ok()?;
    Some(KeyDigest::of(parsed.public_key().raw))
}

/// Parses the URI (CERT-1).
fn subject_of(identity: &str, is_authority: bool) -> Result<CertificateSubject, CertificateError> {
    let parts: Vec<&str> = identity.splitn(4, '/').collect();
    let invalid = |error: InvalidName| CertificateError::not_milonga(error);
    match (parts.as_slice(), is_authority) {
        ([cluster], true) => Ok(CertificateSubject::Authority(
            cluster.parse().map_err(invalid)?,
        )),
        ([cluster, role, name, streams @ ..], false) => {
            let cluster = cluster.parse().map_err(invalid)?;
            let role = role.parse().map_err(invalid)?;
            let mut caller = Caller::new(cluster, role, name.parse().map_err(invalid)?);
            let streams = streams.iter().flat_map(|names| names.split(','));
            caller.streams = streams.map(str::to_owned).collect();
            check_streams(&caller)?;
            Ok(CertificateSubject::Member(caller))
        }
        _ => Err(CertificateError::not_milonga(format!(
            "{SCHEME}{identity} names no member"
        ))),
    }
}

/// Checks that a certificate can contain the streams of `caller`.
///
/// # Errors
/// [`CertificateError::BadStream`].
pub fn check_streams(caller: &Caller) -> Result<(), CertificateError> {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-._~:@/".contains(letter);
    let is_right = |(index, name): &(usize, &String)| {
        let is_name = !name.is_empty() && name.chars().all(is_plain);
        is_name && *index < STREAMS_MAX && matches!(caller.role, Role::Reader | Role::Writer)
    };
    let mut streams = caller.streams.iter().enumerate();
    match streams.find(|stream| !is_right(stream)) {
        Some((_, stream)) => Err(CertificateError::BadStream {
            stream: stream.clone(),
            role: caller.role,
        }),
        None => Ok(()),
    }
}

fn address_of(bytes: &[u8]) -> Option<IpAddr> {
    let four = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    four.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

/// Formats seconds since 1970 as RFC 3339.
pub fn moment_text(seconds: i64) -> String {
    let since = Duration::from_secs(u64::try_from(seconds).unwrap_or(0).min(LATEST));
    humantime::format_rfc3339_seconds(UNIX_EPOCH + since).to_string()
}

/// SHA-256 of `bytes`.
pub fn digest(bytes: &[u8]) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref());
    out
}

/// Reads a text file. `hint` tells the user what to do if it is missing.
///
/// # Errors
/// [`CertificateError::Missing`] or [`CertificateError::File`].
pub fn read(path: &Path, hint: &'static str) -> Result<String, CertificateError> {
    crate::fs::read_regular(path).map_err(|why| file_error(path, why, hint))
}

/// Reads a private key, unless it fails [`check_private`].
///
/// # Errors
/// [`CertificateError::Exposed`], and those of [`read`].
pub fn read_key(path: &Path, hint: &'static str) -> Result<String, CertificateError> {
    let text = open_regular(path).and_then(|file| {
        check_private(&file)?;
        io::read_to_string(decode_text(file))
    });
    text.map_err(|why| file_error(path, why, hint))
}

/// Converts an I/O error on `path`.
pub fn file_error(path: &Path, why: io::Error, hint: &'static str) -> CertificateError {
    let path = path.to_path_buf();
    match why.downcast() {
        Ok(ExposedSecret { mode }) => CertificateError::Exposed { path, mode },
        Err(why) if why.kind() == io::ErrorKind::NotFound => {
            CertificateError::Missing { path, hint }
        }
        Err(why) => CertificateError::File { path, why },
    }
}
