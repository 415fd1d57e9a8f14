//! Certificate authority of a cluster: issues certificates as PEM texts, and stores them in files.
//!
//! ```text
//! DIR/ca.pem   the authority: every member needs it        DIR/<name>.pem   a member's certificate
//! DIR/ca.key   its key: keep it where certificates are     DIR/<name>.key   its key
//!              issued, and nowhere else
//! ```
//! `milonga_host::certificates` reads the certificates issued here (CERT-1).
//!
//! - CERT-2 Every authority has a unique subject, so that a foreign one is reported as foreign, not
//!   as forged.
//! - CERT-3 An authority that is made in a directory, and its members, have keys on the curve
//!   P-256: Java 11 and gRPC libraries based on `BoringSSL` fail with Ed25519. Members of an
//!   Ed25519 authority, as in simulations and older clusters, have such keys, too, except front
//!   ends.
//!
//! `rotation.rs` replaces an authority whose key is in one place. On machines, `keyring.rs` follows
//! the cluster's replacements, and `ledger.rs` remembers the certificates that outlive them.

mod keyring;
mod ledger;
mod rotation;

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use milonga_host::certificates::{
    Certificate, CertificateError, CertificateSubject, SCHEME, check_streams, digest, file_error,
    first_certificate, moment_text, read, read_key,
};
use milonga_host::{Clock, Random};
use milonga_wire::{Caller, ClusterId, Role, ServerName};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PKCS_ED25519, PublicKeyData, SanType,
    SerialNumber, SignatureAlgorithm,
};
use rustix::fs::{FlockOperation, flock};
use rustix::io::retry_on_intr;
use serde::Serialize;
use time::{Duration, OffsetDateTime};

pub use keyring::{
    adopt_authority, certificate_text, certify_machine, has_issued, is_fully_certified,
    issuing_authority, load_keys, next_key, propose_authority, store_keys, take_next_key,
};
pub use ledger::{held_certificates, issued_certificates, ledger_length, open_ledger};
pub use rotation::{RotationPhase, RotationResult, rotate};

/// Certificates are backdated by this much, for members whose clocks run slow.
const BACKDATED: Duration = Duration::hours(1);
/// Default validity of a member's certificate, in days.
pub const DAYS: u32 = 365;
const DAYS_MAX: u32 = 36_500;
/// File names, without extension, of the authority and of its successor during a rotation.
const RESERVED_NAMES: [&str; 2] = ["ca", "ca-next"];
const HINT: &str = "name its folder with `--dir` (`milonga-dev/certs` where `milonga dev` runs), or make an authority with `milonga certs init`";

/// Reason why no certificate was issued.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    /// The file exists. Nothing was written.
    #[error(
        "{} exists already; give --force to replace it, or choose another directory",
        path.display()
    )]
    Exists {
        /// Path of the file.
        path: PathBuf,
    },
    /// The directory already has an authority. Nothing was written.
    #[error(
        "{} has the authority of cluster {cluster} already; `milonga certs rotate begin` replaces that, and the cluster keeps its data; \
         for another cluster choose another directory",
        path.display()
    )]
    HasAuthority {
        /// Path of the directory.
        path: PathBuf,
        /// Its cluster.
        cluster: ClusterId,
    },
    /// A rotation step out of order.
    #[error("{0}")]
    OutOfTurn(String),
    /// The authority's certificate and key do not match.
    #[error(
        "the authority's key does not belong to its certificate; restore both from the same place"
    )]
    KeyMismatch,
    /// The authority's certificate has expired.
    #[error(
        "the authority expired {not_after}; `milonga certs rotate begin` makes a new one for the same cluster and its data"
    )]
    AuthorityExpired {
        /// End of its validity.
        not_after: String,
    },
    /// Neither a host name nor an address.
    #[error("`{host}` is neither a host name nor an address; give one that clients connect to")]
    BadHost {
        /// The rejected text.
        host: String,
    },
    /// The name is reserved for the authority's files.
    #[error("the names `ca` and `ca-next` are reserved for the authority; choose another one")]
    ReservedName,
    /// A validity out of range.
    #[error("{days} days; expected 1 to {DAYS_MAX}")]
    BadDays {
        /// The requested validity.
        days: u32,
    },
    /// A certificate or key that cannot be read, or a file that cannot be written.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
}

/// Certificate and private key, as PEM texts.
#[derive(Clone)]
pub struct CertificatePair {
    /// The certificate.
    pub certificate: String,
    /// Its private key.
    pub key: String,
}

impl CertificatePair {
    fn load(certificate: &Path, key: &Path, hint: &'static str) -> Result<Self, CertificateError> {
        Ok(Self {
            certificate: read(certificate, hint)?,
            key: read_key(key, hint)?,
        })
    }
}

