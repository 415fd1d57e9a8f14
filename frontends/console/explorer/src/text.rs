//! Events as lines of text. Stored bytes are escaped, so none acts on a terminal. Pure.

use std::fmt::{self, Display, Formatter};

use crate::api::kafka::{RecordRow, TransactionState};
use crate::api::page::Blob;
use crate::api::timeline::{Change, Outcome};

impl Display for Blob {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match &self.text {
            Some(text) if self.is_cut => write!(f, "{text:?}… ({} bytes)", self.size),
            Some(text) => write!(f, "{text:?}"),
            None => write!(f, "({} bytes)", self.size),
        }
    }
}

impl Display for Outcome {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Applied => "applied",
            Self::Aborted => "aborted",
            Self::Rejected => "rejected",
            Self::Unchanged => "unchanged",
            Self::Duplicate => "duplicate",
            Self::Unknown => "unknown",
        })
    }
}

/// Without its outcome.
impl Display for Change {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.object.escape_debug(), self.action)?;
        if let Some(target) = &self.target {
            write!(f, " {target}")?;
        }
        if let Some(value) = &self.value {
            write!(
                f,
                "{} {value}",
                if self.target.is_some() { " =" } else { "" }
            )?;
        }
        if let Some(record) = &self.record {
            write!(f, " {record}")?;
        }
        if let Some(previous) = &self.previous {
            write!(f, ", was {previous}")?;
        }
        self.detail
            .iter()
            .try_for_each(|it| write!(f, " ({})", it.escape_debug()))
    }
}

impl Display for RecordRow {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if let Some(key) = &self.key {
            write!(f, "{key} = ")?;
        }
        match &self.value {
            Some(value) => write!(f, "{value}")?,
            None => f.write_str("null")?,
        }
        write!(f, " (partition {}", self.partition)?;
        if let Some(offset) = self.offset {
            write!(f, ", offset {offset}")?;
        }
        f.write_str(match self.transaction {
            Some(TransactionState::Open) => ", in an open transaction)",
            Some(TransactionState::Committed) => ", in a committed transaction)",
            Some(TransactionState::Aborted) => ", in an aborted transaction)",
            Some(TransactionState::Unknown) => ", in a transaction)",
            None => ")",
        })
    }
}
