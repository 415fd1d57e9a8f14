//! The import of a list of versions.
//!
//! An import takes many records. Until the last one the keys cannot be used; one that was given up
//! is replaced by the next.

use milonga_objects::ObjectCache;
use milonga_wire::Position;

use super::lease_table::Lease;
use super::versions::VersionTable;
use super::{ImportStep, Keyspace, UpdateEffect};
use crate::keys::error::EtcdError;

impl Keyspace {
    pub(super) fn import(
        &mut self,
        at: Position,
        id: u64,
        step: ImportStep,
    ) -> Result<UpdateEffect, EtcdError> {
        if let ImportStep::Begin = step {
            if self.import.is_none() && (self.revision > 1 || self.readable_from() > 0) {
                return Err(EtcdError::NotEmpty);
            }

            let mut leases = std::mem::take(&mut self.leases);
            leases.retain(|_, lease| lease.member.is_some());
            *self = Self {
                versions: VersionTable::new(self.versions.cache().map(ObjectCache::renewed)),
                leases,
                retained: std::mem::take(&mut self.retained),
                import: Some(id),
                settings: self.settings.clone(),
                receipts: std::mem::take(&mut self.receipts),
                times: std::mem::take(&mut self.times),
                accepted_losses: std::mem::take(&mut self.accepted_losses),
                ..Self::default()
            };
            return Ok(UpdateEffect::Done);
        }

        if self.import != Some(id) {
            return Err(EtcdError::OtherImport);
        }

        match step {
            ImportStep::Begin => {}
            ImportStep::Leases(leases) => {
                for lease in leases {
                    self.leases.insert(lease.id, Lease::new(lease.ttl, at));
                }
            }
            ImportStep::Versions(versions) => {
                for (key, version) in versions {
                    self.add(&key, true, |_| version);
                }
            }
            ImportStep::End {
                revision,
                compacted,
            } => {
                self.revision = revision;
                self.set_compacted(compacted);
                self.dropped = self.readable_from();
                self.import = None;
            }
        }
        Ok(UpdateEffect::Done)
    }
}
