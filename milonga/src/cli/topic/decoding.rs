//! The keys and values that `milonga topic consume` decodes with a schema registry.

use std::collections::BTreeSet;

use milonga_schemas::{
    DecodeError, DecodedPart, FramedPart, RecordPart, SchemaDecoder, SchemaFormat,
};
use milonga_store::TopicRecord;
use serde::Serialize;
use serde_json::value::RawValue;

use crate::output::notice;

/// Bytes of a key or a value that is decoded. Most topics take no larger record.
const PART_BYTES_MAX: usize = 1 << 20;
const WARNINGS_MAX: usize = 10;

/// A key or a value that names a schema, as `-o json` prints it.
#[derive(Serialize)]
pub(super) struct PrintedPart {
    schema: String,
    #[serde(flatten)]
    outcome: PartOutcome,
}

#[derive(Serialize)]
#[serde(untagged)]
enum PartOutcome {
    Decoded {
        format: SchemaFormat,
        name: Option<String>,
        data: Box<RawValue>,
    },
    Failed {
        error: String,
    },
}

impl PrintedPart {
    pub(super) fn json(&self) -> Option<&[u8]> {
        match &self.outcome {
            PartOutcome::Decoded { data, .. } => Some(data.get().as_bytes()),
            PartOutcome::Failed { .. } => None,
        }
    }
}

/// Warns once of each of the first reasons for which parts stay bytes.
pub(super) struct PartDecoder {
    /// `None` without a registry.
    decoder: Option<SchemaDecoder>,
    topic: String,
    warnings: BTreeSet<String>,
}

impl PartDecoder {
    pub(super) fn new(decoder: Option<SchemaDecoder>, topic: &str) -> Self {
        Self {
            decoder,
            topic: topic.to_owned(),
            warnings: BTreeSet::new(),
        }
    }

    /// Returns `None` without a registry, and for a part that names no schema.
    pub(super) async fn decode(
        &mut self,
        record: &TopicRecord,
        part: RecordPart,
    ) -> Option<PrintedPart> {
        let decoder = self.decoder.as_ref()?;
        let bytes = match part {
            RecordPart::Key => record.key.as_ref()?,
            RecordPart::Value => record.value.as_ref()?,
        };
        let headers = record.headers.iter();
        let headers = headers.map(|(name, value)| (name.as_bytes(), &value[..]));
        let framed = FramedPart::find(&self.topic, part, bytes, headers, PART_BYTES_MAX)?;

        let schema = framed.schema.to_string();
        let outcome = match decoder.decode(framed).await {
            Ok(DecodedPart { format, name, json }) => PartOutcome::Decoded {
                format,
                name,
                data: RawValue::from_string(json).expect("the decoder returns valid JSON"),
            },
            Err(why) => {
                self.warn(&schema, &why);
                PartOutcome::Failed {
                    error: why.to_string(),
                }
            }
        };
        Some(PrintedPart { schema, outcome })
    }

    fn warn(&mut self, schema: &str, why: &DecodeError) {
        let warning = format!("warning: bytes of schema {schema} are not decoded: {why}");
        if self.warnings.len() < WARNINGS_MAX && self.warnings.insert(warning.clone()) {
            notice(warning);
        }
    }
}
