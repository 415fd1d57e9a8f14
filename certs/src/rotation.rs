//! Rotation of the authority without downtime, in three steps. Copy the members' files after each.
//!
//! ```text
//!            ca.pem in DIR     certificates in DIR
//!            old               by the old one
//! begin ──▶  old, new          by the old one         all members learn to trust both
//! reissue ─▶ new, old          by the new one         all members present new certificates
//! finish ──▶ new               by the new one         no member trusts the old one any more
//! ```
//! An interrupted step can be repeated. A step is safe once all members have the files of the
//! previous one. No command can check that from here, so the output of each step explains how to.

use std::fs;
use std::path::{Path, PathBuf};

use milonga_host::Clock;
use milonga_host::certificates::{
    Certificate, CertificateError, CertificateSubject, first_certificate, read,
};
use rcgen::PKCS_ECDSA_P256_SHA256;
use serde::Serialize;

use super::{
    BACKDATED, CertificatePair, DAYS, HINT, IssueError, RESERVED_NAMES, Validity, cluster_of,
    details, lock_directory, self_sign, sign, write_new,
};

/// Files of the new authority, until it issues certificates.
pub(super) const NEXT: [&str; 2] = ["ca-next.pem", "ca-next.key"];

/// Step of a rotation.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum RotationPhase {
    /// Makes the new authority; members will trust both.
    Begin,
    /// Reissues every certificate in the directory.
    Reissue,
    /// Ends the trust in the old authority.
    Finish,
}

/// Result of a step.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct RotationResult {
    /// File with the trusted authorities.
    pub authorities: PathBuf,
    /// Subjects of the trusted authorities, the issuing one first.
    pub trusted: Vec<String>,
    /// Reissued certificates.
    pub reissued: Vec<PathBuf>,
}

/// Performs one step for the authority in `dir`. `days` is the validity of a new authority.
///
/// # Errors
/// [`IssueError::OutOfTurn`], and any fault of the files.
pub fn rotate(
    dir: &Path,
    step: RotationPhase,
    clock: &Clock,
    days: u32,
) -> Result<RotationResult, IssueError> {
    let _lock = lock_directory(dir);
    let mut trusted = authorities(dir)?;
    let next = NEXT.map(|name| dir.join(name));
    let is_begun = is_begun(dir);
    let mut reissued = vec![];
    let out_of_turn = |why: &str| Err(IssueError::OutOfTurn(why.to_owned()));

    match (step, is_begun, trusted.len()) {
        (RotationPhase::Begin | RotationPhase::Reissue, false, 2) => {
            return out_of_turn(
                "the certificates are reissued, and that rotation is not finished; once all members have their new files, run `milonga certs rotate finish`",
            );
        }
        (RotationPhase::Begin, _, _) => {
            let pair = begin(dir, &next, clock, days)?;
            if trusted.first() == Some(&pair.certificate) {
                return out_of_turn(
                    "a reissue was interrupted; run `milonga certs rotate reissue` again",
                );
            }
            trusted.truncate(1);
            trusted.push(pair.certificate);
        }
        (RotationPhase::Reissue, false, _) => {
            return out_of_turn(
                "there is no new authority to issue with; try `milonga certs rotate begin` first",
            );
        }
        (RotationPhase::Reissue, true, _) => {
            let new = CertificatePair::load(&next[0], &next[1], HINT)?;
            reissued = reissue(dir, &new, clock)?;
            write_new(&dir.join("ca.key"), new.key.as_bytes(), 0o600)?;
            trusted.retain(|old| *old != new.certificate);
            trusted.insert(0, new.certificate);
        }
        (RotationPhase::Finish, false, 2) => {
            let new = Certificate::from_pem(&trusted[0])?.name_der;
            if let Some(old) = leaves(dir)?.into_iter().find(|leaf| leaf.issuer_der != new) {
                let name = old.name;
                return Err(IssueError::OutOfTurn(format!(
                    "the certificate of {name} was issued by the old authority; reissue it with `milonga certs issue --force`, or remove it"
                )));
            }
            trusted.truncate(1);
        }
        (RotationPhase::Finish, false, 1) => {
            return out_of_turn(
                "no rotation is in progress; `milonga certs rotate begin` starts one",
            );
        }
        (RotationPhase::Finish, _, _) => {
            return out_of_turn(
                "no certificates have been reissued; expected `milonga certs rotate begin`, then `reissue`, before",
            );
        }
    }

    let path = dir.join("ca.pem");
    write_new(&path, trusted.concat().as_bytes(), 0o644)?;
    if step == RotationPhase::Reissue {
        // Removed last, so that an interrupted step can be repeated. The key goes first, so that no
        // copy of it stays behind.
        for file in next.into_iter().rev() {
            fs::remove_file(&file).map_err(|why| CertificateError::File { path: file, why })?;
        }
    }

    let subjects = trusted.iter().map(|pem| Ok(details(pem)?.issuer));
    Ok(RotationResult {
        authorities: path,
        trusted: subjects.collect::<Result<_, CertificateError>>()?,
        reissued,
    })
}

