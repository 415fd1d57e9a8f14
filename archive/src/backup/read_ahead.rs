//! Decides how much of a stream is fetched ahead of its reader. Pure.
//!
//! Reads that follow each other in a stream form a *scan*. A scan gets as many bytes ahead as it
//! has read, so a search or a short look wastes little, and a consumer soon hides the store's
//! latency. All scans together keep within a share of the cache, or they would evict each other.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_client::{Position, Span, StreamId};
use milonga_host::Moment;

/// The bytes ahead of all scans, and of one.
const ALL_BYTES_MAX: u64 = 48 << 20;
const SCAN_BYTES_MAX: u64 = 16 << 20;
/// The scans that are remembered, and the time after which one has ended.
const SCANS_MAX: usize = 4_096;
const IDLE_TIME: Duration = Duration::from_secs(10);

/// A read that has ended.
pub(super) struct FinishedRead {
    /// `None` for a read of all streams.
    pub(super) stream: Option<StreamId>,
    pub(super) span: Span,
    pub(super) bytes: u64,
    /// It continues a scan whose last read began at this position or later.
    pub(super) follows_from: Position,
}

/// The progress of a scan.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct ScanWindow {
    /// The positions that it has passed.
    pub(super) span: Span,
    /// The bytes to fetch behind those.
    pub(super) bytes: u64,
}

/// The scans, by their stream and the start of their last read.
#[derive(Default)]
pub(super) struct ReadAhead(BTreeMap<(Option<StreamId>, Position), StreamScan>);

struct StreamScan {
    start: Position,
    bytes: u64,
    last_read: Moment,
}

impl ReadAhead {
    /// Adds `read` to the scan that it continues, or else begins one.
    pub(super) fn note(&mut self, read: &FinishedRead, now: Moment) -> ScanWindow {
        self.0.retain(|_, it| now.since(it.last_read) < IDLE_TIME);
        let own = (read.stream, read.span.start);
        let earliest = (read.stream, read.follows_from.min(read.span.start));
        let before = self.0.range(earliest..=own).next_back().map(|it| *it.0);
        let before = before.and_then(|key| self.0.remove(&key));

        let scan = StreamScan {
            start: before.as_ref().map_or(read.span.start, |it| it.start),
            bytes: before.map_or(0, |it| it.bytes).saturating_add(read.bytes),
            last_read: now,
        };
        let share = ALL_BYTES_MAX / (self.0.len() as u64 + 1);
        let window = ScanWindow {
            span: Span::new(scan.start, read.span.end),
            bytes: scan.bytes.min(share).min(SCAN_BYTES_MAX),
        };

        if self.0.len() < SCANS_MAX {
            self.0.insert(own, scan);
        }
        window
    }
}

#[cfg(test)]
mod tests {
    use milonga_host::Clock;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn read(stream: u8, start: u64) -> FinishedRead {
        FinishedRead {
            stream: Some(StreamId([stream; 16])),
            span: Span::new(Position(start), Position(start + 1)),
            bytes: MIB,
            follows_from: Position(start.saturating_sub(10)),
        }
    }

    #[test]
    fn a_window_grows_along_a_scan_but_not_with_jumps_or_pauses() {
        let (mut ahead, now) = (ReadAhead::default(), Clock::real().now());
        let mut window = |start, now| ahead.note(&read(1, start), now).bytes / MIB;

        assert_eq!([0, 5, 10].map(|it| window(it, now)), [1, 2, 3]);
        assert_eq!([100, 15, 105].map(|it| window(it, now)), [1, 4, 2]);
        assert_eq!(window(20, now.plus(IDLE_TIME)), 1);
    }

    #[test]
    fn many_scans_share_the_cache() {
        let (mut ahead, now) = (ReadAhead::default(), Clock::real().now());
        let mut scan = |stream| (0..100).map(|it| ahead.note(&read(stream, it), now)).last();

        let windows: Vec<_> = (0..24).map(|it| scan(it).unwrap().bytes).collect();

        assert_eq!((windows[0], windows[23]), (SCAN_BYTES_MAX, 2 * MIB));
    }
}
