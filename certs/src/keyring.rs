//! The authorities in the directory of a machine, which follow the cluster's trust record.
//!
//! ```text
//! ca.pem       the current authority, then the former ones, then those that an operator added
//! ca.key       the key of the current one
//! ca.keyring   the keys of all in the record, and of those that this machine has proposed
//! next-key     the machine's key for the current authority, until the record has pinned it
//! ```
//! - TRUST-7 A key is in `ca.keyring` before any layout names its authority, and before `ca.key`
//!   loses it. So [`adopt_authority`] can finish a change that a crash has interrupted.

use std::collections::BTreeMap;
use std::path::Path;

use milonga_host::Clock;
use milonga_host::certificates::{
    Certificate, CertificateError, all_certificates, file_error, first_certificate, key_of, read,
    read_key,
};
use milonga_wire::{AuthorityEntry, Caller, KeyDigest, ServerName, TrustRecord};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData};

use super::{
    CertificatePair, ClusterMember, DAYS, HINT, IssueError, Validity, cluster_of, load_authority,
    lock_directory, new_key, self_sign, sign_key, store, write_new,
};

/// It has another ending than `.key`, so that no member's files can replace it.
const KEYRING: &str = "ca.keyring";
const NEXT_KEY: &str = "next-key";

/// Private keys as PEM, by the digests of their public keys.
#[derive(Default)]
struct Keyring(BTreeMap<KeyDigest, String>);

