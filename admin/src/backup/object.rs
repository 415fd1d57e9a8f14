//! The names of a backup's objects, and the frame around the content of each. Pure.
//!
//! ```text
//! "MILONGAB" │ format: u32 │ name, head: postcard │ payloads │ CRC-32 of all before: u32
//! ```
//! Numbers are little-endian. All formats keep the first two fields and the last, so that another
//! format differs from damage. The name shows an object that has taken the place of another.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::outcome::StoreError;

/// The folder of the manifests.
pub const MANIFESTS: &str = "manifests";
/// The folder of the layers of the index.
pub const INDEX: &str = "index";
/// The folder of the chunks.
pub const CHUNKS: &str = "chunks";

const MAGIC: &[u8; 8] = b"MILONGAB";
const FORMAT: u32 = 1;

/// A reference to a chunk, or to a layer of the index.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(super) struct ObjectRef {
    /// The number of the manifest for which it was written (BACKUP-6).
    number: u64,
    nonce: u64,
    pub(super) bytes: u64,
    checksum: [u8; 4],
}

impl ObjectRef {
    /// Encodes a new object of `folder`, for the manifest `number`.
    pub(super) fn encode(
        folder: &str,
        number: u64,
        nonce: u64,
        head: &impl Serialize,
        payloads: &[u8],
    ) -> (Self, Bytes) {
        let object = encode(&object_name(folder, number, nonce), head, payloads);
        let checksum = *object.last_chunk().expect("an object ends with a checksum");
        (
            Self {
                number,
                nonce,
                bytes: object.len() as u64,
                checksum,
            },
            object,
        )
    }

    pub(super) fn name(&self, folder: &str) -> String {
        object_name(folder, self.number, self.nonce)
    }

    /// True if `object` has the size and claims the checksum of this one.
    pub(super) fn matches(&self, object: &[u8]) -> bool {
        object.len() as u64 == self.bytes && object.ends_with(&self.checksum)
    }
}

fn object_name(folder: &str, number: u64, nonce: u64) -> String {
    format!("{folder}/{number:020}-{nonce:016x}")
}

pub(super) fn manifest_name(number: u64) -> String {
    format!("{MANIFESTS}/{number:020}")
}

/// The names of both copies of a manifest or a layer, in the order of their creation.
pub(super) fn both_copies(name: &str) -> [String; 2] {
    [name.to_owned(), format!("{name}.copy")]
}

/// The number in the name of an object; `None` if no backup has written it.
pub(super) fn number_in(name: &str) -> Option<u64> {
    let name = name.strip_suffix(".copy").unwrap_or(name);
    let (folder, file) = name.split_once('/')?;
    let number = file.get(..20)?.parse().ok().filter(|it| *it < u64::MAX)?;
    let own = match folder {
        MANIFESTS => manifest_name(number),
        _ => object_name(
            folder,
            number,
            u64::from_str_radix(file.get(21..)?, 16).ok()?,
        ),
    };
    (own == name).then_some(number)
}

pub(super) fn encode(name: &str, head: &impl Serialize, payloads: &[u8]) -> Bytes {
    let object = [&MAGIC[..], &FORMAT.to_le_bytes()].concat();
    let mut object = postcard::to_extend(&(name, head), object).expect("all lengths are known");
    object.reserve_exact(payloads.len() + size_of::<u32>());
    object.extend_from_slice(payloads);
    object.extend(crc32fast::hash(&object).to_le_bytes());
    object.into()
}

/// The head and the payloads of the object `name`; `None` if it is damaged.
pub(super) fn decode<T: DeserializeOwned>(
    name: &str,
    object: &Bytes,
) -> Result<Option<(T, Bytes)>, StoreError> {
    let Some((format, content)) = unframe(object) else {
        return Ok(None);
    };
    if format != FORMAT {
        return Err(StoreError::OtherFormat(format));
    }
    Ok(match postcard::take_from_bytes::<(&str, T)>(content) {
        Ok(((own, head), payloads)) if own == name => Some((head, object.slice_ref(payloads))),
        Ok(_) | Err(_) => None,
    })
}

fn unframe(object: &[u8]) -> Option<(u32, &[u8])> {
    let (checked, checksum) = object.split_last_chunk()?;
    let (format, content) = checked.strip_prefix(MAGIC)?.split_first_chunk()?;
    (crc32fast::hash(checked).to_le_bytes() == *checksum)
        .then_some((u32::from_le_bytes(*format), content))
}
