//! Leases, and the keys that end with them.

use std::collections::BTreeSet;
use std::num::NonZeroI64;

use bytes::Bytes;
use milonga_wire::Position;

use super::{Keyspace, MemberInfo, UpdateEffect};
use crate::keys::error::EtcdError;

/// A lease, until a record ends it.
#[derive(Clone, Debug)]
pub struct Lease {
    /// Lifetime without renewal, in seconds.
    pub ttl: i64,
    /// Position of the last renewal, or of the grant.
    pub renewed: Position,
    /// The keys that are deleted when the lease ends.
    pub keys: BTreeSet<Bytes>,
    /// The front end that holds it. Clients see no such lease.
    pub member: Option<MemberInfo>,
}

impl Lease {
    pub(super) fn new(ttl: i64, renewed: Position) -> Self {
        Self {
            ttl,
            renewed,
            keys: BTreeSet::new(),
            member: None,
        }
    }
}

impl Keyspace {
    /// A client's lease.
    pub fn lease(&self, id: i64) -> Option<&Lease> {
        self.leases.get(&id).filter(|lease| lease.member.is_none())
    }

    fn lease_mut(&mut self, id: i64) -> Option<&mut Lease> {
        let found = self.leases.get_mut(&id);
        found.filter(|lease| lease.member.is_none())
    }

    /// All leases, those of front ends as well.
    pub fn leases(&self) -> impl Iterator<Item = (i64, &Lease)> {
        self.leases.iter().map(|(id, lease)| (*id, lease))
    }

    /// True if any lease is not that of a front end.
    pub fn has_client_leases(&self) -> bool {
        self.leases.values().any(|lease| lease.member.is_none())
    }

    /// The front ends that serve these keys.
    pub fn members(&self) -> impl Iterator<Item = &MemberInfo> {
        self.leases
            .values()
            .filter_map(|lease| lease.member.as_ref())
    }

    pub(super) fn join(
        &mut self,
        at: Position,
        id: i64,
        ttl: i64,
        member: MemberInfo,
    ) -> Result<UpdateEffect, EtcdError> {
        if self.lease(id).is_some() {
            return Err(EtcdError::LeaseExists);
        }
        let lease = Lease {
            member: Some(member),
            ..Lease::new(ttl, at)
        };
        self.leases.insert(id, lease);
        Ok(UpdateEffect::Lease { ttl })
    }

    pub(super) fn grant(
        &mut self,
        at: Position,
        id: i64,
        ttl: i64,
    ) -> Result<UpdateEffect, EtcdError> {
        if self.leases.contains_key(&id) {
            return Err(EtcdError::LeaseExists);
        }
        self.leases.insert(id, Lease::new(ttl, at));
        Ok(UpdateEffect::Lease { ttl })
    }

    pub(super) fn renew(&mut self, at: Position, id: i64) -> Result<UpdateEffect, EtcdError> {
        let lease = self.lease_mut(id).ok_or(EtcdError::LeaseNotFound)?;
        lease.renewed = at;
        Ok(UpdateEffect::Lease { ttl: lease.ttl })
    }

    /// Ends a lease and deletes its keys.
    pub(super) fn end_lease(&mut self, id: i64) -> Result<UpdateEffect, EtcdError> {
        let lease = self.leases.remove(&id).ok_or(EtcdError::LeaseNotFound)?;
        lease.keys.iter().for_each(|key| self.delete_key(key));
        Ok(UpdateEffect::Done)
    }

    /// Binds `key` to `lease` instead of the one `before`.
    pub(super) fn bind(
        &mut self,
        key: &Bytes,
        before: Option<NonZeroI64>,
        lease: Option<NonZeroI64>,
    ) {
        if before != lease
            && let Some(found) = before.and_then(|id| self.lease_mut(id.get()))
        {
            found.keys.remove(key);
        }
        if let Some(found) = lease.and_then(|id| self.lease_mut(id.get())) {
            found.keys.insert(key.clone());
        }
    }
}