impl std::fmt::Debug for CertificatePair {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pair")
            .field("certificate", &self.certificate)
            .finish_non_exhaustive()
    }
}

/// Start and length of a validity.
#[derive(Copy, Clone, Debug)]
pub struct Validity {
    /// Current time, in milliseconds since 1970.
    pub from_ms: u64,
    /// Number of days.
    pub days: u32,
}

impl Validity {
    fn bounds(self) -> Result<(OffsetDateTime, OffsetDateTime), IssueError> {
        if !(1..=DAYS_MAX).contains(&self.days) {
            return Err(IssueError::BadDays { days: self.days });
        }
        let since = Duration::seconds((self.from_ms / 1_000).cast_signed());
        let from = OffsetDateTime::UNIX_EPOCH.saturating_add(since);
        Ok((
            from.saturating_sub(BACKDATED),
            from.saturating_add(Duration::days(i64::from(self.days))),
        ))
    }
}

/// Member that a certificate is issued to.
#[derive(Clone, Debug)]
pub struct ClusterMember {
    /// Its role.
    pub role: Role,
    /// Its name.
    pub name: ServerName,
    /// Host names and addresses, for other programs that check them; members check role and name
    /// alone. A client with hosts may serve such programs, as a front end.
    pub hosts: Vec<String>,
    /// Streams that a writer may write to. Empty: all.
    pub streams: Vec<String>,
}

impl ClusterMember {
    /// Makes a member without hosts or limits on streams.
    pub fn new(role: Role, name: ServerName) -> Self {
        Self {
            role,
            name,
            hosts: vec![],
            streams: vec![],
        }
    }
}

/// Contents of a certificate, for display and JSON.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct CertificateDetails {
    /// Id of the cluster, 32 hexadecimal digits.
    pub cluster: String,
    /// Its role; `authority` for the cluster's own.
    pub role: String,
    /// Its name; none for the authority.
    pub name: Option<String>,
    /// Streams that a writer may write to; empty: all.
    pub streams: Vec<String>,
    /// Start of its validity, RFC 3339.
    pub not_before: String,
    /// End of its validity, RFC 3339.
    pub not_after: String,
    /// Subject of the authority that issued it.
    pub issuer: String,
    /// SHA-256 of the certificate, in hexadecimal.
    pub fingerprint: String,
}

/// Files of an issued certificate.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct IssuedFiles {
    /// The certificate.
    pub certificate: PathBuf,
    /// Its key.
    pub key: PathBuf,
    /// The authority's certificate, which members also need.
    pub authority: PathBuf,
    /// End of its validity, RFC 3339: no later than the authority's.
    pub not_after: String,
}

/// Makes an authority for tests, with an Ed25519 key: its signatures have one length, so simulated
/// runs repeat with the same packet sizes.
///
/// # Errors
/// [`IssueError::BadDays`].
pub fn new_authority(cluster: ClusterId, valid: Validity) -> Result<CertificatePair, IssueError> {
    self_sign(cluster, valid, &PKCS_ED25519)
}

/// Makes an authority that is unable to issue further authorities.
fn self_sign(
    cluster: ClusterId,
    valid: Validity,
    kind: &'static SignatureAlgorithm,
) -> Result<CertificatePair, IssueError> {
    let (not_before, not_after) = valid.bounds()?;
    let key = new_key(kind);

    let mut params = CertificateParams::default();
    params.not_before = not_before;
    params.not_after = not_after;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // CERT-2: a cluster can have several authorities, even made on the same day.
    let made = moment_text((not_before + BACKDATED).unix_timestamp());
    let key_hash: String = hex(&digest(key.subject_public_key_info().as_ref())[..4]);
    params.distinguished_name = named(&format!("milonga authority {cluster} {made} {key_hash}"));
    params.subject_alt_names = vec![uri(&format!("{SCHEME}{cluster}"))];

    let certificate = params
        .self_signed(&key)
        .expect("a new key signs whatever it is given");
    Ok(CertificatePair {
        certificate: certificate.pem(),
        key: key.serialize_pem(),
    })
}

/// Issues a certificate for `member` of the authority's cluster. It expires no later than the
/// authority.
///
/// # Errors
/// Any fault of the authority, the member or the validity.
pub fn new_leaf(
    authority: &CertificatePair,
    member: &ClusterMember,
    valid: Validity,
) -> Result<CertificatePair, IssueError> {
    let cluster = cluster_of(&authority.certificate)?;
    let mut caller = Caller::new(cluster, member.role, member.name.clone());
    caller.streams.clone_from(&member.streams);
    sign(authority, &caller, &member.hosts, valid)
}

