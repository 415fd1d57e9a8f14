//! The names of a backup's objects, and the frame around the content of each. Pure.
//!
//! ```text
//! "MILONGAB" │ 1: u32 │ name, head: postcard │ payloads │ CRC-32 of all before: u32
//! "MILONGAB" │ 2: u32 │ name, encryption, head: postcard │ BLAKE3 of all before │ blocks │ CRC-32
//! └─────────────────────────────── the front ────────────────────────────────┘
//! ```
//! Numbers are little-endian. All formats keep the first two fields and the last, so that another
//! format differs from damage. The name shows an object that has taken the place of another.
//!
//! In format 2, the head and each block are compressed with Zstandard, and then encrypted if the
//! backup has a key. The head has the BLAKE3 hash of each block, so that a reader can fetch and
//! check the front, and then any block alone. Format 1 is only read.

use std::ops::Range;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::keys::{BackupKeys, Encryption, ObjectCipher, Salt};
use super::outcome::StoreError;

/// The folder of the manifests.
pub const MANIFESTS: &str = "manifests";
/// The folder of the layers of the index.
pub const INDEX: &str = "index";
/// The folder of the chunks.
pub const CHUNKS: &str = "chunks";
/// The folder of the holds.
pub const HOLDS: &str = "holds";
/// The size of the largest object, and of the largest layer after decompression. The index of 50 TB
/// is smaller.
pub const OBJECT_BYTES_MAX: u64 = 1 << 30;

/// The size of the largest head of a manifest or a chunk. A writer stays below a tenth.
const HEAD_BYTES_MAX: u64 = 4 << 20;
const MAGIC: &[u8; 8] = b"MILONGAB";
/// The fastest of Zstandard's ordinary levels, since an archive shares its processors with writers.
const COMPRESSION_LEVEL: i32 = 1;
/// The number under which the head is encrypted. A block has its start as its number.
const HEAD_NUMBER: u64 = u64::MAX;

/// The format of a manifest whose index has protections. It is encoded like format 2; the number
/// tells a program that lacks that row to refuse the backup, and not to take it for damaged.
const PROTECTED_FORMAT: u32 = 3;

type Digest = [u8; 32];

/// The formats of objects.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ObjectFormat {
    /// That of release 0.3.0.
    Plain = 1,
    /// Compressed, perhaps encrypted, and readable in parts.
    Packed = 2,
}

/// A reference to a chunk, or to a layer of the index. Older ones sort first.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub(super) struct ObjectRef {
    /// The number of the manifest for which it was written (BACKUP-6).
    number: u64,
    nonce: u64,
    pub(super) bytes: u64,
    checksum: [u8; 4],
}

impl ObjectRef {
    /// The reference to `object`, which bears the [`object_name`] of `number` and `nonce`.
    pub(super) fn to(object: &[u8], number: u64, nonce: u64) -> Self {
        Self {
            number,
            nonce,
            bytes: object.len() as u64,
            checksum: *object.last_chunk().expect("an object ends with a checksum"),
        }
    }

    pub(super) fn name(&self, folder: &str) -> String {
        object_name(folder, self.number, self.nonce)
    }

    /// True if `object` has the size and claims the checksum of this one.
    pub(super) fn matches(&self, object: &[u8]) -> bool {
        object.len() as u64 == self.bytes && self.has_checksum(object)
    }

    /// The place of the checksum in the object.
    pub(super) fn checksum_range(&self) -> Range<u64> {
        self.bytes.saturating_sub(self.checksum.len() as u64)..self.bytes
    }

    /// True if `bytes` end with its checksum.
    pub(super) fn has_checksum(&self, bytes: &[u8]) -> bool {
        bytes.ends_with(&self.checksum)
    }
}

pub(super) fn object_name(folder: &str, number: u64, nonce: u64) -> String {
    format!("{folder}/{number:020}-{nonce:016x}")
}

/// A text that sorts just below the names of the objects with this `number`.
pub(super) fn names_from(folder: &str, number: u64) -> String {
    format!("{folder}/{number:020}")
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

/// Encodes one new object. It cannot be cloned, so that no salt serves twice.
pub(super) struct ObjectEncoder<'a> {
    pub(super) keys: Option<&'a BackupKeys>,
    pub(super) salt: Salt,
}