/// True if there is a new authority that has not issued certificates yet.
pub(super) fn is_begun(dir: &Path) -> bool {
    NEXT.iter().all(|name| dir.join(name).exists())
}

/// Makes the new authority, unless an interrupted attempt has made it.
fn begin(
    dir: &Path,
    next: &[PathBuf; 2],
    clock: &Clock,
    days: u32,
) -> Result<CertificatePair, IssueError> {
    if is_begun(dir) {
        return Ok(CertificatePair::load(&next[0], &next[1], HINT)?);
    }
    let cluster = cluster_of(&read(&dir.join("ca.pem"), HINT)?)?;
    let from_ms = clock.wall_ms();
    let pair = self_sign(cluster, Validity { from_ms, days }, &PKCS_ECDSA_P256_SHA256)?;
    write_new(&next[0], pair.certificate.as_bytes(), 0o644)?;
    write_new(&next[1], pair.key.as_bytes(), 0o600)?;
    Ok(pair)
}

/// A member's certificate in the directory.
struct MemberCertificate {
    name: String,
    path: PathBuf,
    pem: String,
    issuer_der: Vec<u8>,
}

/// All certificates in `dir` that have their key beside them, and those of members whose key was
/// moved away.
fn leaves(dir: &Path) -> Result<Vec<MemberCertificate>, CertificateError> {
    let failed = |why| CertificateError::File {
        path: dir.to_path_buf(),
        why,
    };
    let cluster = cluster_of(&read(&dir.join("ca.pem"), HINT)?)?;

    let mut leaves = vec![];
    for entry in fs::read_dir(dir).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        let is_member = || {
            let certificate = read(&path, HINT).and_then(|pem| Certificate::from_pem(&pem));
            certificate.is_ok_and(|it| matches!(it.subject, CertificateSubject::Member(member) if member.cluster == cluster))
        };
        let is_leaf = path.extension().is_some_and(|end| end == "pem")
            && !RESERVED_NAMES.contains(&&*name)
            && (path.with_extension("key").exists() || is_member());
        if is_leaf {
            let pem = read(&path, HINT)?;
            leaves.push(MemberCertificate {
                name: name.into_owned(),
                issuer_der: Certificate::from_pem(&pem)?.issuer_der,
                path: path.clone(),
                pem,
            });
        }
    }
    leaves.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(leaves)
}

/// Reissues certificates with `authority`, with the same role, name, hosts and validity. Skips
/// those it has issued already. A certificate that expires together with its old authority may have
/// been meant to last longer, and gets the default validity.
fn reissue(
    dir: &Path,
    authority: &CertificatePair,
    clock: &Clock,
) -> Result<Vec<PathBuf>, IssueError> {
    const DAY: i64 = 86_400;
    let own = Certificate::from_pem(&authority.certificate)?.name_der;
    let old = authorities(dir)?;
    let old = old
        .iter()
        .map(|pem| Ok(Certificate::from_pem(pem)?.not_after));
    let ends: Vec<i64> = old.collect::<Result<_, CertificateError>>()?;

    let mut reissued = vec![];
    for leaf in leaves(dir)?
        .into_iter()
        .filter(|leaf| leaf.issuer_der != own)
    {
        let certificate = Certificate::from_pem(&leaf.pem)?;
        let CertificateSubject::Member(caller) = certificate.subject else {
            continue;
        };

        let lasted = certificate.not_after - certificate.not_before;
        let mut days = (lasted - BACKDATED.whole_seconds()).max(DAY) / DAY;
        if ends.contains(&certificate.not_after) {
            days = days.max(DAYS.into());
        }
        let valid = Validity {
            from_ms: clock.wall_ms(),
            days: u32::try_from(days).unwrap_or(DAYS),
        };

        let new = sign(authority, &caller, &certificate.hosts, valid)?;
        // The key comes first, as always: with the old certificate it is rejected, and the files
        // are read again.
        write_new(&leaf.path.with_extension("key"), new.key.as_bytes(), 0o600)?;
        write_new(&leaf.path, new.certificate.as_bytes(), 0o644)?;
        reissued.push(leaf.path);
    }
    Ok(reissued)
}

