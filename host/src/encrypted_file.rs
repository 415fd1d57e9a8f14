//! A file that only this process can read: its key is never stored.
//!
//! ```text
//! | number of the write | 4,096 encrypted bytes | tag | number of the write | …
//! ```
//! Each write of a block has a nonce of its own, since a disk may keep earlier versions.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};

use crate::sync::Mutex;
use crate::{File, Random};

const BLOCK_BYTES: usize = 4_096;
const NUMBER_BYTES: usize = size_of::<u64>();
const STORED_BYTES: usize = NUMBER_BYTES + BLOCK_BYTES + MAX_TAG_LEN;
const BLOCK: u64 = BLOCK_BYTES as u64;
const STORED: u64 = STORED_BYTES as u64;
/// The place of the content in a stored block.
const CONTENT: Range<usize> = NUMBER_BYTES..NUMBER_BYTES + BLOCK_BYTES;

pub(crate) struct EncryptedFile {
    file: Arc<dyn File>,
    key: LessSafeKey,
    /// Held during each access: a write changes all bytes of its blocks.
    state: Mutex<FileState>,
}

#[derive(Default)]
struct FileState {
    size: u64,
    /// The number of the last write. A block with the number 0 was never written.
    writes: u64,
}

impl EncryptedFile {
    /// Takes a `file` of zeros. The result is empty.
    pub(crate) fn new(file: Arc<dyn File>, random: &Random) -> Self {
        let key = UnboundKey::new(&AES_256_GCM, [random.id(), random.id()].as_flattened());
        Self {
            file,
            key: LessSafeKey::new(key.expect("the key has 256 bits")),
            state: Mutex::default(),
        }
    }

    /// Reads and decrypts the block `index`.
    fn load(&self, index: u64, stored: &mut [u8; STORED_BYTES]) -> io::Result<()> {
        self.file.read_at(index * STORED, stored)?;
        self.decrypt(index, stored)
    }

    fn decrypt(&self, index: u64, stored: &mut [u8; STORED_BYTES]) -> io::Result<()> {
        if *stored == [0; STORED_BYTES] {
            return Ok(());
        }

        let (number, rest) = stored.split_at_mut(NUMBER_BYTES);
        let opened = (self.key).open_in_place(nonce_of(number), aad_of(index), rest);
        opened.map(drop).map_err(|_| {
            let why = format!("block {index} of a temporary file has changed");
            io::Error::new(io::ErrorKind::InvalidData, why)
        })
    }

    fn write(&self, state: &mut FileState, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut stored = vec![];
        for (index, within, part) in blocks(state, offset, bytes.len())? {
            let mut block = [0; STORED_BYTES];
            if within.len() < BLOCK_BYTES {
                self.load(index, &mut block)?;
            }
            block[CONTENT][within].copy_from_slice(&bytes[part]);

            state.writes += 1;
            let (number, content) = (state.writes.to_le_bytes(), &mut block[CONTENT]);
            let tag = (self.key)
                .seal_in_place_separate_tag(nonce_of(&number), aad_of(index), content)
                .expect("a block is not too long");
            for part in [&number, &*content, tag.as_ref()] {
                stored.extend_from_slice(part);
            }
        }
        (self.file).write_at(offset / BLOCK * STORED, &[IoSlice::new(&stored)])
    }
}

impl File for EncryptedFile {
    fn size(&self) -> u64 {
        0
    }

    fn resize(&self, size: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        // These bytes stay in the last block, and must be zeros if the file grows again.
        let cut = (state.size.min(size.next_multiple_of(BLOCK))).saturating_sub(size);
        if cut > 0 {
            self.write(&mut state, size, &[0; BLOCK_BYTES][..cut as usize])?;
        }

        self.file.resize(size.div_ceil(BLOCK) * STORED)?;
        state.size = size;
        Ok(())
    }

    fn write_at(&self, mut offset: u64, parts: &[IoSlice<'_>]) -> io::Result<()> {
        let mut state = self.state.lock();
        for part in parts {
            self.write(&mut state, offset, part)?;
            offset += part.len() as u64;
        }
        Ok(())
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let state = self.state.lock();
        let blocks = blocks(&state, offset, out.len())?;
        let len = blocks.clone().count() * STORED_BYTES;
        let mut stored = self.file.read_new(offset / BLOCK * STORED, len)?;
        drop(state);

        for ((index, within, part), block) in blocks.zip(stored.as_chunks_mut().0) {
            self.decrypt(index, block)?;
            out[part].copy_from_slice(&block[CONTENT][within]);
        }
        Ok(())
    }

    /// Nothing of it is readable after a crash.
    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Cuts an access at the ends of blocks. Yields the index of each, the bytes within it, and those
/// of the caller's buffer.
fn blocks(
    state: &FileState,
    offset: u64,
    len: usize,
) -> io::Result<impl Iterator<Item = (u64, Range<usize>, Range<usize>)> + Clone + use<>> {
    let end = offset + len as u64;
    if end > state.size {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    Ok((offset / BLOCK..end.div_ceil(BLOCK)).map(move |index| {
        let start = index * BLOCK;
        let (from, to) = (offset.max(start), end.min(start + BLOCK));
        let above = |base: u64| (from - base) as usize..(to - base) as usize;
        (index, above(start), above(offset))
    }))
}

fn nonce_of(number: &[u8]) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..NUMBER_BYTES].copy_from_slice(number);
    Nonce::assume_unique_for_key(nonce)
}

fn aad_of(index: u64) -> Aad<[u8; 8]> {
    Aad::from(index.to_le_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryDisk;

    fn file_on(disk: &MemoryDisk) -> EncryptedFile {
        EncryptedFile::new(disk.attach().create("a", 1).unwrap(), &Random::seeded(1))
    }

    /// The accesses begin and end anywhere in a block.
    #[test]
    fn it_reads_like_a_plain_file_after_any_writes_and_changes_of_size() {
        let (file, random) = (file_on(&MemoryDisk::new(1 << 20)), Random::seeded(2));
        let mut expected: Vec<u8> = vec![];
        let pick = |below: usize| random.below(below as u64 + 1) as usize;

        for round in 1..=200_u8 {
            if round % 4 == 1 {
                expected.resize(pick(5 * BLOCK_BYTES), 0);
                file.resize(expected.len() as u64).unwrap();
            }
            let at = pick(expected.len());
            let written = vec![round; pick(expected.len() - at)];
            expected[at..][..written.len()].copy_from_slice(&written);
            file.write_at(at as u64, &[IoSlice::new(&written)]).unwrap();

            let from = pick(expected.len());
            let read = file.read_new(from as u64, expected.len() - from).unwrap();
            assert!(read == expected[from..], "round {round}");
        }
        assert!(file.read_new(expected.len() as u64, 1).is_err());
    }

    /// Two versions under one nonce would reveal their difference.
    #[test]
    fn the_same_bytes_are_stored_differently_each_time_and_a_change_is_noticed() {
        let disk = MemoryDisk::new(1 << 20);
        let file = file_on(&disk);
        file.resize(BLOCK).unwrap();
        let store = || {
            file.write_at(0, &[IoSlice::new(b"secret")]).unwrap();
            disk.bytes("a").unwrap()[CONTENT].to_vec()
        };

        assert!(store() != store());

        disk.flip("a", 100, 1);
        assert!(file.read_new(0, 1).is_err());
    }
}