impl ObjectEncoder<'_> {
    /// Encodes an object that has only a head: a manifest or a layer.
    pub(super) fn encode(self, name: &str, head: &impl Serialize) -> Bytes {
        self.packer(name).finish(head).0
    }

    /// Encodes a manifest whose index has protections.
    pub(super) fn encode_protected(self, name: &str, head: &impl Serialize) -> Bytes {
        self.packer(name).finish_as(PROTECTED_FORMAT, head).0
    }

    /// Begins an object with blocks.
    pub(super) fn packer(self, name: &str) -> ObjectPacker<'_> {
        let (encryption, cipher) = self.keys.map(|it| it.new_cipher(name, self.salt)).unzip();
        ObjectPacker {
            name,
            encryption,
            cipher,
            compressor: zstd::bulk::Compressor::new(COMPRESSION_LEVEL).expect("the level is valid"),
            blocks: vec![],
        }
    }
}

/// The place of a block, counted from the end of the front, and its checksum.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct BlockRef {
    start: u32,
    bytes: u32,
    digest: Digest,
}

/// An object that is being written.
pub(super) struct ObjectPacker<'a> {
    name: &'a str,
    encryption: Option<Encryption>,
    cipher: Option<ObjectCipher>,
    compressor: zstd::bulk::Compressor<'static>,
    blocks: Vec<u8>,
}

impl ObjectPacker<'_> {
    pub(super) fn add_block(&mut self, content: &[u8]) -> BlockRef {
        let start = self.blocks.len() as u32;
        let block = self.pack(start.into(), content);
        self.blocks.extend_from_slice(&block);
        BlockRef {
            start,
            bytes: block.len() as u32,
            digest: digest(&block),
        }
    }

    /// Returns the object, and the size of its front.
    pub(super) fn finish(self, head: &impl Serialize) -> (Bytes, u32) {
        self.finish_as(ObjectFormat::Packed as u32, head)
    }

    fn finish_as(mut self, format: u32, head: &impl Serialize) -> (Bytes, u32) {
        let head = postcard::to_vec(head).expect("all lengths are known");
        let head = Bytes::from(self.pack(HEAD_NUMBER, &head));

        let start = [&MAGIC[..], &format.to_le_bytes()].concat();
        let front = postcard::serialize_with_flavor(&(self.name, self.encryption, head), start);
        let mut object: Vec<u8> = front.expect("all lengths are known");
        object.extend(digest(&object));
        let front_bytes = object.len() as u32;

        object.reserve_exact(self.blocks.len() + size_of::<u32>());
        object.extend_from_slice(&self.blocks);
        object.extend(crc32fast::hash(&object).to_le_bytes());
        (object.into(), front_bytes)
    }

    fn pack(&mut self, number: u64, content: &[u8]) -> Vec<u8> {
        let packed = self.compressor.compress(content);
        let mut packed = packed.expect("the buffer has room for any content");
        if let Some(cipher) = &self.cipher {
            cipher.encrypt(number, &mut packed);
        }
        packed
    }
}

/// The checked front of an object of format 2.
pub(super) struct ObjectFront<T> {
    pub(super) head: T,
    cipher: Option<ObjectCipher>,
    bytes: u64,
}

impl<T: DeserializeOwned> ObjectFront<T> {
    /// Reads the front with which `start` begins; `None` if it is damaged.
    pub(super) fn decode(
        name: &str,
        start: &[u8],
        keys: Option<&BackupKeys>,
    ) -> Result<Option<Self>, StoreError> {
        let Some((encryption, head, bytes)) = check_front(name, start) else {
            return Ok(None);
        };

        let cipher = BackupKeys::stored_cipher(keys, encryption, name)?;
        let bytes_max = if name.starts_with(INDEX) || name.starts_with(HOLDS) {
            OBJECT_BYTES_MAX
        } else {
            HEAD_BYTES_MAX
        };
        let head = unpack(cipher.as_ref(), HEAD_NUMBER, head, bytes_max);
        Ok(head
            .and_then(|it| postcard::from_bytes(&it).ok())
            .map(|head| Self {
                head,
                cipher,
                bytes,
            }))
    }