/// Authorities in `ca.pem`, one PEM text each.
fn authorities(dir: &Path) -> Result<Vec<String>, CertificateError> {
    const END: &str = "-----END CERTIFICATE-----";
    let text = read(&dir.join("ca.pem"), HINT)?;
    let parts = text.split_inclusive(END).filter(|part| part.contains(END));
    let each: Vec<String> = parts
        .map(|part| part.trim_start().to_owned() + "\n")
        .collect();
    for pem in &each {
        first_certificate(pem)?;
    }
    Ok(each)
}

#[cfg(test)]
mod tests {
    use milonga_wire::Role;

    use super::*;
    use crate::{ClusterMember, create_authority, issue, show};
    use milonga_host::{CredentialFiles, Credentials, Random};

    fn files(dir: &Path, name: &str) -> CredentialFiles {
        CredentialFiles {
            certificate: dir.join(format!("{name}.pem")),
            key: dir.join(format!("{name}.key")),
            authorities: dir.join("ca.pem"),
        }
    }

    /// After each step, the members' files work together, and with those of the step before.
    #[test]
    fn an_authority_is_replaced_in_three_steps_that_can_be_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let clock = Clock::real();
        let random = Random::real();
        create_authority(dir, &clock, &random, 30, false).unwrap();
        let hosts = ["db.example".to_owned(), "10.0.0.1".to_owned()];
        let mut member = ClusterMember::new(Role::Writer, "u".parse().unwrap());
        member.hosts = hosts.to_vec();
        member.streams = vec!["orders".to_owned()];
        issue(dir, &member, &clock, 20, false).unwrap();
        let before = show(&dir.join("u.pem")).unwrap();
        let rotate = |step| rotate(dir, step, &clock, 30);
        let usable = || Credentials::load(&files(dir, "u"), &clock).map(drop);
        for early in [RotationPhase::Reissue, RotationPhase::Finish] {
            let refused = rotate(early).unwrap_err().to_string();
            assert!(refused.contains("rotate begin"), "{refused}");
        }

        let begun = rotate(RotationPhase::Begin).unwrap();
        assert_eq!(rotate(RotationPhase::Begin).unwrap(), begun);
        assert_eq!(begun.trusted.len(), 2);
        usable().unwrap();
        assert!(rotate(RotationPhase::Finish).is_err());

        let reissued = rotate(RotationPhase::Reissue).unwrap();
        assert_eq!(reissued.reissued, [dir.join("u.pem")]);
        assert_eq!(reissued.trusted[0], begun.trusted[1]);
        usable().unwrap();
        let after = show(&dir.join("u.pem")).unwrap();
        assert_eq!((&after.role, &after.name), (&before.role, &before.name));
        assert_eq!(after.streams, member.streams);
        assert_eq!(after.issuer, begun.trusted[1]);
        let certificate = Certificate::from_pem(&read(&dir.join("u.pem"), "").unwrap()).unwrap();
        assert_eq!(certificate.hosts, hosts);
        // The new authority issues from now on.
        member.name = "w".parse().unwrap();
        issue(dir, &member, &clock, 20, false).unwrap();
        assert_eq!(show(&dir.join("w.pem")).unwrap().issuer, after.issuer);

