//! Vouchers: the sequencer's proof that it has issued certain positions for certain records.
//!
//! ```text
//! writer ── digests of its records ─▶ sequencer   a token, and a voucher for each slice
//! writer ── slice, voucher ─────────▶ unit        checks it with the sequencer's key
//! ```
//! With them, a faulty writer can do to a chain only what a slow or dead one can. The rules are
//! VOUCH-1 to VOUCH-7 in `docs/design/protocol.md`.
//!
//! Source: the capabilities of Gibson et al., *A Cost-Effective, High-Bandwidth Storage
//! Architecture* (ASPLOS '98).

use std::fmt;

use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::digest::sha256_bytes;
use crate::limits::ENTRY_BYTES_MAX;
use crate::{
    BatchSlice, Chain, ContentDigest, Identity, Payload, Refusal, SpaceClass, Term, WriteKind,
};

/// The permission to write one slice: an HMAC-SHA-256 that only servers can make.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Voucher(pub [u8; 32]);

/// The secret of one incarnation of a sequencer. Only log units may ask for it.
#[derive(Copy, Clone, Eq, PartialEq, Serialize, Deserialize)]
pub struct VoucherKey(pub [[u8; 16]; 2]);

impl fmt::Debug for VoucherKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("VoucherKey(secret)")
    }
}

/// The write of a client that is not trusted.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct VouchedWrite {
    /// The records, as the sequencer has cut them.
    pub slice: BatchSlice,
    /// The chain of their positions in the layout of their term.
    pub chain: Chain,
    /// The class of space. [`SpaceClass::Reserve`] counts as [`SpaceClass::Essential`].
    pub space: SpaceClass,
    /// The voucher of the sequencer, or of the previous unit in a chain written from head to tail.
    pub voucher: Voucher,
}

/// The meaning of a valid voucher at one unit.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct VouchedStep {
    /// The kind of write that it allows.
    pub kind: WriteKind,
    /// The voucher for the next unit. The writer may get it only once the slice is durable here.
    pub next: Voucher,
}

impl VoucherKey {
    /// The voucher with which the write of `slice` begins.
    pub fn vouch(&self, slice: &BatchSlice, content: ContentDigest, chain: &Chain) -> Voucher {
        self.sign(&statement(slice, content, chain, 0))
    }

    /// Checks a write of `payload` that `unit` has received in `term`.
    ///
    /// # Errors
    /// [`Refusal::InvalidVoucher`], or that of [`BatchSlice::check`].
    pub fn check(
        &self,
        write: &VouchedWrite,
        payload: &Payload,
        unit: Identity,
        term: Term,
    ) -> Result<VouchedStep, Refusal> {
        let VouchedWrite {
            slice,
            chain,
            voucher,
            ..
        } = write;
        slice.check(ENTRY_BYTES_MAX as u32)?;
        let index = chain.units.iter().position(|listed| *listed == unit);
        let index = index
            .filter(|_| slice.term == term)
            .ok_or(Refusal::InvalidVoucher)?;

        let step = if chain.is_parallel() { 0 } else { index };
        let content = ContentDigest::of_payload(&slice.lengths, payload);
        hmac::verify(
            &self.hmac(),
            &statement(slice, content, chain, step),
            &voucher.0,
        )
        .map_err(|_| Refusal::InvalidVoucher)?;

        Ok(VouchedStep {
            kind: match step {
                0 => WriteKind::deciding(write.space.min(SpaceClass::Essential)),
                _ => WriteKind::Follow,
            },
            next: if chain.is_parallel() {
                *voucher
            } else {
                self.sign(&statement(slice, content, chain, step + 1))
            },
        })
    }

    fn sign(&self, statement: &[u8]) -> Voucher {
        Voucher(sha256_bytes(hmac::sign(&self.hmac(), statement).as_ref()))
    }

    fn hmac(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, self.0.as_flattened())
    }
}

/// The bytes that a voucher signs. `step` counts the units that have stored the slice before.
fn statement(slice: &BatchSlice, content: ContentDigest, chain: &Chain, step: usize) -> Vec<u8> {
    postcard::serialize_with_flavor(
        &(slice, content, &chain.units, chain.writes, step),
        Vec::with_capacity(256),
    )
    .expect("plain data can be encoded")
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{Backpointers, Position, Session, Stamp, StreamId, StreamLink, WriteMode};

    const KEY: VoucherKey = VoucherKey([[7; 16]; 2]);
    const REFUSED: Result<VouchedStep, Refusal> = Err(Refusal::InvalidVoucher);

    /// The records `ab` and `c`, for the units 0 to 2.
    fn write(writes: WriteMode) -> VouchedWrite {
        let slice = BatchSlice {
            first: Position(9),
            term: Term(2),
            stamp: Stamp {
                session: Session([1; 16]),
                request: 0,
                record: 0,
            },
            time_ms: 5,
            run: Position(9),
            streams: vec![StreamLink {
                stream: StreamId::of_name("a"),
                backpointers: Backpointers::Unknown,
            }],
            lengths: vec![2, 1],
        };
        let chain = Chain {
            writes,
            ..Chain::new((0..3).map(|unit| Identity([unit; 16])).collect())
        };
        let content = ContentDigest::of_slice(&[&b"ab"[..], b"c"].map(ContentDigest::of_record));
        VouchedWrite {
            voucher: KEY.vouch(&slice, content, &chain),
            slice,
            chain,
            space: SpaceClass::Reserve,
        }
    }

    fn check(
        write: &VouchedWrite,
        payload: &'static str,
        unit: u8,
        term: u64,
    ) -> Result<VouchedStep, Refusal> {
        KEY.check(
            write,
            &Bytes::from(payload).into(),
            Identity([unit; 16]),
            Term(term),
        )
    }

    /// VOUCH-1 to VOUCH-3.
    #[test]
    fn a_voucher_allows_one_slice_on_one_chain_in_one_term() {
        let honest = write(WriteMode::Parallel);
        let changes: [fn(&mut VouchedWrite); 8] = [
            |it| it.slice.first = Position(10),
            |it| it.slice.time_ms += 1,
            |it| it.slice.stamp.request += 1,
            |it| it.slice.lengths = vec![1, 2],
            |it| it.slice.streams.clear(),
            |it| it.slice.streams[0].backpointers = Backpointers::Known(vec![]),
            |it| it.chain.units.push(Identity([3; 16])),
            |it| it.chain.writes = WriteMode::Chain,
        ];

        for unit in 0..3 {
            assert_eq!(
                check(&honest, "abc", unit, 2).unwrap().kind,
                WriteKind::DecideEssential
            );
        }
        assert_eq!(check(&honest, "abd", 0, 2), REFUSED);
        assert_eq!(check(&honest, "abc", 3, 2), REFUSED);
        assert_eq!(check(&honest, "abc", 0, 3), REFUSED);
        for change in changes {
            let mut changed = honest.clone();
            change(&mut changed);
            assert_eq!(check(&changed, "abc", 0, 2), REFUSED, "{changed:?}");
        }
    }

    /// VOUCH-4: readers believe the tail, so it must never have what the head lacks.
    #[test]
    fn each_unit_of_a_chain_needs_the_voucher_of_the_one_before() {
        let mut write = write(WriteMode::Chain);

        for unit in 0..3 {
            for later in unit + 1..3 {
                assert_eq!(check(&write, "abc", later, 2), REFUSED);
            }
            let step = check(&write, "abc", unit, 2).unwrap();
            assert_eq!(step.kind == WriteKind::Follow, unit > 0);
            write.voucher = step.next;
        }
    }
}
