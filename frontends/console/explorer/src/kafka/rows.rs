//! Records as pages show them. Pure.

use milonga_schemas::{FramedPart, RecordPart};
use milonga_store::topics::browse::{BatchRef, BatchState, RecordRef, UnpackedBatch};
use milonga_wire::Position;

use crate::api::kafka::{RecordHeader, RecordRow, TransactionState};
use crate::api::page::Blob;
use crate::paging::NESTED_MAX;

/// Headers of a record that is shown whole.
const HEADERS_MAX: usize = 10_000;
/// Bytes of a key or a value that is decoded. Protobuf may take 300 times as much memory.
const DECODED_BYTES_MAX: usize = 256 << 10;

/// The facts that all records of a batch share.
pub(crate) struct BatchFacts<'a> {
    pub(crate) batch: &'a UnpackedBatch,
    pub(crate) topic: &'a str,
    pub(crate) partition: i32,
    pub(crate) position: Position,
    pub(crate) offset: Option<u64>,
    /// Its entry in the partition's index.
    pub(crate) indexed: Option<&'a BatchRef>,
}

impl BatchFacts<'_> {
    pub(crate) fn row(&self, record: &RecordRef<'_>, bytes_max: usize) -> RecordRow {
        let count = if bytes_max == usize::MAX {
            HEADERS_MAX
        } else {
            NESTED_MAX
        };
        let headers = record
            .headers()
            .take(count)
            .map(|(name, value)| RecordHeader {
                name: Blob::new(name, bytes_max / 8),
                value: value.map(|it| Blob::new(it, bytes_max / 4)),
            });
        let state = |producer| match self.indexed.map(|it| it.state(producer)) {
            Some(BatchState::Open) => TransactionState::Open,
            Some(BatchState::Committed) => TransactionState::Committed,
            Some(BatchState::Aborted) => TransactionState::Aborted,
            None => TransactionState::Unknown,
        };
        let blob = |part, bytes| {
            let headers = record
                .headers()
                .map(|(name, value)| (name, value.unwrap_or_default()));
            let framed = FramedPart::find(self.topic, part, bytes, headers, DECODED_BYTES_MAX);
            Blob {
                framed: framed.map(|it| Box::new((it, bytes_max))),
                ..Blob::new(bytes, bytes_max)
            }
        };

        RecordRow {
            partition: self.partition,
            offset: self
                .offset
                .map(|it| it.saturating_add(record.offset_delta())),
            position: self.position.0,
            time_ms: record.time_ms(),
            key: record.key().map(|it| blob(RecordPart::Key, it)),
            value: record.value().map(|it| blob(RecordPart::Value, it)),
            headers: headers.collect(),
            header_count: record.headers().count(),
            compression: self.batch.compression(),
            transaction: self.batch.transactional_producer().map(state),
        }
    }
}
