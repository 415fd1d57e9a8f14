//! Reader of certificates. `milonga-certs` issues them; nodes only read their own and those of
//! peers.
//!
//! - CERT-1 A certificate names its holder in one URI, `milonga://<cluster>/<role>/<name>`; the
//!   authority's URI has the cluster alone. For writers, `/<stream>,<stream>…` may follow, which
//!   limits them to these streams. All other contents are ignored for access.
//!
//! Except for `fs.rs`, this is the only file here that accesses files.
//!
//! Source: RFC 5280, section 4.1 (the fields and their order).

use std::fs;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use milonga_wire::{Caller, ClusterId, InvalidName, Role};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// Scheme of the URIs.
pub const SCHEME: &str = "milonga://";
const STREAMS_MAX: usize = 64;

/// Last second of the year 9999, the latest end of any certificate.
const LATEST: u64 = 253_402_300_799;

/// DER tags.
const BOOLEAN: u8 = 0x01;
const OCTET_STRING: u8 = 0x04;
const OBJECT_IDENTIFIER: u8 = 0x06;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
/// Context-specific tags, of parts of a certificate and of its alternative names.
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;
const DNS_NAME: u8 = 0x82;
const URI: u8 = 0x86;
const IP_ADDRESS: u8 = 0x87;
/// Identifiers of the extensions read here: the common prefix, then the last number of each.
const EXTENSION: [u8; 2] = [0x55, 0x1d];
const SUBJECT_KEY_IDENTIFIER: u8 = 14;
const SUBJECT_ALT_NAME: u8 = 17;
const BASIC_CONSTRAINTS: u8 = 19;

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
    /// Invalid stream names, or streams for a role other than writer.
    #[error(
        "`{stream}` cannot be one of a {role}'s streams; expected up to {STREAMS_MAX} names of letters, digits and -._~:@/ for a writer"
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

/// Attribute of a distinguished name. Its tag states the type of its text, and must be preserved:
/// names are compared byte by byte.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NameAttribute {
    /// Object identifier of its type.
    pub kind: Vec<u64>,
    /// The DER tag of its value.
    pub tag: u8,
    /// Its value.
    pub text: String,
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
    /// Distinguished name of its holder.
    pub name: Vec<NameAttribute>,
    /// The same in DER. Members find their issuer by it, byte for byte.
    pub name_der: Vec<u8>,
    /// Distinguished name of its issuer, in DER.
    pub issuer_der: Vec<u8>,
    /// Its public key with the algorithm, in DER.
    pub public_key: Vec<u8>,
    /// Identifier of its key, if given.
    pub key_id: Option<Vec<u8>>,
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
        let not_x509 = || CertificateError::not_milonga("it is not an X.509 certificate");
        let fields = CertificateFields::read(der).ok_or_else(not_x509)?;
        let (mut uris, mut hosts) = (vec![], vec![]);
        for (tag, name) in &fields.alternative_names {
            match *tag {
                DNS_NAME => hosts.extend(std::str::from_utf8(name).map(str::to_owned)),
                URI => uris.extend(std::str::from_utf8(name)),
                IP_ADDRESS => hosts.extend(address_of(name).map(|it| it.to_string())),
                _ => {} // Names of other kinds are ignored.
            }
        }
        let mut ours = uris.into_iter().filter_map(|uri| uri.strip_prefix(SCHEME));
        let (Some(identity), None) = (ours.next(), ours.next()) else {
            let why = format!("it does not carry exactly one {SCHEME}… name");
            return Err(CertificateError::not_milonga(why));
        };
        let issuer = distinguished_name(fields.issuer).ok_or_else(not_x509)?;
        let issuer = issuer.iter().map(NameAttribute::to_string);
        Ok(Self {
            subject: subject_of(identity, fields.is_authority)?,
            hosts,
            not_before: fields.not_before,
            not_after: fields.not_after,
            issuer: issuer.collect::<Vec<_>>().join(", "),
            name: distinguished_name(fields.subject).ok_or_else(not_x509)?,
            name_der: fields.subject.to_vec(),
            issuer_der: fields.issuer.to_vec(),
            public_key: fields.public_key.to_vec(),
            key_id: fields.key_id.map(<[u8]>::to_vec),
        })
    }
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
        is_name && *index < STREAMS_MAX && caller.role == Role::Writer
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

