//! The settings of a console, beside those of its port.

use milonga_schemas::SchemaDecoder;

/// The settings of a console, beside those of its port.
#[derive(Clone, Default)]
pub struct ConsoleSettings {
    /// Decodes the records that name a schema.
    pub schemas: Option<SchemaDecoder>,
}
