//! Compiled schemas and recent failures, within a limit of memory (SCHEMA-1). Pure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use milonga_host::Moment;

use crate::compiled::CompiledSchema;
use crate::error::DecodeError;
use crate::framing::SchemaKey;

pub(crate) const CACHE_BYTES_MAX: usize = 64 << 20;
/// Memory of an entry beside its schema.
const ENTRY_BYTES: usize = 4 << 10;
/// A registry that has lost its data gives the same ids to other schemas.
const SCHEMA_LIFETIME: Duration = Duration::from_secs(600);
pub(crate) const FAILURE_LIFETIME: Duration = Duration::from_secs(10);

pub(crate) type LoadedSchema = Result<Arc<CompiledSchema>, DecodeError>;

/// A full cache starts empty again: the schemas of real topics take a small part of it.
#[derive(Default)]
pub(crate) struct SchemaCache {
    /// Each with the moment at which it expires.
    entries: BTreeMap<SchemaKey, (Moment, LoadedSchema)>,
    /// The memory of all entries since it was last empty.
    bytes: usize,
    /// Stands for all other schemas, so that each does not wait for the same timeout.
    outage: Option<(Moment, LoadedSchema)>,
}

impl SchemaCache {
    pub(crate) fn find(&self, key: &SchemaKey, now: Moment) -> Option<LoadedSchema> {
        let mut candidates = self.entries.get(key).into_iter().chain(&self.outage);
        let (_, schema) = candidates.find(|(expires, _)| now < *expires)?;
        Some(schema.clone())
    }

    pub(crate) fn insert(
        &mut self,
        key: SchemaKey,
        schema: LoadedSchema,
        bytes: usize,
        now: Moment,
    ) {
        let entry = match &schema {
            Ok(_) => (now.plus(SCHEMA_LIFETIME), schema),
            Err(_) => (now.plus(FAILURE_LIFETIME), schema),
        };
        if matches!(entry.1, Err(DecodeError::Unavailable(_))) {
            self.outage = Some(entry);
            return;
        }

        let bytes = ENTRY_BYTES + entry.1.as_ref().map_or(0, |_| bytes);
        if self.bytes + bytes > CACHE_BYTES_MAX {
            *self = Self::default();
        }
        self.bytes += bytes;
        self.entries.insert(key, entry);
    }
}