impl std::fmt::Display for NameAttribute {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let short = match self.kind.as_slice() {
            [2, 5, 4, 3] => "CN",
            [2, 5, 4, 6] => "C",
            [2, 5, 4, 7] => "L",
            [2, 5, 4, 8] => "ST",
            [2, 5, 4, 10] => "O",
            [2, 5, 4, 11] => "OU",
            other => {
                let numbers: Vec<String> = other.iter().map(ToString::to_string).collect();
                return write!(f, "{}={}", numbers.join("."), self.text);
            }
        };
        write!(f, "{short}={}", self.text)
    }
}

/// Unread rest of the content of a DER value.
struct Der<'a>(&'a [u8]);

impl<'a> Der<'a> {
    /// Takes the next value: its tag and its content. None at the end, or if it is incomplete.
    fn next(&mut self) -> Option<(u8, &'a [u8])> {
        let (&tag, rest) = self.0.split_first()?;
        let (&first, rest) = rest.split_first()?;
        let (length, rest) = match first {
            0..=0x7f => (usize::from(first), rest),
            // Lengths of one to three bytes, which suffices for any certificate.
            0x81..=0x83 => {
                let (bytes, rest) = rest.split_at_checked(usize::from(first & 0x7f))?;
                let length = bytes
                    .iter()
                    .fold(0, |length, byte| length << 8 | usize::from(*byte));
                (length, rest)
            }
            _ => return None, // Not a DER length, or out of bounds.
        };
        let (content, rest) = rest.split_at_checked(length)?;
        self.0 = rest;
        Some((tag, content))
    }

    /// Takes the next value, which must have this tag.
    fn take(&mut self, tag: u8) -> Option<&'a [u8]> {
        let (found, content) = self.next()?;
        (found == tag).then_some(content)
    }

    /// Takes the next value if it has this tag.
    fn take_if(&mut self, tag: u8) -> Option<&'a [u8]> {
        if self.0.first() == Some(&tag) {
            self.take(tag)
        } else {
            None
        }
    }

    /// Values in a sequence or set, which must all be complete.
    fn all(mut self) -> Option<Vec<(u8, &'a [u8])>> {
        let mut values = vec![];
        while !self.0.is_empty() {
            values.push(self.next()?);
        }
        Some(values)
    }
}

struct CertificateFields<'a> {
    issuer: &'a [u8],
    not_before: i64,
    not_after: i64,
    subject: &'a [u8],
    public_key: &'a [u8],
    is_authority: bool,
    alternative_names: Vec<(u8, &'a [u8])>,
    key_id: Option<&'a [u8]>,
}

impl<'a> CertificateFields<'a> {
    fn read(der: &'a [u8]) -> Option<Self> {
        let mut signed = Der(Der(der).take(SEQUENCE)?);
        let mut fields = Der(signed.take(SEQUENCE)?);
        fields.take_if(VERSION);
        fields.next()?; // Its serial number.
        fields.take(SEQUENCE)?; // The algorithm of its signature.
        let issuer = fields.take(SEQUENCE)?;
        let mut times = Der(fields.take(SEQUENCE)?);
        let (not_before, not_after) = (parse_time(times.next()?)?, parse_time(times.next()?)?);
        let subject = fields.take(SEQUENCE)?;
        let from_key = fields.0;
        fields.take(SEQUENCE)?;
        let public_key = &from_key[..from_key.len() - fields.0.len()];
        let mut found = Self {
            issuer,
            not_before,
            not_after,
            subject,
            public_key,
            is_authority: false,
            alternative_names: vec![],
            key_id: None,
        };
        for (tag, content) in fields.all()? {
            if tag == EXTENSIONS {
                let extensions = Der(Der(content).take(SEQUENCE)?).all()?;
                for (_, extension) in extensions {
                    found.extend(Der(extension))?;
                }
            }
        }
        Some(found)
    }

