//! Requests for positions. Pure.

use bytes::Bytes;
use milonga_wire::{Caller, ContentDigest, Position, SequencerRequest, Stamp, StreamId};

/// The request of `caller` for `records`, of which the first has `stamp`. `above` is set if they
/// are posted (PAR-14).
pub(super) fn token_request(
    caller: &Caller,
    stamp: Stamp,
    streams: &[StreamId],
    records: &[Bytes],
    above: Option<Position>,
) -> SequencerRequest {
    let streams = streams.to_vec();
    let lengths = records.iter().map(|record| record.len() as u32);
    match above {
        _ if !caller.is_trusted() => SequencerRequest::VouchedTokens {
            stamp,
            streams,
            lengths: lengths.collect(),
            digests: records
                .iter()
                .map(|record| ContentDigest::of_record(record))
                .collect(),
            above,
        },
        Some(above) => SequencerRequest::PlacedTokens {
            above,
            stamp,
            streams,
            lengths: lengths.collect(),
        },
        None => SequencerRequest::Tokens {
            count: records.len() as u32,
            streams,
            bytes: lengths.map(u64::from).sum(),
        },
    }
}
