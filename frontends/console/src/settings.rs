//! The settings of a console, beside those of its port.

use milonga_archive::backup::SharedStore;
use milonga_schemas::SchemaDecoder;

use crate::changes::ChangePolicy;

/// The settings of a console, beside those of its port.
#[derive(Clone, Default)]
pub struct ConsoleSettings {
    /// The viewers who may change data.
    pub changes: ChangePolicy,
    /// Decodes the records that name a schema.
    pub schemas: Option<SchemaDecoder>,
    /// The backup whose age the overview shows. It is only read.
    pub backup: Option<SharedStore>,
}