    fn extend(&mut self, mut extension: Der<'a>) -> Option<()> {
        let id = extension.take(OBJECT_IDENTIFIER)?;
        extension.take_if(BOOLEAN); // The `critical` flag.
        let mut value = Der(extension.take(OCTET_STRING)?);
        let Some(&[id]) = id.strip_prefix(&EXTENSION) else {
            return Some(());
        };
        match id {
            BASIC_CONSTRAINTS => {
                let is_authority = Der(value.take(SEQUENCE)?).take_if(BOOLEAN);
                self.is_authority = is_authority.is_some_and(|is| is != [0]);
            }
            SUBJECT_ALT_NAME => {
                let names = Der(value.take(SEQUENCE)?).all()?;
                self.alternative_names.extend(names);
            }
            SUBJECT_KEY_IDENTIFIER => self.key_id = Some(value.take(OCTET_STRING)?),
            _ => {} // Other extensions do not identify the holder.
        }
        Some(())
    }
}

fn distinguished_name(content: &[u8]) -> Option<Vec<NameAttribute>> {
    let mut attributes = vec![];
    for (tag, set) in Der(content).all()? {
        for (_, attribute) in Der(set).all()? {
            let mut parts = Der(attribute);
            let kind = numbers(parts.take(OBJECT_IDENTIFIER)?)?;
            let (text_tag, text) = parts.next().filter(|_| tag == SET)?;
            attributes.push(NameAttribute {
                kind,
                tag: text_tag,
                text: String::from_utf8_lossy(text).into_owned(),
            });
        }
    }
    Some(attributes)
}

/// Decodes an object identifier. Its first two numbers are encoded as one.
fn numbers(identifier: &[u8]) -> Option<Vec<u64>> {
    let mut numbers = vec![0];
    let mut number = 0_u64;
    for byte in identifier {
        number = number.checked_mul(128)? | u64::from(byte & 0x7f);
        if byte & 0x80 == 0 {
            numbers.push(std::mem::take(&mut number));
        }
    }
    let first = numbers.get(1)? / 40;
    numbers[0] = first.min(2);
    numbers[1] -= numbers[0] * 40;
    Some(numbers)
}

/// Parses `YYMMDDhhmmssZ`, from 1950 on, or `YYYYMMDDhhmmssZ`, into seconds since 1970.
fn parse_time((tag, text): (u8, &[u8])) -> Option<i64> {
    let text = std::str::from_utf8(text).ok()?;
    let century = match tag {
        UTC_TIME if text < "50" => "20",
        UTC_TIME => "19",
        GENERALIZED_TIME => "",
        _ => return None, // Not a time.
    };
    let digits = century.to_owned() + text.strip_suffix('Z')?;
    let is_whole = digits.len() == 14 && digits.bytes().all(|byte| byte.is_ascii_digit());
    let part = |from: usize| &digits[from..from + 2];
    let text = is_whole.then(|| {
        let [month, day, hour, minute, second] = [4, 6, 8, 10, 12].map(part);
        format!("{}-{month}-{day}T{hour}:{minute}:{second}Z", &digits[..4])
    })?;
    let time = humantime::parse_rfc3339(&text).ok()?;
    i64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_secs()).ok()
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

/// Reads a private key. Only its owner may have access; if that is root, its group may
/// read it, too, as for mounted secrets.
///
/// # Errors
/// [`CertificateError::Exposed`], and those of [`read`].
pub fn read_key(path: &Path, hint: &'static str) -> Result<String, CertificateError> {
    let found = fs::metadata(path).map_err(|why| file_error(path, why, hint))?;
    let others = if found.uid() == 0 { 0o037 } else { 0o077 };
    if found.mode() & others != 0 {
        return Err(CertificateError::Exposed {
            path: path.to_path_buf(),
            mode: found.mode() & 0o777,
        });
    }
    read(path, hint)
}

/// Converts an I/O error on `path`.
pub fn file_error(path: &Path, why: io::Error, hint: &'static str) -> CertificateError {
    let path = path.to_path_buf();
    match why.kind() {
        io::ErrorKind::NotFound => CertificateError::Missing { path, hint },
        _ => CertificateError::File { path, why },
    }
}
