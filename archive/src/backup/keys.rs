//! The keys of an encrypted backup, and the cipher of one object. Pure.
//!
//! Each object has a random salt. HKDF-SHA256 derives the object's own key from the user's key,
//! that salt and the object's name, and AES-256-GCM encrypts each of its parts under another
//! number. So no nonce repeats under one key, and no part is valid in another place.
//!
//! Source: Tink's streaming encryption (AES-GCM-HKDF) derives a key for each file in the same way.

use std::fmt;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use ring::{aead, hkdf};
use serde::{Deserialize, Serialize};

use super::key_id::KeyId;
use super::outcome::StoreError;

const KEY_BYTES: usize = 32;

/// 256 random bits, for one object.
pub(super) type Salt = [[u8; 16]; 2];

/// The keys of an encrypted backup. The first encrypts new objects, and the others only decrypt.
#[derive(Clone)]
pub struct BackupKeys(Vec<(KeyId, [u8; KEY_BYTES])>);

/// A text is not a list of keys.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "expected a key of 32 bytes in base64 on each line; create one with `openssl rand -base64 32`"
)]
pub struct InvalidKeys;

/// The public facts from which the key of one object is derived.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Encryption {
    key: KeyId,
    salt: Salt,
}

/// Encrypts and decrypts the parts of one object.
pub(super) struct ObjectCipher(aead::LessSafeKey);

impl BackupKeys {
    /// Reads one key from each line of `text` that is not empty.
    ///
    /// # Errors
    /// [`InvalidKeys`], also if there is none.
    pub fn parse(text: &str) -> Result<Self, InvalidKeys> {
        let parse_line = |line: &str| {
            let bytes = BASE64_STANDARD.decode(line).map_err(|_| InvalidKeys)?;
            let key: [u8; KEY_BYTES] = bytes.try_into().map_err(|_| InvalidKeys)?;
            Ok((KeyId::of(&key), key))
        };
        let lines = text.lines().map(str::trim).filter(|it| !it.is_empty());
        let keys: Vec<_> = lines.map(parse_line).collect::<Result<_, _>>()?;

        (!keys.is_empty()).then_some(Self(keys)).ok_or(InvalidKeys)
    }

    /// The id of the key that encrypts new objects.
    pub(super) fn first_id(&self) -> KeyId {
        self.0[0].0
    }

    /// The same keys, of which that with `id` encrypts new objects, if it is among them.
    pub(super) fn preferring(&self, id: Option<KeyId>) -> Self {
        let mut keys = self.0.clone();
        keys.sort_by_key(|(own, _)| Some(*own) != id);
        Self(keys)
    }

    pub(super) fn has(&self, id: KeyId) -> bool {
        self.0.iter().any(|(own, _)| *own == id)
    }

    /// The cipher for a new object of this name.
    pub(super) fn new_cipher(&self, name: &str, salt: Salt) -> (Encryption, ObjectCipher) {
        let (key, secret) = &self.0[0];
        let encryption = Encryption { key: *key, salt };
        (encryption, ObjectCipher::derive(secret, encryption, name))
    }

    /// The cipher of the stored object `name`, if that has one. With keys, an object without is
    /// refused: anyone who can write to the store could have made it.
    pub(super) fn stored_cipher(
        keys: Option<&Self>,
        encryption: Option<Encryption>,
        name: &str,
    ) -> Result<Option<ObjectCipher>, StoreError> {
        match (keys, encryption) {
            (None, None) => Ok(None),
            (Some(_), None) => Err(StoreError::NotEncrypted),
            (keys, Some(encryption)) => {
                let mut known = keys.into_iter().flat_map(|it| &it.0);
                let (_, secret) = known
                    .find(|(id, _)| *id == encryption.key)
                    .ok_or(StoreError::MissingKey(encryption.key))?;
                Ok(Some(ObjectCipher::derive(secret, encryption, name)))
            }
        }
    }
}

impl fmt::Debug for BackupKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids = self.0.iter().map(|(id, _)| id);
        f.debug_list().entries(ids).finish()
    }
}

impl ObjectCipher {
    fn derive(secret: &[u8; KEY_BYTES], encryption: Encryption, name: &str) -> Self {
        let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, encryption.salt.as_flattened());
        let (source, context) = (salt.extract(secret), [name.as_bytes()]);
        let key = source
            .expand(&context, &aead::AES_256_GCM)
            .expect("one key is far below the limit of HKDF");
        Self(aead::LessSafeKey::new(key.into()))
    }

    /// Encrypts the part with this `number`, which no other part of the object may have.
    pub(super) fn encrypt(&self, number: u64, part: &mut Vec<u8>) {
        self.0
            .seal_in_place_append_tag(nonce(number), aead::Aad::empty(), part)
            .expect("a part is far below 64 GiB");
    }

    /// The content of a part; `None` if it is not the one that had this `number`.
    pub(super) fn decrypt(&self, number: u64, part: &[u8]) -> Option<Vec<u8>> {
        let mut content = part.to_vec();
        let opened = self
            .0
            .open_in_place(nonce(number), aead::Aad::empty(), &mut content);
        let bytes = opened.ok()?.len();
        content.truncate(bytes);
        Some(content)
    }
}

fn nonce(number: u64) -> aead::Nonce {
    let mut nonce = [0; aead::NONCE_LEN];
    nonce[..size_of::<u64>()].copy_from_slice(&number.to_le_bytes());
    aead::Nonce::assume_unique_for_key(nonce)
}
