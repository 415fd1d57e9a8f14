//! Leases, and the keys that end with them.

use std::collections::BTreeSet;

use bytes::Bytes;
use milonga_wire::Position;

use super::{Keyspace, UpdateAnswer};
use crate::protocol::Member;
use crate::protocol::error::EtcdError;

/// A lease, until a record ends it.
#[derive(Clone, Debug)]
pub(crate) struct Lease {
    /// Lifetime without renewal, in seconds.
    pub(crate) ttl: i64,
    /// Position of the last renewal, or of the grant.
    pub(crate) renewed: Position,
    pub(crate) keys: BTreeSet<Bytes>,
    /// The front end that holds it. Clients see no such lease.
    pub(crate) member: Option<Member>,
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
    pub(crate) fn lease(&self, id: i64) -> Option<&Lease> {
        self.leases.get(&id).filter(|lease| lease.member.is_none())
    }

    fn lease_mut(&mut self, id: i64) -> Option<&mut Lease> {
        let found = self.leases.get_mut(&id);
        found.filter(|lease| lease.member.is_none())
    }

    /// All leases, those of front ends as well.
    pub(crate) fn leases(&self) -> impl Iterator<Item = (i64, &Lease)> {
        self.leases.iter().map(|(id, lease)| (*id, lease))
    }

    /// The front ends that serve these keys.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Member> {
        self.leases
            .values()
            .filter_map(|lease| lease.member.as_ref())
    }

    pub(super) fn join(
        &mut self,
        at: Position,
        id: i64,
        ttl: i64,
        member: Member,
    ) -> Result<UpdateAnswer, EtcdError> {
        if self.lease(id).is_some() {
            return Err(EtcdError::LeaseExists);
        }
        let lease = Lease {
            member: Some(member),
            ..Lease::new(ttl, at)
        };
        self.leases.insert(id, lease);
        Ok(UpdateAnswer::Lease { ttl })
    }

    pub(super) fn grant(
        &mut self,
        at: Position,
        id: i64,
        ttl: i64,
    ) -> Result<UpdateAnswer, EtcdError> {
        if self.leases.contains_key(&id) {
            return Err(EtcdError::LeaseExists);
        }
        self.leases.insert(id, Lease::new(ttl, at));
        Ok(UpdateAnswer::Lease { ttl })
    }

    pub(super) fn renew(&mut self, at: Position, id: i64) -> Result<UpdateAnswer, EtcdError> {
        let lease = self.lease_mut(id).ok_or(EtcdError::LeaseNotFound)?;
        lease.renewed = at;
        Ok(UpdateAnswer::Lease { ttl: lease.ttl })
    }

    /// Ends a lease and deletes its keys.
    pub(super) fn end_lease(&mut self, id: i64) -> Result<UpdateAnswer, EtcdError> {
        let lease = self.leases.remove(&id).ok_or(EtcdError::LeaseNotFound)?;
        lease.keys.iter().for_each(|key| self.change(key, None, 0));
        Ok(UpdateAnswer::Done)
    }

    /// Binds `key` to `lease` instead of the one `before`; 0 stands for none.
    pub(super) fn bind(&mut self, key: &Bytes, before: i64, lease: i64) {
        if before != lease
            && let Some(found) = self.lease_mut(before)
        {
            found.keys.remove(key);
        }
        if let Some(found) = self.lease_mut(lease) {
            found.keys.insert(key.clone());
        }
    }
}
