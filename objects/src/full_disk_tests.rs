//! Tests of the limits that keep a way out of a full disk (R14, R15).

use std::time::Duration;

use milonga_wire::{Position, Role, SpaceClass};

use crate::cursors::{CursorCondition, CursorUpdate};
use crate::directory::DirectoryUpdate;
use crate::retention::{DIVERGED_CURSOR, FullDisk, SNAPSHOT_LOCK};
use crate::testing::Cluster;
use crate::users::{
    Effect, Grant, Grantee, NamePattern, Operation, PolicyChange, ROOT, ResourceKind, Users,
    UsersUpdate,
};
use crate::{Cursors, Lock, Object, Objects, View};

const UNIT: &str = "u-00";
/// Cursors or objects that the smallest disks allow.
const ENTRIES_MAX: usize = 4_096;

fn small_cluster() -> Cluster {
    let cluster = Cluster::new(1, 1, 64);
    cluster.refuse_bulk_with(UNIT, 8 << 20);
    cluster
}

fn process(cluster: &Cluster) -> Objects {
    Objects::new(&cluster.client(Role::Control))
}

async fn add_entries<O: Object>(view: &View<O>, count: usize, add: impl Fn(String) -> O::Update) {
    let record = |number: usize| view.record(&add(number.to_string())).unwrap();
    let records: Vec<_> = (0..count).map(record).collect();
    let results = view.update_batch(&records, SpaceClass::Essential).await;
    assert!(results.iter().all(Result::is_ok));
}

fn is_full<T>(result: Result<T, impl ToString>) -> bool {
    result.is_err_and(|error| error.to_string().contains("as its smallest disk allows"))
}

#[tokio::test(start_paused = true)]
async fn only_new_cursors_wait_for_a_deletion_or_a_larger_disk() {
    let cluster = small_cluster();
    let [other, cursors] = [0, 1].map(|_| Cursors::of(&process(&cluster)));
    let (to, expect) = (Position::FIRST, CursorCondition::Always);
    add_entries(&other, ENTRIES_MAX, |name| CursorUpdate::Move {
        name,
        to,
        expect,
    })
    .await;

    assert!(is_full(cursors.move_to("new", to, expect).await));
    assert!(is_full(cursors.move_in("new", None, to, expect).await));
    cursors.move_to("7", to, expect).await.unwrap();
    for managed in [DIVERGED_CURSOR, "kafka/feed/0@7"] {
        cursors.move_to(managed, to, expect).await.unwrap();
    }

    other
        .remove_all(vec!["7".into(), "8".into(), "9".into()])
        .await
        .unwrap();
    cursors.move_to("new", to, expect).await.unwrap();
    assert!(is_full(cursors.move_to("next", to, expect).await));

    cluster.refuse_bulk_with(UNIT, 1 << 30);
    cursors
        .log()
        .host()
        .clock
        .sleep(Duration::from_secs(5))
        .await;
    cursors.move_to("next", to, expect).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_removal_makes_room_for_an_object_unless_too_many_are_still_listed() {
    let cluster = small_cluster();
    let objects = process(&cluster);
    let open = |name| DirectoryUpdate::Open {
        name,
        kind: "lock".into(),
    };
    let names = || (0..ENTRIES_MAX).map(|number| number.to_string()).collect();
    add_entries(&objects.directory(), ENTRIES_MAX, open).await;

    assert!(is_full(Lock::open(&objects, "new").await));
    let parent = Lock::open(&objects, "7").await.unwrap().stream();
    let _: Lock = objects.open_under(parent, "part").await.unwrap();
    Lock::open(&objects, SNAPSHOT_LOCK).await.unwrap();

    assert_eq!(objects.remove_all(names()).await.unwrap(), ENTRIES_MAX);
    Lock::open(&objects, "new").await.unwrap();

    add_entries(&objects.directory(), ENTRIES_MAX, open).await;
    objects.remove_all(names()).await.unwrap();
    assert!(is_full(Lock::open(&objects, "next").await));
}

#[tokio::test(start_paused = true)]
async fn a_full_table_of_users_still_lets_an_admin_in() {
    let cluster = small_cluster();
    let users = Users::of(&process(&cluster));
    add_entries(&users, 1_000, |name| {
        UsersUpdate::Change(PolicyChange::EnsureUser(name))
    })
    .await;

    let grant = |effect| PolicyChange::ChangeGrants {
        grantee: Grantee::AllUsers,
        revoked: [].into(),
        granted: [Grant {
            effect,
            ..Grant::allow(
                Operation::Read,
                ResourceKind::Topic,
                NamePattern::Prefix("t".into()),
            )
        }]
        .into(),
    };

    for growth in [
        grant(Effect::Allow),
        PolicyChange::AddUser("new".into(), vec![]),
        PolicyChange::EnsureUser("new".into()),
        PolicyChange::AddRole("new".into()),
    ] {
        assert!(is_full(users.change(growth).await));
    }
    for other in [
        grant(Effect::Deny),
        PolicyChange::EnsureUser("7".into()),
        PolicyChange::SetPassword("7".into(), vec![]),
        PolicyChange::AssignRole("7".into(), ROOT.into()),
        PolicyChange::RemoveUser("8".into()),
    ] {
        assert_eq!(users.change(other).await.unwrap().1, Ok(()));
    }
}

/// Regression: many large deletions passed the check at once, and used the reserve up.
#[tokio::test(start_paused = true)]
async fn a_large_deletion_must_free_much_even_in_an_unused_reserve() {
    let cluster = small_cluster();
    let log = cluster.client(Role::Control);
    log.append("bulk").await.unwrap_err();

    assert_eq!(FullDisk::required_gain(&log, 100).await, 0);
    assert!(FullDisk::required_gain(&log, 64 << 10).await > 1 << 20);
}

/// Regression: thousands of streams times thousands of cursors left the status no time for advice.
#[tokio::test(start_paused = true)]
async fn a_stream_lists_few_of_the_cursors_that_keep_all_streams() {
    let cluster = small_cluster();
    let objects = process(&cluster);
    let (to, expect) = (Position::FIRST, CursorCondition::Always);
    add_entries(&Cursors::of(&objects), 100, |name| CursorUpdate::Move {
        name,
        to,
        expect,
    })
    .await;

    let streams = crate::RetentionPolicy::of(&objects)
        .streams()
        .await
        .unwrap();

    assert_eq!(streams[0].held_by.len(), 16);
}
