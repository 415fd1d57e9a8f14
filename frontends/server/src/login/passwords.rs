//! Makes and checks the hashes of passwords. Each call takes milliseconds on purpose.
//!
//! Passwords are taken as the bytes that they are, without `SASLprep`, as Kafka and etcd do.

use std::num::NonZeroU32;

use milonga_host::Random;
use milonga_objects::users::{HashBytes, PasswordHash, ScramHash, ScramMechanism};
use ring::{digest, hmac, pbkdf2};
use subtle::ConstantTimeEq;

/// Kafka's default. Its clients compute them for each connection, and some refuse above 16,384.
pub const SCRAM_ITERATIONS: u32 = 4_096;
/// etcd's default, and the highest cost that is checked, which takes about a second.
const BCRYPT_COST: u32 = 10;
const BCRYPT_COST_MAX: u32 = 14;

/// The forms of a password that Kafka's clients and etcd's snapshots need. One of 72 bytes or more
/// gets no hash of bcrypt, which would ignore the rest.
pub fn hash_password(password: &[u8], random: &Random) -> Vec<PasswordHash> {
    let scram = [ScramMechanism::Sha256, ScramMechanism::Sha512].map(|it| {
        PasswordHash::Scram(scram_hash(
            it,
            password,
            random.id().into(),
            SCRAM_ITERATIONS,
        ))
    });
    let bcrypt =
        bcrypt::non_truncating_hash_with_salt(password, BCRYPT_COST, random.id()).map(|it| {
            PasswordHash::Bcrypt(HashBytes(
                it.format_for_version(bcrypt::Version::TwoA).into(),
            ))
        });
    scram.into_iter().chain(bcrypt).collect()
}

/// The hash of a password for one mechanism of SCRAM.
pub fn scram_hash(
    mechanism: ScramMechanism,
    password: &[u8],
    salt: Vec<u8>,
    iterations: u32,
) -> ScramHash {
    let (stretch, sign) = algorithms(mechanism);
    let mut salted = vec![0; sign.digest_algorithm().output_len()];
    let rounds = NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN);
    pbkdf2::derive(stretch, rounds, &salt, password, &mut salted);
    scram_hash_of_salted(mechanism, &salted, salt, iterations)
}

/// The SCRAM hash for a result of PBKDF2, which Kafka's admin clients send.
pub fn scram_hash_of_salted(
    mechanism: ScramMechanism,
    salted: &[u8],
    salt: Vec<u8>,
    iterations: u32,
) -> ScramHash {
    let (_, sign) = algorithms(mechanism);
    let key = hmac::Key::new(sign, salted);
    let stored_key = digest::digest(
        sign.digest_algorithm(),
        hmac::sign(&key, b"Client Key").as_ref(),
    );
    ScramHash {
        mechanism,
        iterations,
        salt: HashBytes(salt),
        stored_key: HashBytes(stored_key.as_ref().into()),
        server_key: HashBytes(hmac::sign(&key, b"Server Key").as_ref().into()),
    }
}

/// The hash of bcrypt in a text, unless that is malformed, or its cost is above 14.
pub fn parse_bcrypt(text: &[u8]) -> Option<PasswordHash> {
    let parts: bcrypt::HashParts = str::from_utf8(text).ok()?.parse().ok()?;
    (parts.get_cost() <= BCRYPT_COST_MAX).then(|| PasswordHash::Bcrypt(HashBytes(text.into())))
}

/// True if `password` has that hash.
pub(super) fn verify(hash: &PasswordHash, password: &[u8]) -> bool {
    match hash {
        PasswordHash::Scram(known) => {
            let given = scram_hash(
                known.mechanism,
                password,
                known.salt.0.clone(),
                known.iterations,
            );
            given.stored_key.0.ct_eq(&known.stored_key.0).into()
        }
        PasswordHash::Bcrypt(text) => {
            parse_bcrypt(&text.0).is_some()
                && bcrypt::verify(password, &String::from_utf8_lossy(&text.0)).unwrap_or(false)
        }
    }
}

fn algorithms(mechanism: ScramMechanism) -> (pbkdf2::Algorithm, hmac::Algorithm) {
    match mechanism {
        ScramMechanism::Sha256 => (pbkdf2::PBKDF2_HMAC_SHA256, hmac::HMAC_SHA256),
        ScramMechanism::Sha512 => (pbkdf2::PBKDF2_HMAC_SHA512, hmac::HMAC_SHA512),
    }
}