impl Keyring {
    fn load(dir: &Path) -> Result<Self, CertificateError> {
        let mut keys = Self::default();
        for name in ["ca.key", KEYRING] {
            match read_key(&dir.join(name), HINT) {
                Ok(text) => keys.add(&text),
                Err(CertificateError::Missing { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(keys)
    }

    fn add(&mut self, text: &str) {
        for block in pem::parse_many(text).into_iter().flatten() {
            let text = encode_pem(block.tag(), block.contents());
            self.0.extend(digest_of(&text).map(|key| (key, text)));
        }
    }

    fn store(&self, dir: &Path) -> Result<(), CertificateError> {
        let text: String = self.0.values().map(String::as_str).collect();
        write_changed(&dir.join(KEYRING), &text, 0o600)
    }
}

fn digest_of(private_key: &str) -> Option<KeyDigest> {
    let pair = KeyPair::from_pem(private_key).ok()?;
    Some(KeyDigest::of(&pair.subject_public_key_info()))
}

fn encode_pem(tag: &str, der: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new(tag, der), config)
}

/// A certificate in DER as PEM.
pub fn certificate_text(der: &[u8]) -> String {
    encode_pem("CERTIFICATE", der)
}

fn write_changed(path: &Path, text: &str, mode: u32) -> Result<(), CertificateError> {
    if read(path, HINT).is_ok_and(|found| found == text) {
        return Ok(());
    }
    write_new(path, text.as_bytes(), mode)
}

fn entry_of(pem: &str) -> Result<AuthorityEntry, CertificateError> {
    Ok(AuthorityEntry {
        certificate: first_certificate(pem)?.to_vec(),
        key: Certificate::from_pem(pem)?.key(),
        kept: vec![],
    })
}

/// The authority that issues the certificates in `dir`.
///
/// # Errors
/// Any fault of `ca.pem`.
pub fn issuing_authority(dir: &Path) -> Result<AuthorityEntry, CertificateError> {
    entry_of(&read(&dir.join("ca.pem"), HINT)?)
}

/// Makes a further authority for the cluster of `dir`, and stores its key there (TRUST-7).
///
/// # Errors
/// Any fault of the files.
pub fn propose_authority(
    dir: &Path,
    clock: &Clock,
    days: u32,
) -> Result<AuthorityEntry, IssueError> {
    let cluster = cluster_of(&read(&dir.join("ca.pem"), HINT)?)?;
    let from_ms = clock.wall_ms();
    let pair = self_sign(cluster, Validity { from_ms, days }, &PKCS_ECDSA_P256_SHA256)?;

    store_keys(dir, &pair.key)?;
    Ok(entry_of(&pair.certificate)?)
}

/// The keys in `dir` of the authorities in `record`, as one PEM text.
///
/// # Errors
/// Any fault of the files.
pub fn load_keys(dir: &Path, record: &TrustRecord) -> Result<String, CertificateError> {
    let mut keys = Keyring::load(dir)?.0;
    let listed = record.authorities.iter();
    Ok(listed.filter_map(|it| keys.remove(&it.key)).collect())
}

/// Adds the keys in a PEM text to those in `dir`.
///
/// # Errors
/// Any fault of the files.
pub fn store_keys(dir: &Path, text: &str) -> Result<(), CertificateError> {
    let _lock = lock_directory(dir);
    let mut keys = Keyring::load(dir)?;
    keys.add(text);
    keys.store(dir)
}

/// Makes the current authority of `record` the one that issues in `dir`, if its key is there.
/// Deletes the keys that no layout can name any more. With a new authority the machine gets a
/// [`next_key`], since its present one may have leaked with that of the former authority.
///
/// # Errors
/// Any fault of the files.
pub fn adopt_authority(dir: &Path, record: &TrustRecord) -> Result<(), CertificateError> {
    let _lock = lock_directory(dir);
    let mut keys = Keyring::load(dir)?;
    let Some(key) = record.current().and_then(|it| keys.0.get(&it.key).cloned()) else {
        return Ok(());
    };

    let is_listed = |key: KeyDigest| record.authorities.iter().any(|it| it.key == key);
    // While a replacement is due, a proposal of this machine may yet be decided.
    keys.0
        .retain(|key, _| is_listed(*key) || record.is_replacement_due);
    keys.store(dir)?;

    // The issuing authority changes last, so a crash cannot skip this.
    if digest_of(&key) != Some(issuing_authority(dir)?.key) {
        let next = new_key(&PKCS_ECDSA_P256_SHA256).serialize_pem();
        write_new(&dir.join(NEXT_KEY), next.as_bytes(), 0o600)?;
    }

    let path = dir.join("ca.pem");
    let mut added = all_certificates(&read(&path, HINT)?);
    added.retain(|der| key_of(der).is_some_and(|key| !is_listed(key) && !record.is_retired(key)));
    let listed = record.authorities.iter().rev().map(|it| &*it.certificate);
    let all = listed.chain(added.iter().map(|der| &**der));

    write_changed(&dir.join("ca.key"), &key, 0o600)?;
    write_changed(&path, &all.map(certificate_text).collect::<String>(), 0o644)
}

/// The key that the machine in `dir` takes once the cluster has pinned it, if there is one.
pub fn next_key(dir: &Path) -> Option<KeyDigest> {
    digest_of(&read_key(&dir.join(NEXT_KEY), HINT).ok()?)
}

/// Makes the next key that of the machine `name`, if `record` has pinned it (TRUST-10). The machine
/// then needs [`certify_machine`].
///
/// # Errors
/// Any fault of the files.
pub fn take_next_key(
    dir: &Path,
    name: &ServerName,
    record: &TrustRecord,
) -> Result<(), CertificateError> {
    let _lock = lock_directory(dir);
    let pinned = record.pin_of(name).map(|pin| pin.key);
    if pinned.is_none() || pinned != next_key(dir) {
        return Ok(());
    }

    let path = dir.join(NEXT_KEY);
    let key = read_key(&path, HINT)?;
    write_new(&dir.join(format!("{name}.key")), key.as_bytes(), 0o600)?;
    std::fs::remove_file(&path).map_err(|why| file_error(&path, why, HINT))
}

/// The authorities with which the machine in `dir` certifies itself: the certifiers of `record`
/// whose keys it holds, and the one that issues there.
fn signers(dir: &Path, record: &TrustRecord) -> Result<Vec<CertificatePair>, CertificateError> {
    let own = issuing_authority(dir)?;
    let mut keys = Keyring::load(dir)?.0;

    let mut signers = vec![];
    for authority in record.certifiers() {
        signers.extend(keys.remove(&authority.key).map(|key| CertificatePair {
            certificate: certificate_text(&authority.certificate),
            key,
        }));
    }
    if record.certifiers().iter().all(|it| it.key != own.key) {
        signers.push(load_authority(dir)?);
    }
    Ok(signers)
}

/// True if `authority` has issued one of the certificates in `chain`. Both are PEM.
pub fn has_issued(authority: &str, chain: &str) -> bool {
    let Ok(authority) = Certificate::from_pem(authority) else {
        return false;
    };
    all_certificates(chain)
        .iter()
        .filter_map(|der| Certificate::from_der(der).ok())
        .any(|it| it.issuer_der == authority.name_der)
}

/// True if the machine in `dir` has, in `chain`, all certificates that `record` asks for, and
/// shows the right one first.
pub fn is_fully_certified(dir: &Path, chain: &str, record: &TrustRecord) -> bool {
    let (Ok(signers), Ok(leaf)) = (signers(dir, record), first_certificate(chain)) else {
        return false;
    };
    let leaf = certificate_text(&leaf);
    let is_first = |signer: &CertificatePair| has_issued(&signer.certificate, &leaf);

    signers.first().is_some_and(is_first)
        && signers.iter().all(|it| has_issued(&it.certificate, chain))
}

/// Issues the certificate of the machine in `dir`, with its twins. It keeps its key, which the
/// cluster may have pinned.
///
/// # Errors
/// Any fault of the files or of `member`.
pub fn certify_machine(
    dir: &Path,
    member: &ClusterMember,
    record: &TrustRecord,
    clock: &Clock,
) -> Result<(), IssueError> {
    let _lock = lock_directory(dir);
    let name = member.name.as_str();
    let issuing = read(&dir.join("ca.pem"), HINT)?;
    let caller = Caller::new(cluster_of(&issuing)?, member.role, member.name.clone());
    let hosts = super::with_earlier_limits(dir, member).hosts;
    let from_ms = clock.wall_ms();
    let days = DAYS;
    let bounds = Validity { from_ms, days }.bounds()?;

    let key = read_key(&dir.join(format!("{name}.key")), HINT).ok();
    let mut key = key.filter(|key| digest_of(key).is_some());
    let mut certificate = String::new();
    for signer in signers(dir, record)? {
        let pair = sign_key(&signer, &caller, &hosts, bounds, key.as_deref())?;
        certificate += &pair.certificate;
        key = Some(pair.key);
    }

    let key = key.ok_or(IssueError::KeyMismatch)?;
    store(dir, name, &CertificatePair { certificate, key }, true).map(drop)
}

#[cfg(test)]
mod tests;
