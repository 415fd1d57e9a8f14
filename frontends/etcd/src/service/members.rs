//! The member list, status and alarms, as tools request them.

use crate::API_VERSION;
use crate::protocol::error::EtcdError;
use crate::protocol::{
    AlarmAction, AlarmMember, AlarmRequest, AlarmResponse, AlarmType, EmptyRequest, HashKvRequest,
    HashKvResponse, HeaderResponse, Member, MemberListRequest, MemberListResponse, StatusResponse,
};
use crate::service::frontend::{Answer, Frontend};
use crate::state::keyspace::{Keyspace, MemberInfo};

impl Frontend {
    pub(crate) async fn list_members(self, _: MemberListRequest) -> Answer<MemberListResponse> {
        let read = |keyspace: &Keyspace| {
            let members: Vec<MemberInfo> = keyspace.members().cloned().collect();
            (keyspace.revision(), members)
        };
        let (revision, mut members) = self.read(read).await?;
        let this = self.member();
        // Clients that follow the list would go on to write at the source of a copied log.
        members.retain(|it| it.client_urls != this.client_urls && it.cluster_id == this.cluster_id);
        // Some clients take the first one.
        members.insert(0, this);
        Ok(MemberListResponse {
            header: Some(self.header(revision)),
            members: members.into_iter().map(to_message).collect(),
        })
    }

    pub(crate) fn member(&self) -> MemberInfo {
        let info = &self.shared.info;
        MemberInfo {
            id: self.shared.member_id,
            name: info.name.clone(),
            cluster_id: self.shared.cluster_id,
            client_urls: info.client_urls.clone(),
        }
    }

    /// There is no leader among front ends; each does all that etcd's leader does, unless it is cut
    /// off.
    pub(crate) async fn status(self, _: EmptyRequest) -> Answer<StatusResponse> {
        let read = |keys: &Keyspace| (keys.revision(), keys.bytes as u64, self.bytes_in_use(keys));
        let lost = self.is_cut_off().then(|| EtcdError::LogLost.to_string());
        let (revision, bytes, in_use) = match lost {
            Some(_) => self.shared.view.read_stale(read),
            None => self.read(read).await?,
        };
        let (header, member) = (self.header(revision), self.shared.member_id);
        let lacks_space = match lost {
            Some(_) => Ok(self.has_alarm()),
            None => self.lacks_space().await,
        };
        let alarm = match lacks_space {
            Ok(lacks) => lacks.then(|| format!("memberID:{member} alarm:NOSPACE ")),
            Err(error) => Some(error.to_string()),
        };
        let applied = self.shared.view.played().0;
        // etcdctl 3.6 divides by it.
        let size = |bytes: u64| i64::try_from(bytes.max(1)).unwrap_or(i64::MAX);
        Ok(StatusResponse {
            version: API_VERSION.to_owned(),
            db_size: size(bytes),
            db_size_in_use: size(in_use),
            leader: if lost.is_some() { 0 } else { member },
            errors: lost.into_iter().chain(alarm).collect(),
            raft_index: applied,
            raft_applied_index: applied,
            raft_term: header.raft_term,
            header: Some(header),
        })
    }

    /// Lists `NOSPACE` while space is lacking. No request raises or ends an alarm.
    pub(crate) async fn alarms(self, request: AlarmRequest) -> Answer<AlarmResponse> {
        let revision = self.read(Keyspace::revision).await?;
        let is_asked = AlarmAction::try_from(request.action) == Ok(AlarmAction::Get)
            && request.alarm() != AlarmType::Corrupt;
        let alarm = (is_asked && self.lacks_space().await?).then_some(AlarmMember {
            member_id: self.shared.member_id,
            alarm: AlarmType::Nospace as i32,
        });
        Ok(AlarmResponse {
            header: Some(self.header(revision)),
            alarms: alarm.into_iter().collect(),
        })
    }

    pub(crate) async fn checksum(self, request: HashKvRequest) -> Answer<HashKvResponse> {
        let read = |keyspace: &Keyspace| {
            let sum = keyspace.checksum(request.revision)?;
            Ok((keyspace.revision(), keyspace.compacted, sum))
        };
        let (revision, compacted, hash) = self.read(read).await??;
        Ok(HashKvResponse {
            header: Some(self.header(revision)),
            hash,
            // etcd's number for none.
            compact_revision: compacted.unwrap_or(-1),
        })
    }

    /// Answers with a header alone: there is nothing to defragment, and there are no users to
    /// authenticate.
    pub(crate) async fn do_nothing(self, _: EmptyRequest) -> Answer<HeaderResponse> {
        Ok(self.done(self.read(Keyspace::revision).await?))
    }
}

fn to_message(member: MemberInfo) -> Member {
    Member {
        id: member.id,
        name: member.name,
        peer_urls: member.client_urls.clone(),
        client_urls: member.client_urls,
    }
}

#[cfg(test)]
mod tests {
    use milonga_client::control::{MirrorCopier, promote};
    use milonga_client::{Log, Options};
    use milonga_wire::Role;
    use miniature::{Cluster, Fault};

    use super::*;
    use crate::service::leases::tests::frontend;
    use crate::{FrontendInfo, FrontendLimits};

    #[tokio::test(start_paused = true)]
    async fn an_empty_keyspace_has_a_size() {
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
        assert!(front.status(EmptyRequest::default()).await.unwrap().db_size > 0);
    }

    /// Regression: clients that follow the list left a promoted mirror for its source.
    #[tokio::test(start_paused = true)]
    async fn a_copy_of_the_log_lists_no_members_of_the_original() {
        let (original, copy) = (Cluster::with_writes(1, 1, 1, 1, true), Cluster::another(1));
        let connect = |cluster: &Cluster| {
            let (host, caller) = cluster.connect(Role::Control);
            Log::new(host, caller, vec![cluster.address()], Options::default())
        };
        let join = async |log: &Log, name: &str| {
            let info = FrontendInfo {
                name: name.to_owned(),
                client_urls: vec![name.to_owned()],
                stale_max: None,
                history_max: None,
                limits: FrontendLimits::default(),
            };
            let front = Frontend::open(log, "etcd", info).await.unwrap();
            assert!(front.join().await);
            front
        };
        let (source, mirror) = (connect(&original), connect(&copy));
        join(&source, "theirs").await;
        MirrorCopier::begin(&source, &mirror, false).await.unwrap();
        promote(&mirror, Some(&source)).await.unwrap();
        let (_other, own) = (join(&mirror, "other").await, join(&mirror, "own").await);

        let listed = own.list_members(MemberListRequest::default()).await;

        let names = listed.unwrap().members.into_iter().map(|it| it.name);
        assert_eq!(names.collect::<Vec<_>>(), ["own", "other"]);
    }

    /// A read takes up to two deadlines to fail.
    #[tokio::test(start_paused = true)]
    async fn a_health_check_fails_soon_without_the_log() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = frontend(&cluster).await;
        assert!(front.clone().check_health(EmptyRequest {}).await.is_ok());
        cluster.rule(|_, _| Some(Fault::LoseRequest));

        assert_eq!(
            front.check_health(EmptyRequest {}).await,
            Err(EtcdError::LogLost)
        );
    }
}
