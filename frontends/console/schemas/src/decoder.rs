//! Decodes one part at a time, on a thread that may block.

use std::sync::Arc;

use milonga_host::Clock;
use tokio::sync::Mutex;

use crate::cache::{LoadedSchema, SchemaCache};
use crate::compiled::CompiledSchema;
use crate::error::DecodeError;
use crate::framing::{FramedPart, SchemaKey};
use crate::registry::{HttpRegistry, Registry};
use crate::schema::{DecodedPart, SchemaSize};
use crate::sources::collect_sources;
use crate::url::RegistryUrl;

/// Decodes keys and values with the schemas of one registry. Clones share its cache, and take
/// turns, so that all together need the memory of one record.
#[derive(Clone)]
pub struct SchemaDecoder(Arc<Mutex<BlockingDecoder>>);

pub(crate) struct BlockingDecoder {
    registry: Box<dyn Registry>,
    clock: Clock,
    cache: SchemaCache,
}

impl SchemaDecoder {
    /// Sends no request before the first record.
    pub fn new(url: RegistryUrl, clock: &Clock) -> Self {
        let decoder = BlockingDecoder::new(Box::new(HttpRegistry::new(url)), clock);
        Self(Arc::new(Mutex::new(decoder)))
    }

    /// Turns a key or a value into JSON. If the call is dropped, its schema is still loaded.
    ///
    /// # Errors
    /// [`DecodeError`]. After a failure to load a schema, the registry is asked again ten seconds
    /// later at the earliest.
    pub async fn decode(&self, part: FramedPart) -> Result<DecodedPart, DecodeError> {
        let mut decoder = self.0.clone().lock_owned().await;
        let decoded = tokio::task::spawn_blocking(move || decoder.decode(&part)).await;
        decoded.unwrap_or_else(|_| Err(DecodeError::invalid_schema("its decoder has failed")))
    }
}

impl BlockingDecoder {
    pub(crate) fn new(registry: Box<dyn Registry>, clock: &Clock) -> Self {
        Self {
            registry,
            clock: clock.clone(),
            cache: SchemaCache::default(),
        }
    }

    pub(crate) fn decode(&mut self, part: &FramedPart) -> Result<DecodedPart, DecodeError> {
        let key = part.key();
        let known = self.cache.find(&key, self.clock.now());
        known.unwrap_or_else(|| self.load(key))?.decode(part)
    }

    fn load(&mut self, key: SchemaKey) -> LoadedSchema {
        let mut size = SchemaSize::default();
        let schema = collect_sources(&*self.registry, &self.clock, &key)
            .and_then(|(format, sources)| CompiledSchema::new(format, &sources, &mut size))
            .map(Arc::new);

        self.cache
            .insert(key, schema.clone(), size.bytes, self.clock.now());
        schema
    }
}
