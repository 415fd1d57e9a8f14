//! Requests to a log unit by kind: queries are answered at once, commands wait in the one queue
//! (U1).

use milonga_wire::{BatchSlice, Span, UnitRequest};

/// True if `request` may change something: it is decided and committed in the order of arrival.
pub fn is_command(request: &UnitRequest) -> bool {
    match request {
        UnitRequest::Write { .. }
        | UnitRequest::Fill(_)
        | UnitRequest::Seal
        | UnitRequest::Announce { .. }
        | UnitRequest::Fence { .. }
        | UnitRequest::Trim { .. }
        | UnitRequest::TrimStreams { .. }
        | UnitRequest::LearnTrims { .. }
        | UnitRequest::CopyTombstones { .. }
        | UnitRequest::ForgetStreams { .. }
        | UnitRequest::Probe => true,
        UnitRequest::Read { .. }
        | UnitRequest::Watermark { .. }
        | UnitRequest::StreamTails { .. }
        | UnitRequest::StreamTrims { .. }
        | UnitRequest::StreamUsage { .. }
        | UnitRequest::StreamShares { .. }
        | UnitRequest::StreamBytes { .. }
        | UnitRequest::StreamPositions { .. }
        | UnitRequest::Lacking { .. }
        | UnitRequest::Missing { .. }
        | UnitRequest::Outline { .. }
        | UnitRequest::Reset { .. }
        | UnitRequest::Rewind { .. }
        | UnitRequest::CheckDirectory { .. }
        | UnitRequest::LearnStreams { .. }
        | UnitRequest::WriteVouched(_)
        | UnitRequest::Unused { .. }
        | UnitRequest::Post { .. }
        | UnitRequest::Place { .. } => false,
    }
}

/// True if `command` announces a term.
pub fn is_announcement(command: &UnitRequest) -> bool {
    matches!(command, UnitRequest::Announce { .. })
}

/// True if `command` stores entries, junk or tombstones, and so needs space.
pub fn stores(command: &UnitRequest) -> bool {
    matches!(
        command,
        UnitRequest::Write { .. } | UnitRequest::Fill(_) | UnitRequest::CopyTombstones { .. }
    )
}

/// Approximate memory of the head of `command` while it waits.
pub fn head_bytes(command: &UnitRequest) -> usize {
    const BASE: usize = 256;
    const LINK: usize = 64;
    let slice = |slice: &BatchSlice| BASE + slice.streams.len() * LINK + slice.lengths.len() * 4;
    match command {
        UnitRequest::Write { slices, .. } => BASE + slices.iter().map(slice).sum::<usize>(),
        UnitRequest::Fill(fill) => BASE + fill.spans.len() * size_of::<Span>(),
        UnitRequest::CopyTombstones { spans } => BASE + size_of_val(&spans[..]),
        UnitRequest::TrimStreams { trims, .. } | UnitRequest::ForgetStreams { trims, .. } => {
            BASE + size_of_val(&trims[..])
        }
        UnitRequest::LearnTrims { trims } => BASE + trims.len() * LINK,
        _ => BASE,
    }
}
