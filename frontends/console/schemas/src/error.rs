//! The reasons why bytes are not decoded. Pure.

use std::fmt::Display;

/// Characters of a reason, which may quote a schema.
const REASON_CHARS_MAX: usize = 300;

/// The reason why a key or a value was not decoded. Show its bytes instead.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum DecodeError {
    /// No registry was given, so none was asked.
    #[error("no schema registry is set; pass --schema-registry")]
    NoRegistry,
    /// The registry lacks the schema. Bytes without a schema may also look like a prefix.
    #[error("the registry has no such schema; check that the producer uses the same one")]
    UnknownSchema,
    /// The registry has answered with status 401 or 403.
    #[error("the registry refuses the request; check USER:PASSWORD@ in --schema-registry")]
    Denied,
    /// The registry gave no usable answer, for this reason. Try again.
    #[error("the registry does not answer ({0}); check --schema-registry")]
    Unavailable(String),
    /// The schema is malformed, incomplete or too large.
    #[error("the schema cannot be used: {0}")]
    InvalidSchema(String),
    /// The bytes were not written with this schema.
    #[error("the bytes do not fit the schema: {0}")]
    Mismatch(String),
    /// The bytes, or their JSON, exceed a limit.
    #[error("it is too large or too deeply nested; read it with a Kafka client")]
    TooLarge,
    /// The time for a page was over before its turn. Try again.
    #[error("decoding took too long; try again")]
    Timeout,
}

impl DecodeError {
    pub(crate) fn unavailable(reason: impl Display) -> Self {
        Self::Unavailable(shorten(reason))
    }

    pub(crate) fn invalid_schema(reason: impl Display) -> Self {
        Self::InvalidSchema(shorten(reason))
    }

    pub(crate) fn mismatch(reason: impl Display) -> Self {
        Self::Mismatch(shorten(reason))
    }
}

fn shorten(reason: impl Display) -> String {
    reason.to_string().chars().take(REASON_CHARS_MAX).collect()
}
