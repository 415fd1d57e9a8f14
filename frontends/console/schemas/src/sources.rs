//! Collects the text of a schema, and of all that it refers to, within limits (SCHEMA-1).

use std::collections::BTreeSet;
use std::time::Duration;

use milonga_host::{Clock, Moment};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use crate::error::DecodeError;
use crate::framing::{SchemaId, SchemaKey};
use crate::registry::Registry;
use crate::schema::{SOURCE_BYTES_MAX, SchemaFormat, SchemaSource};

const REFERENCES_MAX: usize = 100;
/// Time after which no further reference of a schema is requested.
const LOAD_TIMEOUT: Duration = Duration::from_secs(20);
/// A subject may be the path of a file, and must stay one segment of the URL.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RegistryAnswer {
    schema: String,
    /// Begins with `:.CONTEXT:`, except in the default context.
    subject: Option<String>,
    schema_type: Option<String>,
    references: Option<Vec<SchemaReference>>,
}

#[derive(Deserialize)]
struct SchemaReference {
    name: String,
    subject: String,
    version: i32,
}

struct SourceCollector<'a> {
    registry: &'a dyn Registry,
    clock: &'a Clock,
    began: Moment,
    bytes: usize,
    /// The names of the references that were requested.
    requested: BTreeSet<String>,
    sources: Vec<SchemaSource>,
}

/// Each source follows those that it refers to, so the schema itself is the last.
pub(crate) fn collect_sources(
    registry: &dyn Registry,
    clock: &Clock,
    key: &SchemaKey,
) -> Result<(SchemaFormat, Vec<SchemaSource>), DecodeError> {
    let mut collector = SourceCollector {
        registry,
        clock,
        began: clock.now(),
        bytes: 0,
        requested: BTreeSet::new(),
        sources: vec![],
    };
    let answer = collector.fetch_schema(key)?;

    let format = match answer.schema_type.as_deref() {
        None | Some("AVRO") => SchemaFormat::Avro,
        Some("PROTOBUF") => SchemaFormat::Protobuf,
        // Its records can be read without it.
        Some("JSON") => return Ok((SchemaFormat::Json, vec![])),
        Some(other) => {
            return Err(DecodeError::invalid_schema(format_args!(
                "its type `{other}` is unknown"
            )));
        }
    };
    collector.add(format!("schema {}", key.id), answer)?;
    Ok((format, collector.sources))
}

impl RegistryAnswer {
    /// The `:.CONTEXT:` of its subject, or nothing.
    fn context(&self) -> &str {
        let subject = self.subject.as_deref().unwrap_or_default();
        let name = subject
            .strip_prefix(":.")
            .and_then(|rest| rest.split_once(':'));
        name.map_or("", |(_, name)| &subject[..subject.len() - name.len()])
    }
}

impl SourceCollector<'_> {
    fn fetch_schema(&mut self, key: &SchemaKey) -> Result<RegistryAnswer, DecodeError> {
        let SchemaKey { id, subject } = key;
        if let SchemaId::Guid(_) = id {
            return self.fetch(&format!("/schemas/guids/{id}"));
        }

        let subject = utf8_percent_encode(subject, ESCAPED);
        match self.fetch(&format!("/schemas/ids/{id}?subject={subject}")) {
            // The producer may name its subjects after its types of records.
            Err(DecodeError::UnknownSchema) => self.fetch(&format!("/schemas/ids/{id}")),
            found => found,
        }
    }

    fn add(&mut self, name: String, mut answer: RegistryAnswer) -> Result<(), DecodeError> {
        for mut reference in answer.references.take().unwrap_or_default() {
            if self.requested.insert(reference.name.clone()) {
                if !reference.subject.starts_with(":.") {
                    reference.subject.insert_str(0, answer.context());
                }
                let answer = self.fetch_reference(&reference)?;
                self.add(reference.name, answer)?;
            }
        }

        let text = answer.schema;
        self.sources.push(SchemaSource { name, text });
        Ok(())
    }

    fn fetch_reference(&mut self, wanted: &SchemaReference) -> Result<RegistryAnswer, DecodeError> {
        if self.requested.len() > REFERENCES_MAX {
            return Err(DecodeError::invalid_schema("it has too many references"));
        }
        if self.clock.now().since(self.began) > LOAD_TIMEOUT {
            return Err(DecodeError::unavailable("the references take too long"));
        }

        let SchemaReference {
            subject, version, ..
        } = wanted;
        let segment = utf8_percent_encode(subject, ESCAPED);
        // Records outlive the deletion of their subjects.
        let path = format!("/subjects/{segment}/versions/{version}?deleted=true");
        self.fetch(&path).map_err(|error| match error {
            DecodeError::UnknownSchema => DecodeError::invalid_schema(format_args!(
                "the registry lacks version {version} of `{subject}`"
            )),
            other => other,
        })
    }

    fn fetch(&mut self, path: &str) -> Result<RegistryAnswer, DecodeError> {
        let body = self.registry.fetch(path)?;
        let answer: RegistryAnswer = serde_json::from_slice(&body)
            .map_err(|_| DecodeError::unavailable("its answer has no schema"))?;

        let references = answer.references.iter().flatten();
        let names = references.map(|it| size_of_val(it) + it.name.len() + it.subject.len());
        self.bytes += answer.schema.len() + names.sum::<usize>();
        if self.bytes > SOURCE_BYTES_MAX {
            return Err(DecodeError::invalid_schema("it is too large"));
        }
        Ok(answer)
    }
}
