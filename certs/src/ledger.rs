//! The ledger of a machine: a copy of each certificate that was issued in its directory, in the
//! folder `issued`. These outlive a replacement of the authority, wherever their files have gone.
//!
//! A directory without that folder, as `milonga certs init` makes it, keeps no ledger.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use milonga_host::certificates::{
    Certificate, CertificateError, CertificateSubject, file_error, first_certificate, read,
};
use milonga_wire::{
    AuthorityEntry, Caller, ContentDigest, HeldCertificate, IssuedCertificate, Role, ServerName,
    TrustRecord,
};

use super::{HINT, lock_directory, write_new};

const FOLDER: &str = "issued";

/// Begins the ledger of `dir`, unless it has one, and adds the certificates that lie in `dir`.
///
/// # Errors
/// Any fault of the files.
pub fn open_ledger(dir: &Path) -> Result<(), CertificateError> {
    let _lock = lock_directory(dir);
    let folder = dir.join(FOLDER);
    fs::create_dir_all(&folder).map_err(|why| file_error(&folder, why, HINT))?;
    read_folder(dir)?.iter().try_for_each(|it| note(dir, &it.1))
}

/// Adds the first certificate in `pem` to the ledger of `dir`, if there is one.
pub(super) fn note(dir: &Path, pem: &str) -> Result<(), CertificateError> {
    let certificate = Certificate::from_pem(pem)?;
    let folder = dir.join(FOLDER);
    let (CertificateSubject::Member(holder), true) = (&certificate.subject, folder.is_dir()) else {
        return Ok(());
    };

    let fingerprint = ContentDigest::of_record(&first_certificate(pem)?);
    let short = super::hex(&fingerprint.0[..8]);
    let path = folder.join(format!("{}-{short}.pem", holder.name));
    if path.exists() {
        return Ok(());
    }
    write_new(&path, pem.as_bytes(), 0o644)
}

/// The certificates in `dir` and in its ledger that the authorities of `record` have issued,
/// without those of machines, whose keys are pinned instead. Deletes the entries that have expired
/// at `now`, in seconds since 1970.
///
/// # Errors
/// Any fault of the files: a certificate that was left out would stop working.
pub fn held_certificates(
    dir: &Path,
    record: &TrustRecord,
    now: i64,
) -> Result<Vec<HeldCertificate>, CertificateError> {
    if record.authorities.is_empty() {
        return Ok(vec![]);
    }

    let _lock = lock_directory(dir);
    let folder = dir.join(FOLDER);
    let mut authorities = vec![];
    for entry in &record.authorities {
        authorities.push(Certificate::from_der(&entry.certificate)?);
    }

    let mut held = vec![];
    for (path, pem) in [read_folder(dir)?, read_folder(&folder)?].concat() {
        let certificate = Certificate::from_pem(&pem)?;
        let is_machine = client_in(&certificate).is_none();
        let fingerprint = ContentDigest::of_record(&first_certificate(&pem)?);
        let mut issuers = authorities.iter();
        let issuer = issuers.find(|it| it.name_der == certificate.issuer_der);
        // The first authority stands for those that the record no longer lists.
        let issuer = issuer.or_else(|| authorities.first().filter(|_| record.keeps(fingerprint)));

        if certificate.not_after < now {
            if path.starts_with(&folder) {
                // The next call tries again.
                let _ = fs::remove_file(path);
            }
        } else if let (Some(issuer), false) = (issuer, is_machine) {
            held.push(HeldCertificate {
                authority: issuer.key(),
                fingerprint,
                not_after: certificate.not_after,
            });
        }
    }
    Ok(held)
}

/// The number of entries in the ledger of `dir`, which rises with each new certificate.
pub fn ledger_length(dir: &Path) -> usize {
    fs::read_dir(dir.join(FOLDER)).map_or(0, Iterator::count)
}

/// The clients' certificates in the ledger of `dir` that one of the `authorities` has issued, and
/// that are valid at `now`, in seconds since 1970. `machine` is the owner of `dir`.
///
/// # Errors
/// Any fault of the files.
pub fn issued_certificates(
    dir: &Path,
    machine: &ServerName,
    authorities: &[AuthorityEntry],
    now: i64,
) -> Result<Vec<IssuedCertificate>, CertificateError> {
    let _lock = lock_directory(dir);
    let issuers = authorities.iter();
    let issuers = issuers.map(|entry| Certificate::from_der(&entry.certificate));
    let issuers = issuers.collect::<Result<Vec<_>, _>>()?;

    let mut issued = vec![];
    for (_, pem) in read_folder(&dir.join(FOLDER))? {
        let certificate = Certificate::from_pem(&pem)?;
        if let Some(client) = client_in(&certificate)
            && let Some(issuer) = issuers
                .iter()
                .find(|one| one.name_der == certificate.issuer_der)
            && certificate.not_after >= now
        {
            issued.push(IssuedCertificate {
                held: HeldCertificate {
                    authority: issuer.key(),
                    fingerprint: ContentDigest::of_record(&first_certificate(&pem)?),
                    not_after: certificate.not_after,
                },
                key: certificate.key(),
                role: client.role,
                name: client.name.clone(),
                by: machine.clone(),
            });
        }
    }
    Ok(issued)
}

fn client_in(certificate: &Certificate) -> Option<&Caller> {
    match &certificate.subject {
        CertificateSubject::Member(holder) if holder.role != Role::Machine => Some(holder),
        _ => None,
    }
}

/// The paths and texts of the members' certificates in `folder`, in the order of their names.
fn read_folder(folder: &Path) -> Result<Vec<(PathBuf, String)>, CertificateError> {
    let failed = |why| file_error(folder, why, HINT);
    let entries = match fs::read_dir(folder) {
        Err(why) if why.kind() == ErrorKind::NotFound => return Ok(vec![]),
        entries => entries.map_err(failed)?,
    };

    let mut found = vec![];
    for entry in entries {
        let path = entry.map_err(failed)?.path();
        if path.extension().is_none_or(|end| end != "pem") {
            continue;
        }
        let pem = read(&path, HINT)?;
        let subject = Certificate::from_pem(&pem).map(|it| it.subject);
        if matches!(subject, Ok(CertificateSubject::Member(_))) {
            found.push((path, pem));
        }
    }
    found.sort();
    Ok(found)
}
