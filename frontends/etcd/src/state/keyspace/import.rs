//! The import of a list of versions.
//!
//! An import takes many records. Until the last one the keys cannot be used; one that was given up
//! is replaced by the next.

use bytes::Bytes;
use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use super::lease_table::Lease;
use super::{KeyVersion, Keyspace, UpdateAnswer};
use crate::protocol::error::EtcdError;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ImportStep {
    Begin,
    Leases(Vec<(i64, i64)>),
    Versions(Vec<(Bytes, KeyVersion)>),
    End { revision: i64, compacted: i64 },
}

impl Keyspace {
    pub(super) fn import(
        &mut self,
        at: Position,
        id: u64,
        step: ImportStep,
    ) -> Result<UpdateAnswer, EtcdError> {
        if let ImportStep::Begin = step {
            if self.import.is_none() && (self.revision > 1 || self.compacted > 0) {
                return Err(EtcdError::NotEmpty);
            }
            let mut leases = std::mem::take(&mut self.leases);
            leases.retain(|_, lease| lease.member.is_some());
            *self = Self {
                leases,
                retained: std::mem::take(&mut self.retained),
                import: Some(id),
                ..Self::default()
            };
            return Ok(UpdateAnswer::Done);
        }
        if self.import != Some(id) {
            return Err(EtcdError::OtherImport);
        }
        match step {
            ImportStep::Begin => {}
            ImportStep::Leases(leases) => {
                let leases = leases.into_iter();
                self.leases
                    .extend(leases.map(|(id, ttl)| (id, Lease::new(ttl, at))));
            }
            ImportStep::Versions(versions) => {
                for (key, version) in versions {
                    self.add(&key, |_| version);
                }
            }
            ImportStep::End {
                revision,
                compacted,
            } => {
                (self.revision, self.compacted) = (revision, compacted);
                self.dropped = compacted;
                self.import = None;
            }
        }
        Ok(UpdateAnswer::Done)
    }
}