    /// The place of `block` in the object.
    pub(super) fn range_of(&self, block: &BlockRef) -> Range<u64> {
        let start = self.bytes + u64::from(block.start);
        start..start + u64::from(block.bytes)
    }

    /// The content of `block`, from the bytes of the object that begin at `offset`; `None` if it is
    /// missing there, damaged, or larger than `bytes_max`.
    pub(super) fn unpack_block(
        &self,
        block: &BlockRef,
        (offset, fetched): (u64, &[u8]),
        bytes_max: u64,
    ) -> Option<Bytes> {
        let start = self.range_of(block).start.checked_sub(offset)?;
        let stored = fetched.get(start as usize..)?.get(..block.bytes as usize)?;
        if digest(stored) != block.digest {
            return None;
        }
        unpack(self.cipher.as_ref(), block.start.into(), stored, bytes_max).map(Bytes::from)
    }
}

/// The encryption and the packed head of an intact front, and its size.
fn check_front<'a>(name: &str, start: &'a [u8]) -> Option<(Option<Encryption>, &'a [u8], u64)> {
    let (format, content) = start.strip_prefix(MAGIC)?.split_first_chunk()?;
    let ((own, encryption, head), rest) =
        postcard::take_from_bytes::<(&str, _, &[u8])>(content).ok()?;

    let checked = &start[..start.len() - rest.len()];
    let is_intact = [ObjectFormat::Packed as u32, PROTECTED_FORMAT]
        .contains(&u32::from_le_bytes(*format))
        && own == name
        && rest.first_chunk() == Some(&digest(checked));
    let bytes = checked.len() + size_of::<Digest>();
    is_intact.then_some((encryption, head, bytes as u64))
}

fn unpack(
    cipher: Option<&ObjectCipher>,
    number: u64,
    stored: &[u8],
    bytes_max: u64,
) -> Option<Vec<u8>> {
    let decrypted = match cipher {
        Some(cipher) => Some(cipher.decrypt(number, stored)?),
        None => None,
    };
    let compressed = decrypted.as_deref().unwrap_or(stored);

    let bytes = zstd::zstd_safe::get_frame_content_size(compressed).ok()??;
    if bytes > bytes_max {
        return None;
    }
    zstd::bulk::decompress(compressed, bytes as usize).ok()
}

fn digest(bytes: &[u8]) -> Digest {
    blake3::hash(bytes).into()
}

/// The format of a whole object; `None` if it is damaged.
pub(super) fn check_frame(object: &[u8]) -> Result<Option<ObjectFormat>, StoreError> {
    Ok(match unframe(object) {
        None => None,
        Some((1, _)) => Some(ObjectFormat::Plain),
        Some((2 | PROTECTED_FORMAT, _)) => Some(ObjectFormat::Packed),
        Some((format, _)) => return Err(StoreError::OtherFormat(format)),
    })
}

/// The head of the manifest or layer `name`; `None` if it is damaged.
pub(super) fn decode<T: DeserializeOwned>(
    name: &str,
    object: &Bytes,
    keys: Option<&BackupKeys>,
) -> Result<Option<T>, StoreError> {
    Ok(match check_frame(object)? {
        None => None,
        Some(ObjectFormat::Plain) => decode_plain(name, object, keys)?.map(|(head, _)| head),
        Some(ObjectFormat::Packed) => {
            ObjectFront::decode(name, object, keys)?.map(|front| front.head)
        }
    })
}

/// The head and the payloads of an object of format 1 whose frame is checked.
pub(super) fn decode_plain<T: DeserializeOwned>(
    name: &str,
    object: &Bytes,
    keys: Option<&BackupKeys>,
) -> Result<Option<(T, Bytes)>, StoreError> {
    BackupKeys::stored_cipher(keys, None, name)?;

    let content = &object[MAGIC.len() + size_of::<u32>()..object.len() - size_of::<u32>()];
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