        for repeated in [RotationPhase::Begin, RotationPhase::Reissue] {
            let refused = rotate(repeated).unwrap_err().to_string();
            assert!(refused.contains("once all members have"), "{refused}");
        }
        let finished = rotate(RotationPhase::Finish).unwrap();
        assert_eq!(finished.trusted, [after.issuer]);
        usable().unwrap();
        rotate(RotationPhase::Begin).unwrap();
    }

    /// Reported by a user: certificates issued in the last days of the old authority were reissued
    /// with the same short validity.
    #[test]
    fn a_certificate_that_expires_with_its_authority_gets_the_default_validity() {
        const DAY: i64 = 86_400;
        let dir = tempfile::tempdir().unwrap();
        let clock = Clock::real();
        let random = Random::seeded(1);
        create_authority(dir.path(), &clock, &random, 30, false).unwrap();
        let lasts = |name: &str| {
            let pem = read(&dir.path().join(format!("{name}.pem")), "").unwrap();
            let certificate = Certificate::from_pem(&pem).unwrap();
            (certificate.not_after - certificate.not_before) / DAY
        };
        for (name, days) in [("long", DAYS), ("short", 7)] {
            let member = ClusterMember::new(Role::Server, name.parse().unwrap());
            issue(dir.path(), &member, &clock, days, false).unwrap();
        }
        assert_eq!((lasts("long"), lasts("short")), (30, 7));
        // Regression: one whose key had been moved to its machine was left out.
        fs::remove_file(dir.path().join("long.key")).unwrap();
        for step in [RotationPhase::Begin, RotationPhase::Reissue] {
            rotate(dir.path(), step, &clock, 3_650).unwrap();
        }
        assert_eq!((lasts("long"), lasts("short")), (DAYS.into(), 7));
    }

    /// CERT-3. Servers of an older cluster may know no other keys than Ed25519, until it rotates.
    #[test]
    fn members_get_p256_keys_from_new_authorities_only() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let clock = Clock::real();
        let member = ClusterMember::new(Role::Writer, "app".parse().unwrap());
        let have_p256 = || {
            issue(dir, &member, &clock, 20, true).unwrap();
            ["ca.key", "app.key"].map(|name| {
                let key = rcgen::KeyPair::from_pem(&read(&dir.join(name), "").unwrap());
                key.unwrap().is_compatible(&PKCS_ECDSA_P256_SHA256)
            })
        };

        let cluster = create_authority(dir, &clock, &Random::real(), 30, false).unwrap();
        assert_eq!(have_p256(), [true; 2]);
        let from_ms = clock.wall_ms();
        let days = 30;
        let older = crate::new_authority(cluster, Validity { from_ms, days }).unwrap();
        crate::store(dir, "ca", &older, true).unwrap();
        assert_eq!(have_p256(), [false; 2]);
        for step in [RotationPhase::Begin, RotationPhase::Reissue] {
            rotate(dir, step, &clock, 30).unwrap();
        }
        assert_eq!(have_p256(), [true; 2]);
    }

    /// Regression: the next rotation took that member's files for the new authority.
    #[test]
    fn no_member_gets_the_name_of_the_next_authority() {
        let dir = tempfile::tempdir().unwrap();
        let clock = Clock::real();
        create_authority(dir.path(), &clock, &Random::real(), 30, false).unwrap();
        let member = ClusterMember::new(Role::Reader, "ca-next".parse().unwrap());

        let issued = issue(dir.path(), &member, &clock, 20, false);

        assert!(matches!(issued, Err(IssueError::ReservedName)));
    }

    /// Regression: with only the key left, all three steps failed.
    #[test]
    fn a_rotation_finishes_after_a_reissue_that_removed_only_one_of_its_files() {
        for name in NEXT {
            let dir = tempfile::tempdir().unwrap();
            let clock = Clock::real();
            let rotate = |step| rotate(dir.path(), step, &clock, 30).unwrap();
            create_authority(dir.path(), &clock, &Random::real(), 30, false).unwrap();
            rotate(RotationPhase::Begin);
            let leftover = dir.path().join(name);
            let content = fs::read(&leftover).unwrap();
            rotate(RotationPhase::Reissue);
            write_new(&leftover, &content, 0o600).unwrap();

            assert_eq!(rotate(RotationPhase::Finish).trusted.len(), 1);
            assert_eq!(rotate(RotationPhase::Begin).trusted.len(), 2);
        }
    }

    /// Regression: the next rotation installed an authority of the earlier cluster.
    #[test]
    fn a_new_cluster_inherits_no_unfinished_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let clock = Clock::real();
        let create = || create_authority(dir.path(), &clock, &Random::real(), 30, true).unwrap();
        create();
        rotate(dir.path(), RotationPhase::Begin, &clock, 30).unwrap();

        let cluster = create().to_string();

        let begun = rotate(dir.path(), RotationPhase::Begin, &clock, 30).unwrap();
        assert!(begun.trusted.iter().all(|it| it.contains(&cluster)));
    }

    /// Regression: `begin` listed the new authority twice, and dropped the old one.
    #[test]
    fn both_authorities_stay_after_a_reissue_that_removed_none_of_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let clock = Clock::real();
        let rotate = |step| rotate(dir.path(), step, &clock, 30);
        create_authority(dir.path(), &clock, &Random::real(), 30, false).unwrap();
        rotate(RotationPhase::Begin).unwrap();
        let leftovers = NEXT.map(|name| (name, fs::read(dir.path().join(name)).unwrap()));
        let both = rotate(RotationPhase::Reissue).unwrap().trusted;
        for (name, content) in leftovers {
            write_new(&dir.path().join(name), &content, 0o600).unwrap();
        }

        let refused = rotate(RotationPhase::Begin);

        assert!(matches!(refused, Err(IssueError::OutOfTurn(_))));
        assert_eq!(rotate(RotationPhase::Reissue).unwrap().trusted, both);
    }
}
