//! Limits that both ends of a connection must agree on. Exceeding one gives a typed error, never a
//! truncation.

/// Bytes of the largest frame, without its length prefix.
pub const FRAME_BYTES_MAX: usize = 16 << 20;
/// Bytes of the largest frame header (the postcard part).
pub const HEAD_BYTES_MAX: usize = 4 << 20;
/// Bytes of the largest record.
pub const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Records in one batch, and so in one token.
pub const BATCH_RECORDS_MAX: u32 = 16_384;
/// Payload bytes in one slice.
pub const SLICE_BYTES_MAX: usize = 8 << 20;
/// Slices in one write.
pub const SLICES_MAX: usize = 4_096;
/// Spans in one read or fill.
pub const SPANS_MAX: usize = 4_096;
/// Payload bytes that one read may ask for.
pub const READ_BYTES_MAX: u32 = 8 << 20;
/// Answers in one reply to a read.
pub const READ_ANSWERS_MAX: usize = 16_384;
/// Streams that one entry may name.
pub const STREAMS_PER_ENTRY_MAX: usize = 64;
/// K: number of earlier positions of each stream that an entry carries.
pub const BACKPOINTERS: usize = 4;
/// Stream tails in one page.
pub const STREAM_TAILS_PAGE_MAX: u32 = 4_096;
/// Bytes of the longest name of a stream that layout servers keep.
pub const STREAM_NAME_BYTES_MAX: usize = 255;
/// Names of streams in one page.
pub const STREAM_NAMES_PAGE_MAX: usize = 1_024;
/// Streams that a sequencer remembers. A log unit remembers more, including trimmed ones, before it
/// drops any. A sequencer that receives the tails of such a unit must drop some, and so knows that
/// its list is incomplete.
pub const STREAMS_MAX: u32 = 1 << 20;
/// Streams in one question about the grants of a user.
pub const GRANTED_STREAMS_MAX: usize = 16_384;
/// Changes of a subscription in one request.
pub const SUBSCRIPTION_CHANGES_MAX: usize = 16_384;
/// Spans of recent positions that are kept for one subscribed stream.
pub const RECENT_SPANS_MAX: usize = 1_024;
/// Longest time for which a sequencer holds back an answer until something moves, in milliseconds.
pub const WAIT_MS_MAX: u64 = 1_000;
/// Window above a unit's highest position or the announced segment start, whichever is higher, in
/// which it accepts writes.
pub const WINDOW_POSITIONS: u64 = 1 << 24;
/// Positions that one fill request may cover.
pub const FILL_POSITIONS_MAX: u64 = 65_536;
/// Servers that one layout may name.
pub const SERVERS_MAX: usize = 4_096;
/// Machines that a cluster may have: each has three log units or more.
pub const MACHINES_MAX: usize = 1_024;

/// Log units that one machine may run.
pub const MACHINE_UNITS_MAX: usize = 256;

/// Longest time for which a join token can be used: a week.
pub const TOKEN_SECONDS_MAX: u32 = 7 * 86_400;

/// Certificates that admins may have revoked at one time.
pub const REVOKED_MAX: usize = 1_024;
/// Certificates that may outlive their authorities.
pub const KEPT_MAX: usize = 2_048;
/// Streams that yield their shares of records in one count.
pub const YIELDING_STREAMS_MAX: usize = 32;
/// Certificates of clients that the trust record lists.
pub const ISSUED_MAX: usize = 1_024;
/// Authorities whose keys the machines hold: the current one, and former ones.
pub const AUTHORITIES_MAX: usize = 32;
/// Retired authorities that a layout remembers. None is ever forgotten.
pub const RETIRED_MAX: usize = 4_096;

/// Removed units that a layout remembers.
pub const REMOVED_MAX: usize = 64;
/// Ejections that a layout remembers.
pub const EJECTIONS_MAX: usize = 64;
/// Segments that one layout may have.
pub const SEGMENTS_MAX: usize = 4_096;
/// Smallest stripe width. Narrow stripes scatter batches and cost the units' indexes more memory.
pub const STRIPE_WIDTH_MIN: u32 = 1;
/// Largest stripe width.
pub const STRIPE_WIDTH_MAX: u32 = 1 << 20;
/// Longest lease of the log's end, in milliseconds. Proposers wait for it to expire, and time out
/// after a second.
pub const END_LEASE_MS_MAX: u32 = 500;
/// Bytes of text in a refusal, a report or a layout's origin.
pub const TEXT_BYTES_MAX: usize = 1_024;
/// Names of streams that a layout server keeps. Later ones are dropped, and their streams are
/// listed by id.
pub const STREAM_NAMES_MAX: usize = 16_384;
