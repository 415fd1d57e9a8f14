//! Status, alarms and checksums, as tools request them.

use std::sync::Arc;

use milonga_store::keys::error::EtcdError;
use milonga_store::keys::keyspace::{Keyspace, RangeCursor, RangeProgress};
use prost::Message;

use super::access::Access;
use super::health::Health;
use super::quota::Quota;
use super::replica::{Answer, Replica};
use crate::protocol::{
    AlarmAction, AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DowngradeInfo, EmptyRequest,
    HashKvRequest, HashKvResponse, HeaderResponse, RangeRequest, StatusResponse,
};
use crate::{API_VERSION, STORAGE_VERSION};

/// Serves etcd's `Maintenance`, except snapshots.
pub(super) struct Maintenance {
    replica: Arc<Replica>,
    quota: Arc<Quota>,
    health: Arc<Health>,
}

impl Maintenance {
    pub(super) fn new(
        replica: &Arc<Replica>,
        quota: &Arc<Quota>,
        health: &Arc<Health>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            quota: Arc::clone(quota),
            health: Arc::clone(health),
        })
    }

    /// There is no leader among front ends; each does all that etcd's leader does, unless it is cut
    /// off.
    pub(super) async fn status(
        self: Arc<Self>,
        _: Access,
        _: EmptyRequest,
    ) -> Answer<StatusResponse> {
        let read = |keys: &Keyspace| (keys.revision(), keys.bytes(), keys.bytes_in_use());
        let lost = self
            .replica
            .is_cut_off()
            .then(|| EtcdError::LogLost.to_string());
        let (revision, bytes, in_use) = match lost {
            Some(_) => self.replica.view().read_stale(read),
            None => self.replica.read(read).await?,
        };

        let header = self.replica.header(revision);
        let member = self.replica.member_id();
        let lacks_space = match lost {
            Some(_) => Ok(self.quota.has_alarm()),
            None => self.health.lacks_space().await,
        };
        let alarm = match lacks_space {
            Ok(lacks) => lacks.then(|| format!("memberID:{member} alarm:NOSPACE ")),
            Err(error) => Some(error.to_string()),
        };

        let is_corrupt = lost.is_none() && self.replica.has_loss_alarm().await?;
        let corrupt = is_corrupt.then(|| format!("memberID:{member} alarm:CORRUPT "));

        let applied = self.replica.view().played().0;
        // etcdctl 3.6 divides by it.
        let size = |bytes: u64| i64::try_from(bytes.max(1)).unwrap_or(i64::MAX);
        Ok(StatusResponse {
            version: API_VERSION.to_owned(),
            storage_version: STORAGE_VERSION.to_owned(),
            downgrade_info: Some(DowngradeInfo {}),
            db_size_quota: size(self.quota.bytes_max()),
            db_size: size(bytes),
            db_size_in_use: size(in_use),
            leader: if lost.is_some() { 0 } else { member },
            errors: lost.into_iter().chain(alarm).chain(corrupt).collect(),
            raft_index: applied,
            raft_applied_index: applied,
            raft_term: header.raft_term,
            header: Some(header),
        })
    }

    /// Lists `NOSPACE` while space is lacking, and `CORRUPT` after a loss. No request raises an
    /// alarm, and only the second needs one to end.
    pub(super) async fn alarms(
        self: Arc<Self>,
        _: Access,
        request: AlarmRequest,
    ) -> Answer<AlarmResponse> {
        let revision = self.replica.read(Keyspace::revision).await?;
        let is_asked = |alarm| [AlarmType::None, alarm].contains(&request.alarm());
        let is_corrupt = is_asked(AlarmType::Corrupt) && self.replica.has_loss_alarm().await?;

        let mut alarms = vec![];
        match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => {
                let is_full = is_asked(AlarmType::Nospace) && self.health.lacks_space().await?;
                alarms.extend(is_full.then_some(AlarmType::Nospace));
                alarms.extend(is_corrupt.then_some(AlarmType::Corrupt));
            }
            Ok(AlarmAction::Deactivate) if is_corrupt => {
                self.replica.accept_losses().await?;
                alarms.push(AlarmType::Corrupt);
            }
            Ok(AlarmAction::Activate | AlarmAction::Deactivate) | Err(_) => {}
        }

        let member_id = self.replica.member_id();
        let alarms = alarms.into_iter().map(|alarm| AlarmMember {
            member_id,
            alarm: alarm as i32,
        });
        Ok(AlarmResponse {
            header: Some(self.replica.header(revision)),
            alarms: alarms.collect(),
        })
    }

    pub(super) async fn checksum(
        self: Arc<Self>,
        _: Access,
        request: HashKvRequest,
    ) -> Answer<HashKvResponse> {
        let everything = RangeRequest {
            range_end: vec![0].into(),
            revision: request.revision,
            ..RangeRequest::default()
        };
        let begin = |keyspace: &Keyspace| {
            let cursor = RangeCursor::begin(keyspace, &everything)?;
            Answer::Ok((keyspace.revision(), keyspace.compacted, cursor))
        };
        let (revision, compacted, mut cursor) = self.replica.read(begin).await??;

        let mut sum = crc32fast::Hasher::new();
        let step = |keyspace: &Keyspace| {
            let (part, is_last) = match cursor.advance(keyspace)? {
                RangeProgress::Paused => return Ok(None),
                RangeProgress::Part(part) => (part, false),
                RangeProgress::Last(part) => (part, true),
            };
            (part.kvs.iter()).for_each(|kv| sum.update(&kv.encode_length_delimited_to_vec()));
            Ok(is_last.then(|| sum.clone().finalize()))
        };
        let hash = self.replica.read_in_steps(step).await?;
        Ok(HashKvResponse {
            header: Some(self.replica.header(revision)),
            hash,
            // etcd's number for none.
            compact_revision: compacted.unwrap_or(-1),
            hash_revision: if request.revision > 0 {
                request.revision
            } else {
                revision
            },
        })
    }

    /// There is nothing to defragment.
    pub(super) async fn defragment(
        self: Arc<Self>,
        _: Access,
        _: EmptyRequest,
    ) -> Answer<HeaderResponse> {
        Ok(self
            .replica
            .done(self.replica.read(Keyspace::revision).await?))
    }
}

#[cfg(test)]
mod tests {
    use miniature::Cluster;

    use super::*;
    use crate::service::access::Access::Full;
    use crate::service::testing::frontend;

    #[tokio::test(start_paused = true)]
    async fn an_empty_keyspace_has_a_size() {
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
        assert!(
            front
                .maintenance
                .clone()
                .status(Full, EmptyRequest::default())
                .await
                .unwrap()
                .db_size
                > 0
        );
    }
}