/// Cluster of an authority.
///
/// # Errors
/// If the text is not an authority's certificate.
pub fn cluster_of(authority_pem: &str) -> Result<ClusterId, CertificateError> {
    match Certificate::from_pem(authority_pem)?.subject {
        CertificateSubject::Authority(cluster) => Ok(cluster),
        CertificateSubject::Member(caller) => {
            let why = format!("it is the certificate of {}, not an authority", caller.name);
            Err(CertificateError::not_milonga(why))
        }
    }
}

/// Contents of the first certificate in `pem`.
///
/// # Errors
/// If there is none, or it is not a Milonga certificate.
pub fn details(pem: &str) -> Result<CertificateDetails, CertificateError> {
    let certificate = Certificate::from_pem(pem)?;
    let (cluster, role, name, streams) = match certificate.subject {
        CertificateSubject::Authority(cluster) => (cluster, "authority".to_owned(), None, vec![]),
        CertificateSubject::Member(caller) => (
            caller.cluster,
            caller.role.to_string(),
            Some(caller.name.to_string()),
            caller.streams,
        ),
    };

    Ok(CertificateDetails {
        cluster: cluster.to_string(),
        role,
        name,
        streams,
        not_before: moment_text(certificate.not_before),
        not_after: moment_text(certificate.not_after),
        issuer: certificate.issuer,
        fingerprint: hex(&digest(&first_certificate(pem)?)),
    })
}

/// Makes the authority of a new cluster in `dir`, and returns the cluster's id.
///
/// # Errors
/// [`IssueError::HasAuthority`] unless `force`, which keeps the files of the old authority as
/// `ca.pem.old-N`.
pub fn create_authority(
    dir: &Path,
    clock: &Clock,
    random: &Random,
    days: u32,
    force: bool,
) -> Result<ClusterId, IssueError> {
    let cluster = ClusterId(random.id());
    let from_ms = clock.wall_ms();
    let pair = self_sign(cluster, Validity { from_ms, days }, &PKCS_ECDSA_P256_SHA256)?;

    let failed = |why| file_error(dir, why, "");
    fs::create_dir_all(dir).map_err(failed)?;
    let _lock = lock_directory(dir);

    if force {
        back_up_authority(dir).map_err(failed)?;
    } else if let Ok(pem) = milonga_host::fs::read_regular(&dir.join("ca.pem"))
        && let Ok(cluster) = cluster_of(&pem)
    {
        let path = dir.to_path_buf();
        return Err(IssueError::HasAuthority { path, cluster });
    }
    store(dir, "ca", &pair, force)?;
    Ok(cluster)
}

/// Reads the authority in `dir`. During a rotation its text has both certificates.
///
/// # Errors
/// [`CertificateError`].
pub fn load_authority(dir: &Path) -> Result<CertificatePair, CertificateError> {
    CertificatePair::load(&dir.join("ca.pem"), &dir.join("ca.key"), HINT)
}

/// Stores a copy of an existing `authority` in `dir`.
///
/// # Errors
/// [`IssueError::Certificate`].
pub fn store_authority(dir: &Path, authority: &CertificatePair) -> Result<(), IssueError> {
    fs::create_dir_all(dir).map_err(|why| file_error(dir, why, ""))?;
    let _lock = lock_directory(dir);
    store(dir, "ca", authority, true).map(drop)
}

