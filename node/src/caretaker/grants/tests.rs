//! Native clients that are not trusted, on real servers with a caretaker that tells their grants.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use milonga_client::{AppendError, EntryKind, Options};
use milonga_objects::limits::{Limit, LimitValue};
use milonga_objects::users::{
    Grant, Grantee, NamePattern, Operation, PolicyChange, ResourceKind, UsersState, UsersUpdate,
};
use milonga_objects::{Map, streams_of_object};
use milonga_wire::{Role, Span};
use miniature::Cluster;

use super::*;

/// The time within which a revocation must take effect.
const REVOKED_WITHIN: Duration = Duration::from_secs(5);

struct Site {
    cluster: Cluster,
    admin: Log,
    user: Log,
}

fn client(cluster: &Cluster, role: Role) -> Log {
    let (host, caller) = cluster.connect(role);
    Log::new(host, caller, vec![cluster.address()], Options::default())
}

impl Site {
    /// Only the last of three layout servers has a caretaker.
    async fn new() -> Self {
        let cluster = Cluster::new(2, 2, 4, 3);
        let (admin, user) = (
            client(&cluster, Role::Control),
            client(&cluster, Role::User),
        );
        let (log, reports) = (admin.clone(), cluster.report_lists().pop().unwrap());
        tokio::spawn(async move { answer_grants(&log, &reports).await });
        let site = Self {
            cluster,
            admin,
            user,
        };
        site.change(PolicyChange::EnsureUser(site.name())).await;
        site
    }

    fn name(&self) -> String {
        self.user.caller().name.to_string()
    }

    async fn change(&self, change: PolicyChange) {
        let users = Users::of(&Objects::new(&self.admin));
        users
            .update(&UsersUpdate::Change(change))
            .await
            .unwrap()
            .1
            .unwrap();
    }

    async fn grant(&self, operation: Operation, kind: ResourceKind, names: &str) {
        let pattern = match names.strip_suffix('*') {
            Some(prefix) => NamePattern::Prefix(prefix.into()),
            None => NamePattern::Name(names.into()),
        };
        self.change(PolicyChange::ChangeGrants {
            grantee: Grantee::User(self.name()),
            revoked: BTreeSet::new(),
            granted: [Grant::allow(operation, kind, pattern)].into(),
        })
        .await;
    }
}

async fn append_to(log: &Log, streams: &[StreamId]) -> Result<Position, AppendError> {
    Ok(log
        .append_batch(&[Bytes::from("secret")], streams)
        .await?
        .positions[0])
}

async fn append(log: &Log, names: &[&str]) -> Result<Position, AppendError> {
    append_to(
        log,
        &names
            .iter()
            .copied()
            .map(StreamId::of_name)
            .collect::<Vec<_>>(),
    )
    .await
}

async fn can_read(log: &Log, position: Position) -> bool {
    match log.read(position).await.unwrap().kind {
        EntryKind::Data { .. } => true,
        EntryKind::Withheld { .. } => false,
        other => panic!("{other:?}"),
    }
}

/// AUTH-40.
#[tokio::test(start_paused = true)]
async fn a_user_needs_a_grant_for_each_stream_of_a_record() {
    let site = Site::new().await;
    site.grant(Operation::All, ResourceKind::Stream, "own/*")
        .await;
    site.grant(Operation::Read, ResourceKind::Stream, "news")
        .await;
    site.grant(Operation::Write, ResourceKind::Stream, "inbox")
        .await;
    site.user.name_streams(&["own/a".to_owned()]).await;

    for (names, reads, writes) in [
        (&["own/a"][..], true, true),
        (&["news"], true, false),
        (&["inbox"], false, true),
        (&["own/a", "news"], true, false),
        (&["own/a", "other"], false, false),
        (&["directory"], true, false),
        (&[], false, false),
    ] {
        let position = append(&site.admin, names).await.unwrap();
        assert_eq!(can_read(&site.user, position).await, reads, "{names:?}");
        assert_eq!(append(&site.user, names).await.is_ok(), writes, "{names:?}");
    }
    let all = Span::new(Position::FIRST, site.user.end().await.unwrap().position);
    let own = site
        .user
        .read_stream(StreamId::of_name("own/a"), all, None)
        .await
        .unwrap();
    let shown: Vec<_> = own.iter().map(|entry| entry.payload().is_some()).collect();
    assert_eq!(shown, [true, true, true, false]);
}

/// AUTH-41.
#[tokio::test(start_paused = true)]
async fn a_grant_counts_at_once_and_ends_with_its_user() {
    let site = Site::new().await;
    let position = append(&site.admin, &["a"]).await.unwrap();
    assert!(!can_read(&site.user, position).await);

    site.grant(Operation::All, ResourceKind::Stream, "a").await;
    assert!(can_read(&site.user, position).await);
    append(&site.user, &["a"]).await.unwrap();

    site.change(PolicyChange::RemoveUser(site.name())).await;
    site.admin.host().clock.sleep(REVOKED_WITHIN).await;
    assert!(!can_read(&site.user, position).await);
    let refused = append(&site.user, &["a"]).await.unwrap_err().to_string();
    assert!(refused.contains("milonga user grant"), "{refused}");
}

