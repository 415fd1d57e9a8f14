//! Decodes the keys and values of a finished page, so a slow registry holds up no other query.

use std::time::Duration;

use milonga_host::Clock;
use milonga_schemas::{DecodeError, SchemaDecoder};

use crate::api::kafka::{RecordRow, RecordsPage};
use crate::api::page::{Blob, DecodedBlob};
use crate::api::timeline::{Event, TimelinePage};

/// Time for all records of a page.
const DECODE_TIMEOUT: Duration = Duration::from_secs(6);

/// A page that may have records.
pub(crate) trait RecordHolder {
    fn records(&mut self) -> Vec<&mut RecordRow>;
}

impl RecordHolder for RecordsPage {
    fn records(&mut self) -> Vec<&mut RecordRow> {
        self.items.iter_mut().collect()
    }
}

impl RecordHolder for Event {
    fn records(&mut self) -> Vec<&mut RecordRow> {
        let changes = self.changes.iter_mut();
        changes
            .flat_map(|it| it.record.iter_mut().chain(&mut it.committed))
            .collect()
    }
}

impl RecordHolder for TimelinePage {
    fn records(&mut self) -> Vec<&mut RecordRow> {
        self.items.iter_mut().flat_map(Event::records).collect()
    }
}

/// Gives each key and value that names a schema its JSON, or the reason why it has none.
pub(crate) async fn decode_records(
    records: Vec<&mut RecordRow>,
    decoder: Option<&SchemaDecoder>,
    clock: &Clock,
) {
    let began = clock.now();
    let mut blobs: Vec<&mut Blob> = vec![];
    for record in records {
        blobs.extend(record.key.iter_mut().chain(&mut record.value));
    }

    for blob in blobs {
        let Some((part, bytes_max)) = blob.framed.take().map(|it| *it) else {
            continue;
        };

        let schema = part.schema;
        let left = DECODE_TIMEOUT.saturating_sub(clock.now().since(began));
        let decoded = match decoder {
            None => Err(DecodeError::NoRegistry),
            Some(_) if left.is_zero() => Err(DecodeError::Timeout),
            Some(decoder) => {
                let decoded = clock.within(left, decoder.decode(part)).await;
                decoded.unwrap_or(Err(DecodeError::Timeout))
            }
        };
        blob.decoded = Some(Box::new(DecodedBlob::new(schema, decoded, bytes_max)));
    }
}