/// Renames the files of an authority, with the first free number: without them, the cluster's data
/// cannot be reached.
fn back_up_authority(dir: &Path) -> io::Result<()> {
    let names = [["ca.pem", "ca.key"], rotation::NEXT].concat();
    let old = |name: &str, number: u32| dir.join(format!("{name}.old-{number}"));
    let number = (1..u32::MAX).find(|number| names.iter().all(|it| !old(it, *number).exists()));
    for from in names {
        let to = old(from, number.unwrap_or(u32::MAX));
        match fs::rename(dir.join(from), to) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

/// Issues a certificate with the authority in `dir`, into `dir`.
///
/// # Errors
/// [`IssueError::Exists`] unless `force`, and those of [`new_leaf`].
pub fn issue(
    dir: &Path,
    member: &ClusterMember,
    clock: &Clock,
    days: u32,
    force: bool,
) -> Result<IssuedFiles, IssueError> {
    let name = member.name.as_str();
    if RESERVED_NAMES.contains(&name) {
        return Err(IssueError::ReservedName);
    }

    let _lock = lock_directory(dir);
    let authority = load_authority(dir)?;
    let from_ms = clock.wall_ms();
    let member = &with_earlier_limits(dir, member);
    let pair = match new_leaf(&authority, member, Validity { from_ms, days }) {
        Err(IssueError::AuthorityExpired { not_after }) if rotation::is_begun(dir) => {
            return Err(IssueError::OutOfTurn(format!(
                "the authority expired {not_after}, and a new one exists; `milonga certs rotate reissue` issues every certificate with it"
            )));
        }
        pair => pair?,
    };

    let [certificate, key] = store(dir, name, &pair, force)?;
    ledger::note(dir, &pair.certificate)?;
    Ok(IssuedFiles {
        not_after: details(&pair.certificate)?.not_after,
        certificate,
        key,
        authority: dir.join("ca.pem"),
    })
}

/// `member`, with the streams and hosts of its certificate in `dir` where it has none: a renewal
/// must not grant more.
fn with_earlier_limits(dir: &Path, member: &ClusterMember) -> ClusterMember {
    let mut member = member.clone();
    let pem = read(&dir.join(format!("{}.pem", member.name)), HINT);
    if let Ok(earlier) = pem.and_then(|pem| Certificate::from_pem(&pem))
        && let CertificateSubject::Member(caller) = earlier.subject
        && caller.role == member.role
    {
        if member.streams.is_empty() {
            member.streams = caller.streams;
        }
        if member.hosts.is_empty() {
            member.hosts = earlier.hosts;
        }
    }
    member
}

/// Contents of the certificate in `file`.
///
/// # Errors
/// Those of [`details`], and I/O errors.
pub fn show(file: &Path) -> Result<CertificateDetails, CertificateError> {
    let hint = "give a .pem file that `milonga certs` has written";
    // Unlike the credentials of a process, it is read once, and may come through a pipe.
    details(&milonga_host::fs::read_text(file).map_err(|why| file_error(file, why, hint))?)
}

/// Signs any identity, including one of another cluster, which tests need.
///
/// # Errors
/// As [`new_leaf`].
pub fn sign(
    authority: &CertificatePair,
    caller: &Caller,
    hosts: &[String],
    valid: Validity,
) -> Result<CertificatePair, IssueError> {
    sign_key(authority, caller, hosts, valid.bounds()?, None)
}

/// Issues the certificate of a join token, which is valid for `seconds` after `from_ms`.
///
/// # Errors
/// Any fault of the authority.
pub fn new_token(
    authority: &CertificatePair,
    name: ServerName,
    from_ms: u64,
    seconds: u32,
) -> Result<CertificatePair, IssueError> {
    let caller = Caller::new(cluster_of(&authority.certificate)?, Role::Token, name);
    let (not_before, _) = Validity { from_ms, days: 1 }.bounds()?;
    let not_after = not_before + BACKDATED + Duration::seconds(seconds.into());
    sign_key(authority, &caller, &[], (not_before, not_after), None)
}

/// Certifies the private `key`, which is PEM, or a new one.
fn sign_key(
    authority: &CertificatePair,
    caller: &Caller,
    hosts: &[String],
    (not_before, not_after): (OffsetDateTime, OffsetDateTime),
    key: Option<&str>,
) -> Result<CertificatePair, IssueError> {
    let certificate = Certificate::from_pem(&authority.certificate)?;
    let ends = OffsetDateTime::from_unix_timestamp(certificate.not_after)
        .unwrap_or(OffsetDateTime::UNIX_EPOCH);
    if ends <= not_before + BACKDATED {
        return Err(IssueError::AuthorityExpired {
            not_after: moment_text(certificate.not_after),
        });
    }
    let issuer = issuer(authority, &certificate)?;
    let authority_name = certificate.name_der;

    let is_frontend = !caller.role.is_server() && !hosts.is_empty();
    let key = match key {
        Some(key) => parse_key(key)?,
        None if is_frontend || !issuer.key().is_compatible(&PKCS_ED25519) => {
            new_key(&PKCS_ECDSA_P256_SHA256)
        }
        None => new_key(&PKCS_ED25519),
    };
    let mut params = CertificateParams::default();
    params.not_before = not_before;
    params.not_after = not_after.min(ends);
    params.serial_number = Some(SerialNumber::from_slice(&serial(&key, not_before)));
    params.distinguished_name = named(caller.name.as_str());

    check_streams(caller)?;
    let streams = match caller.streams.as_slice() {
        [] => String::new(),
        streams => format!("/{}", streams.join(",")),
    };
    params.subject_alt_names = vec![uri(&format!(
        "{SCHEME}{}/{}/{}{streams}",
        caller.cluster, caller.role, caller.name
    ))];
    for host in hosts {
        params.subject_alt_names.push(host_name(host)?);
    }

    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if caller.role.is_server() || is_frontend {
        params
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    params.use_authority_key_identifier_extension = true;

    let certificate = params
        .signed_by(&key, &issuer)
        .map_err(CertificateError::not_milonga)?;
    if Certificate::from_der(certificate.der())?.issuer_der != authority_name {
        let why = "the authority's name has an unsupported encoding";
        return Err(CertificateError::not_milonga(why).into());
    }
    Ok(CertificatePair {
        certificate: certificate.pem(),
        key: key.serialize_pem(),
    })
}

/// Prepares `authority`, whose parsed certificate is `certificate`, for signing.
fn issuer(
    authority: &CertificatePair,
    certificate: &Certificate,
) -> Result<Issuer<'static, KeyPair>, IssueError> {
    let key = parse_key(&authority.key)?;
    if key.subject_public_key_info() != certificate.public_key {
        return Err(IssueError::KeyMismatch);
    }
    let der = first_certificate(&authority.certificate)?;
    Ok(Issuer::from_ca_cert_der(&der, key).map_err(CertificateError::not_milonga)?)
}

fn parse_key(pem: &str) -> Result<KeyPair, CertificateError> {
    KeyPair::from_pem(pem).map_err(|error| CertificateError::NotPem {
        expected: "private key",
        why: error.to_string(),
    })
}

fn new_key(kind: &'static SignatureAlgorithm) -> KeyPair {
    let key = KeyPair::generate_for(kind).expect("the operating system gives random numbers");
    if !key.is_compatible(&PKCS_ED25519) {
        return key;
    }
    let der = without_public_key(&key.serialize_der()).expect("rcgen writes PKCS #8");
    KeyPair::try_from(der).expect("it is the same key")
}

/// Rewrites a private key in the first version of PKCS #8, which has no public key at its end.
/// OpenSSL and `BoringSSL` read Ed25519 keys in that version only.
///
/// Source: RFC 5958, "Asymmetric Key Package CMS Content Type".
fn without_public_key(pkcs8: &[u8]) -> yasna::ASN1Result<Vec<u8>> {
    let (algorithm, private_key) = yasna::parse_der(pkcs8, |key| {
        key.read_sequence(|fields| {
            let _version = fields.next().read_u8()?;
            let algorithm = fields.next().read_der()?;
            let private_key = fields.next().read_bytes()?;
            let _public_key = fields.next().read_der()?;
            Ok((algorithm, private_key))
        })
    })?;
    Ok(yasna::construct_der(|key| {
        key.write_sequence(|fields| {
            fields.next().write_u8(0);
            fields.next().write_der(&algorithm);
            fields.next().write_bytes(&private_key);
        });
    }))
}

/// Unique serial number of 16 bytes, positive in DER. A renewal may keep its key.
fn serial(key: &KeyPair, not_before: OffsetDateTime) -> [u8; 16] {
    let mut unique = key.subject_public_key_info();
    unique.extend(not_before.unix_timestamp().to_le_bytes());
    let mut serial = [0; 16];
    serial.copy_from_slice(&digest(&unique)[..16]);
    serial[0] = serial[0] & 0x3f | 0x40;
    serial
}

fn named(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    name
}

fn uri(text: &str) -> SanType {
    SanType::URI(
        text.try_into()
            .expect("ids, roles and names are plain ASCII"),
    )
}

fn host_name(host: &str) -> Result<SanType, IssueError> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(SanType::IpAddress(address));
    }
    let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_' | b'*');
    let bad = || IssueError::BadHost {
        host: host.chars().take(80).collect(),
    };
    if host.is_empty() || host.len() > 253 || !host.bytes().all(plain) {
        return Err(bad());
    }
    Ok(SanType::DnsName(host.try_into().map_err(|_| bad())?))
}

fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("a string takes all text");
        text
    })
}

/// Waits for other commands in `dir`, and excludes them until the file is dropped: a key of one
/// would end up beside a certificate of another. `None` if the directory is missing, or its file
/// system has no locks.
fn lock_directory(dir: &Path) -> Option<fs::File> {
    let directory = fs::File::open(dir).ok()?;
    let locked = retry_on_intr(|| flock(&directory, FlockOperation::LockExclusive));
    locked.is_ok().then_some(directory)
}

/// Writes both files, or neither if one exists. The key comes first: a certificate without its key
/// is misleading.
fn store(
    dir: &Path,
    name: &str,
    pair: &CertificatePair,
    force: bool,
) -> Result<[PathBuf; 2], IssueError> {
    let certificate = dir.join(format!("{name}.pem"));
    let key = dir.join(format!("{name}.key"));
    for path in [&certificate, &key] {
        if !force && path.symlink_metadata().is_ok() {
            return Err(IssueError::Exists { path: path.clone() });
        }
    }
    write_new(&key, pair.key.as_bytes(), 0o600)?;
    write_new(&certificate, pair.certificate.as_bytes(), 0o644)?;
    Ok([certificate, key])
}

/// Replaces a file atomically through a temporary name, so that readers never see half of it, and
/// the mode is always the new one.
fn write_new(path: &Path, bytes: &[u8], mode: u32) -> Result<(), CertificateError> {
    let mut partial = path.as_os_str().to_owned();
    partial.push(".new");
    let partial = PathBuf::from(partial);
    let written = || {
        match fs::remove_file(&partial) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&partial)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&partial, path)?;
        // A machine goes on once it has its files, and must find them after a power cut.
        let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
        fs::File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
    };
    written().map_err(|why| file_error(path, why, "its directory must exist"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use milonga_host::Credentials;
    use milonga_host::tls::CredentialTexts;

    use super::*;

    const VALID: Validity = Validity {
        from_ms: 1_800_000_000_000,
        days: 30,
    };

    fn authority(id: u8) -> CertificatePair {
        new_authority(ClusterId([id; 16]), VALID).unwrap()
    }

    fn name(text: &str) -> ServerName {
        text.parse().unwrap()
    }

    fn at(host: &str, role: Role) -> ClusterMember {
        ClusterMember {
            hosts: vec![host.to_owned()],
            ..ClusterMember::new(role, name("u-1"))
        }
    }

    /// CERT-1: a reader sees exactly what was requested.
    #[test]
    fn a_certificate_names_its_holder() {
        let ca = authority(3);
        for role in Role::ALL {
            let pair = new_leaf(&ca, &at("db.example", role), VALID).unwrap();
            let shown = details(&pair.certificate).unwrap();
            assert_eq!(shown.cluster, ClusterId([3; 16]).to_string());
            assert_eq!(
                (shown.role.as_str(), shown.name.as_deref()),
                (role.as_str(), Some("u-1"))
            );
            assert_eq!(shown.fingerprint.len(), 64);
            assert_eq!(shown.not_before, "2027-01-15T07:00:00Z");
            assert_eq!(shown.not_after, "2027-02-14T08:00:00Z");
        }
        assert_eq!(cluster_of(&ca.certificate).unwrap(), ClusterId([3; 16]));
        assert_eq!(details(&ca.certificate).unwrap().role, "authority");
    }

    /// CERT-1: a certificate has exactly the requested streams.
    #[test]
    fn only_a_writer_can_be_limited_to_streams() {
        let ca = authority(3);
        let leaf = |role, streams: &[&str]| {
            let mut member = ClusterMember::new(role, name("w"));
            member.streams = streams.iter().map(ToString::to_string).collect();
            new_leaf(&ca, &member, VALID)
        };
        let streams = ["orders", "map/default/5"];
        let pair = leaf(Role::Writer, &streams).unwrap();
        assert_eq!(details(&pair.certificate).unwrap().streams, streams);
        let many: Vec<String> = (0..65).map(|number| format!("s{number}")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        for (role, streams) in [
            (Role::Control, &["a"][..]),
            (Role::Writer, &[""]),
            (Role::Writer, &["a", "b,c"]),
            (Role::Writer, &["two words"]),
            (Role::Writer, &many),
        ] {
            let refused = leaf(role, streams);
            assert!(
                matches!(
                    refused,
                    Err(IssueError::Certificate(CertificateError::BadStream { .. }))
                ),
                "{streams:?}"
            );
        }
    }

    /// CERT-2: with equal subjects, a foreign certificate would look forged.
    #[test]
    fn two_authorities_of_one_cluster_and_day_have_different_subjects() {
        let [first, second] = [authority(3), authority(3)];
        assert_ne!(
            details(&first.certificate).unwrap().issuer,
            details(&second.certificate).unwrap().issuer
        );
    }

    /// Authorities made with other tools have names with other parts and text types. Members find
    /// them by the exact name.
    #[test]
    fn the_name_of_an_authority_is_preserved_exactly() {
        let cluster = ClusterId([4; 16]);
        let key = new_key(&PKCS_ED25519);
        let mut params = CertificateParams::default();
        (params.not_before, params.not_after) = VALID.bounds().unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let mut own = named("ours");
        let printable = rcgen::DnValue::PrintableString("Example and Sons".try_into().unwrap());
        own.push(DnType::OrganizationName, printable);
        params.distinguished_name = own;
        params.subject_alt_names = vec![uri(&format!("{SCHEME}{cluster}"))];
        let authority = CertificatePair {
            certificate: params.self_signed(&key).unwrap().pem(),
            key: key.serialize_pem(),
        };

        let leaf = new_leaf(
            &authority,
            &ClusterMember::new(Role::Server, name("u")),
            VALID,
        )
        .unwrap();

        let issuer = details(&leaf.certificate).unwrap().issuer;
        assert_eq!(issuer, "CN=ours, O=Example and Sons");
        let texts = CredentialTexts {
            certificate: &leaf.certificate,
            key: &leaf.key,
            authorities: &authority.certificate,
        };
        let clock = Clock::simulated(0, VALID.from_ms);
        Credentials::from_pem(texts, &clock).unwrap();
    }

    #[test]
    fn an_authority_that_has_expired_or_has_the_wrong_key_issues_nothing() {
        let ca = authority(1);
        let swapped = CertificatePair {
            key: authority(1).key,
            ..ca.clone()
        };
        let issue = |ca: &CertificatePair, from_ms| {
            let valid = Validity { from_ms, days: 1 };
            new_leaf(ca, &ClusterMember::new(Role::Reader, name("r")), valid)
        };
        assert!(matches!(
            issue(&swapped, VALID.from_ms),
            Err(IssueError::KeyMismatch)
        ));
        assert!(matches!(
            issue(&ca, VALID.from_ms + 31 * 86_400_000),
            Err(IssueError::AuthorityExpired { .. })
        ));
        let late = issue(&ca, VALID.from_ms + 29 * 86_400_000 + 43_200_000).unwrap();
        assert_eq!(
            details(&late.certificate).unwrap().not_after,
            details(&ca.certificate).unwrap().not_after
        );
    }

    #[test]
    fn bad_hosts_days_and_texts_are_refused() {
        let ca = authority(1);
        for host in ["", "a b", "a/b", "ü"] {
            let refused = new_leaf(&ca, &at(host, Role::Server), VALID);
            assert!(matches!(refused, Err(IssueError::BadHost { .. })), "{host}");
        }
        for days in [0, 40_000] {
            let refused = new_authority(ClusterId([1; 16]), Validity { days, ..VALID });
            assert!(matches!(refused, Err(IssueError::BadDays { .. })));
        }
        assert!(matches!(
            details("hello"),
            Err(CertificateError::NotPem { .. })
        ));
        let leaf = new_leaf(&ca, &at("::1", Role::Server), VALID).unwrap();
        assert!(matches!(
            cluster_of(&leaf.certificate),
            Err(CertificateError::NotMilonga { .. })
        ));
    }

    /// Regression: the advised renewal let a writer write to all streams.
    #[test]
    fn a_renewal_keeps_streams_and_hosts_unless_it_names_others() {
        let dir = tempfile::tempdir().unwrap();
        let clock = Clock::real();
        create_authority(dir.path(), &clock, &Random::seeded(1), 30, false).unwrap();
        let renew = |role, streams: &[&str], hosts: &[&str]| {
            let mut member = ClusterMember::new(role, name("w"));
            member.streams = streams.iter().map(ToString::to_string).collect();
            member.hosts = hosts.iter().map(ToString::to_string).collect();
            let file = issue(dir.path(), &member, &clock, 1, true)
                .unwrap()
                .certificate;
            let hosts = Certificate::from_pem(&read(&file, "").unwrap())
                .unwrap()
                .hosts;
            [show(&file).unwrap().streams, hosts].concat()
        };
        renew(Role::Writer, &["orders"], &["db-1"]);

        assert_eq!(renew(Role::Writer, &[], &[]), ["orders", "db-1"]);
        assert_eq!(renew(Role::Writer, &["sales"], &[]), ["sales", "db-1"]);
        assert_eq!(renew(Role::Reader, &[], &[]), [""; 0]);
    }

    /// Replacing an authority invalidates every certificate it issued, so it takes `--force`; and
    /// only their owner may read keys.
    #[test]
    fn files_are_not_replaced_unless_forced_and_keys_are_private() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("certs");
        let clock = Clock::real();
        let random = Random::seeded(1);
        let writer = ClusterMember::new(Role::Writer, name("w"));
        let missing = issue(&dir, &writer, &clock, 1, false);
        let is_missing = |error| {
            matches!(
                error,
                IssueError::Certificate(CertificateError::Missing { .. })
            )
        };
        assert!(missing.is_err_and(is_missing));

        let cluster = create_authority(&dir, &clock, &random, 30, false).unwrap();
        let again = create_authority(&dir, &clock, &random, 30, false);
        let refused = again.unwrap_err().to_string();
        assert!(refused.contains("rotate begin"), "{refused}");
        assert_eq!(
            show(&dir.join("ca.pem")).unwrap().cluster,
            cluster.to_string()
        );

        let issued = issue(&dir, &writer, &clock, 1, false).unwrap();
        let again = issue(&dir, &writer, &clock, 1, false);
        assert!(matches!(again, Err(IssueError::Exists { .. })));
        let before = show(&issued.certificate).unwrap();
        let reader = ClusterMember::new(Role::Reader, name("w"));
        issue(&dir, &reader, &clock, 1, true).unwrap();
        let after = show(&issued.certificate).unwrap();
        assert_ne!(before.fingerprint, after.fingerprint);
        assert_eq!(after.role, "reader");
        for key in [dir.join("ca.key"), issued.key] {
            assert_eq!(key.metadata().unwrap().permissions().mode() & 0o777, 0o600);
            read_key(&key, "").unwrap();
            fs::set_permissions(&key, fs::Permissions::from_mode(0o604)).unwrap();
            let refused = read_key(&key, "").unwrap_err();
            assert!(refused.to_string().contains("(mode 604)"), "{refused}");
            fs::set_permissions(&key, fs::Permissions::from_mode(0o400)).unwrap();
            read_key(&key, "").unwrap();
        }
        let own = issue(
            &dir,
            &ClusterMember::new(Role::Reader, name("ca")),
            &clock,
            1,
            true,
        );
        assert!(matches!(own, Err(IssueError::ReservedName)));

        // Without its authority, an old cluster's data cannot be reached.
        for number in [1, 2] {
            let before = fs::read(dir.join("ca.key")).unwrap();
            create_authority(&dir, &clock, &random, 30, true).unwrap();
            let kept = fs::read(dir.join(format!("ca.key.old-{number}"))).unwrap();
            assert_eq!(kept, before);
        }
    }

    /// Regression: tools that set up several machines at once got keys of other certificates.
    #[test]
    fn commands_in_one_directory_take_turns() {
        let clock = Clock::real();
        let random = Random::real();
        let member = ClusterMember::new(Role::Writer, "w".parse().unwrap());
        for _ in 0..10 {
            let dir = tempfile::tempdir().unwrap();
            let set_up = || {
                let created = create_authority(dir.path(), &clock, &random, 1, false);
                issue(dir.path(), &member, &clock, 1, true).unwrap();
                created.is_ok()
            };
            let created = std::thread::scope(|scope| {
                [(); 4]
                    .map(|()| scope.spawn(set_up))
                    .map(|it| it.join().unwrap())
            });
            assert_eq!(created.iter().filter(|it| **it).count(), 1);
        }
    }

    /// The names and the basic constraints decide the role, so neither may be in doubt.
    #[test]
    fn a_certificate_with_an_empty_extension_is_refused() {
        let key = new_key(&PKCS_ECDSA_P256_SHA256);
        let is_read = |oid: &[u64]| {
            let member = format!("{SCHEME}{}/reader/r", ClusterId([1; 16]));
            let mut params = CertificateParams::default();
            params.subject_alt_names = vec![uri(&member)];
            params.custom_extensions = vec![rcgen::CustomExtension::from_oid_content(oid, vec![])];
            Certificate::from_der(params.self_signed(&key).unwrap().der()).is_ok()
        };

        assert!(is_read(&[1, 2, 3, 4]), "one of no meaning here");
        assert!(!is_read(&[2, 5, 29, 17]), "a second list of names");
        assert!(!is_read(&[2, 5, 29, 19]), "basic constraints");
    }

    /// Regression: a server started with such credentials, and failed every handshake.
    #[test]
    fn credentials_that_peers_would_refuse_are_not_loaded() {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let authority = authority(1);
        let certificate = Certificate::from_pem(&authority.certificate).unwrap();
        let issuer = issuer(&authority, &certificate).unwrap();
        let is_loaded = |algorithm, usages: &[ExtendedKeyUsagePurpose]| {
            let key = new_key(algorithm);
            let member = format!("{SCHEME}{}/server/unit-1", ClusterId([1; 16]));
            let mut params = CertificateParams::default();
            params.subject_alt_names = vec![uri(&member)];
            params.extended_key_usages = usages.to_vec();
            let texts = CredentialTexts {
                certificate: &params.signed_by(&key, &issuer).unwrap().pem(),
                key: &key.serialize_pem(),
                authorities: &authority.certificate,
            };
            Credentials::from_pem(texts, &Clock::simulated(0, VALID.from_ms)).is_ok()
        };

        let usual = is_loaded(&PKCS_ECDSA_P256_SHA256, &[ClientAuth, ServerAuth]);
        let other_curve = is_loaded(&rcgen::PKCS_ECDSA_P384_SHA384, &[ClientAuth, ServerAuth]);
        let for_clients = is_loaded(&PKCS_ECDSA_P256_SHA256, &[ClientAuth]);

        assert_eq!([usual, other_curve, for_clients], [true, false, false]);
    }
}