/// AUTH-41.
#[tokio::test(start_paused = true)]
async fn an_idle_subscription_ends_with_its_grant() {
    let site = Site::new().await;
    site.grant(Operation::Read, ResourceKind::Stream, "a").await;
    let clock = &site.admin.host().clock;
    let mut follower = site
        .user
        .follow_stream(StreamId::of_name("a"), Position::FIRST);
    assert!(clock.within(REVOKED_WITHIN, follower.next()).await.is_err());

    site.change(PolicyChange::RemoveUser(site.name())).await;

    assert!(
        clock
            .within(REVOKED_WITHIN, follower.next())
            .await
            .unwrap()
            .is_err()
    );
}

/// AUTH-41: servers that are cut off from the caretakers may have missed a revocation.
#[tokio::test(start_paused = true)]
async fn without_caretakers_users_get_nothing_and_writers_go_on() {
    let site = Site::new().await;
    site.grant(Operation::All, ResourceKind::Stream, "a").await;
    let position = append(&site.user, &["a"]).await.unwrap();
    assert!(can_read(&site.user, position).await);

    let layout = site.cluster.layout();
    let caretaker = &layout.layout_servers[2].name;
    for unit in &layout.units {
        site.cluster.cut(unit.name.as_str(), caretaker.as_str());
    }
    site.admin.host().clock.sleep(REVOKED_WITHIN).await;

    assert!(site.user.read(position).await.unwrap_err().is_retryable());
    append(&client(&site.cluster, Role::Writer), &["a"])
        .await
        .unwrap();
}

/// AUTH-34, for native clients.
#[tokio::test(start_paused = true)]
async fn only_a_grant_on_an_object_reaches_it_and_its_snapshots() {
    let site = Site::new().await;
    let map = Map::open(&Objects::new(&site.admin), "stock")
        .await
        .unwrap();
    map.put("shoes", "1").await.unwrap();
    map.snapshot().await.unwrap();
    site.grant(Operation::All, ResourceKind::Stream, "*").await;
    let read = async || {
        Map::open(&Objects::new(&site.user), "stock")
            .await
            .ok()?
            .get(b"shoes")
            .await
            .ok()?
    };
    assert!(read().await.is_none());

    site.grant(Operation::All, ResourceKind::Object, "sto*")
        .await;

    assert!(read().await.is_some());
    let own = Map::open(&Objects::new(&site.user), "stock").await.unwrap();
    own.put("hats", "2").await.unwrap();
    assert!(map.get(b"hats").await.unwrap().is_some());
}

/// AUTH-4.
#[tokio::test(start_paused = true)]
async fn no_untrusted_client_reads_or_changes_the_users() {
    let site = Site::new().await;
    site.grant(Operation::All, ResourceKind::Stream, "*").await;
    let [reader, writer] = [Role::Reader, Role::Writer].map(|role| client(&site.cluster, role));

    for stream in streams_of_object(UsersState::KIND, UsersState::stream()) {
        let position = append_to(&site.admin, &[stream]).await.unwrap();
        for log in [&site.user, &reader, &writer] {
            assert!(!can_read(log, position).await);
            assert!(append_to(log, &[stream]).await.is_err());
        }
    }
}

/// The servers never see the users, so the caretaker applies the limit with the grants.
#[tokio::test(start_paused = true)]
async fn a_native_user_stops_at_its_limit_and_goes_on_once_it_is_raised() {
    let site = Site::new().await;
    let clock = &site.admin.host().clock;
    site.grant(Operation::All, ResourceKind::Stream, "own")
        .await;
    let set_limit = |bytes| {
        let values = [(Limit::StoredBytes, Some(LimitValue::Amount(bytes)))];
        site.change(PolicyChange::SetLimits(Some(site.name()), values.into()))
    };
    set_limit(100).await;

    append(&site.admin, &["other"]).await.unwrap();
    append(&site.admin, &["other"]).await.unwrap();
    let first = append(&site.user, &["own"]).await.unwrap();
    append(&site.user, &["own"]).await.unwrap();
    clock.sleep(REVOKED_WITHIN).await;
    let refusal = append(&site.user, &["own"]).await.unwrap_err().to_string();

    assert!(refusal.contains("`stored-bytes`"), "{refusal}");
    assert!(refusal.contains("140 are in use"), "{refusal}");
    assert!(can_read(&site.user, first).await);
    set_limit(1_000).await;
    append(&site.user, &["own"]).await.unwrap();
}
