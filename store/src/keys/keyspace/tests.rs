//! The keyspace beside lists of plain maps.

use std::collections::BTreeMap;

use milonga_objects::SnapshotProgress;
use proptest::prelude::*;

use super::*;
use crate::keys::messages::{
    Compare, CompareTarget, DeleteRangeRequest, EventType, Operand, Operation, PutRequest,
    RangeRequest, RequestOp, TxnRequest,
};

pub(super) fn txn(operations: Vec<Operation>) -> KeyspaceUpdate {
    let operation = |request| RequestOp {
        request: Some(request),
    };
    KeyspaceUpdate::Txn(TxnRequest {
        success: operations.into_iter().map(operation).collect(),
        ..TxnRequest::default()
    })
}

pub(super) fn put(key: &str, value: &str, lease: i64) -> Operation {
    Operation::Put(PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        lease,
        ..PutRequest::default()
    })
}

pub(super) fn delete(key: &str) -> Operation {
    Operation::DeleteRange(DeleteRangeRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        ..DeleteRangeRequest::default()
    })
}

pub(super) fn apply(keyspace: &mut Keyspace, at: u64, update: KeyspaceUpdate) -> KeyspaceOutcome {
    keyspace.apply(Position(at), update)
}

pub(super) fn all(keyspace: &Keyspace, revision: i64) -> Result<BTreeMap<Bytes, Bytes>, EtcdError> {
    let request = RangeRequest {
        key: Bytes::from_static(&[0]),
        range_end: Bytes::from_static(&[0]),
        revision,
        ..RangeRequest::default()
    };
    let found = keyspace.range(&request)?.kvs.into_iter();
    Ok(found.map(|kv| (kv.key, kv.value)).collect())
}

pub(super) fn image_of(keyspace: &Keyspace) -> Bytes {
    let mut image = ImageWriter::default();
    keyspace.snapshot(&mut image);
    image.finish().0.concat().into()
}

/// Five keys from before the history, and five changes.
fn with_history() -> Keyspace {
    let mut keyspace = Keyspace::default();
    for key in ["a", "b", "c", "d", "e", "f", "e", "d", "c", "b"] {
        apply(&mut keyspace, 0, txn(vec![put(key, "old", 0)]));
    }
    compact_and_drop(&mut keyspace, 7);
    keyspace
}

pub(super) fn compact_and_drop(keyspace: &mut Keyspace, revision: i64) {
    apply(keyspace, 0, KeyspaceUpdate::Compact { revision });
    apply(keyspace, 0, KeyspaceUpdate::DropHistory { revision });
}

#[test]
fn a_snapshot_in_steps_has_the_state_of_its_beginning() {
    let mut keyspace = with_history();
    let expected = image_of(&keyspace);
    let mut image = ImageWriter::default();

    let mut step = keyspace.begin_image(&mut image, 1);
    while step(&keyspace, &mut image) == SnapshotProgress::Partial {
        let changes = vec![put("e", "new", 0), put("z", "new", 0), delete("d")];
        apply(&mut keyspace, 1, txn(changes));
    }

    assert_eq!(image.finish().0.concat(), expected);
}

/// ETCD-20. A large snapshot takes longer than the time between two compactions.
#[test]
fn a_snapshot_in_steps_outlasts_a_compaction_but_not_its_copy() {
    let mut keyspace = with_history();
    let expected = image_of(&keyspace);
    let mut image = ImageWriter::default();
    let mut step = keyspace.begin_image(&mut image, 1);

    compact_and_drop(&mut keyspace, 10);

    assert_eq!(
        step(&with_history(), &mut image),
        SnapshotProgress::Outdated
    );
    while step(&keyspace, &mut image) == SnapshotProgress::Partial {}
    assert_eq!(image.finish().0.concat(), expected);
}

#[test]
fn a_snapshot_keeps_all_imported_versions_of_one_revision() {
    let mut keyspace = Keyspace::default();
    let version = |content| {
        (
            "a".into(),
            KeyVersion {
                revision: 2,
                content,
            },
        )
    };
    let versions = [None, Some(KeyContent::default())].map(version);
    for step in [ImportStep::Begin, ImportStep::Versions(versions.into())] {
        apply(&mut keyspace, 0, KeyspaceUpdate::Import { id: 1, step });
    }

    let restored = Keyspace::restore(&mut ImageReader::new(vec![image_of(&keyspace)]));

    assert_eq!(restored.unwrap().versions.volume().versions, 2);
}

/// etcd's recipe for a full keyspace: delete, and compact to the present revision.
#[test]
fn a_value_that_was_deleted_at_the_compacted_revision_is_dropped() {
    let mut keyspace = with_history();
    let deleted = apply(&mut keyspace, 0, txn(vec![delete("a")])).revision;

    compact_and_drop(&mut keyspace, deleted);

    assert!(keyspace.versions.existing(b"a", deleted - 1).is_none());
    assert_eq!(keyspace.events(deleted, 1).len(), 1);
}

/// ETCD-3, ETCD-10.
#[test]
fn only_history_that_is_compacted_and_not_retained_is_dropped() {
    let mut keyspace = with_history();
    apply(
        &mut keyspace,
        0,
        KeyspaceUpdate::DropHistory { revision: 10 },
    );
    assert_eq!(keyspace.dropped, 7);

    let object = "topic".to_owned();
    apply(&mut keyspace, 0, KeyspaceUpdate::Retain { object, from: 8 });
    compact_and_drop(&mut keyspace, 10);
    assert_eq!(keyspace.dropped, 8);
}

#[test]
fn a_refused_transaction_changes_nothing() {
    let mut keyspace = Keyspace::default();
    let refused = apply(
        &mut keyspace,
        1,
        txn(vec![put("a", "1", 0), put("b", "1", 77)]),
    );
    assert_eq!(refused.revision, 1);
    assert_eq!(refused.result.unwrap_err(), EtcdError::LeaseNotFound);
    assert!(all(&keyspace, 0).unwrap().is_empty());
}

/// etcd ignores an operand that is not of the condition's target.
#[test]
fn a_condition_compares_only_with_the_operand_of_its_target() {
    let mut keyspace = Keyspace::default();
    apply(&mut keyspace, 1, txn(vec![put("a", "1", 0)]));

    let holds = [Operand::ModRevision(2), Operand::Lease(2)].map(|operand| {
        let mut request = TxnRequest::default();
        request.compare.push(Compare {
            key: "a".into(),
            target: CompareTarget::Mod.into(),
            operand: Some(operand),
            ..Compare::default()
        });
        keyspace.read(&request).unwrap().succeeded
    });

    assert_eq!(holds, [true, false]);
}

/// One update of each kind, in an order in which all take place.
fn sample_updates() -> Vec<KeyspaceUpdate> {
    let import = |step| KeyspaceUpdate::Import { id: 9, step };
    let content = Some(KeyContent {
        created: 2,
        version: 3,
        lease: NonZeroI64::new(7),
        value: "v".into(),
    });
    let version = KeyVersion {
        revision: 4,
        content,
    };
    let member = MemberInfo {
        id: 1,
        cluster_id: 2,
        name: "n".to_owned(),
        client_urls: vec!["u".to_owned()],
    };
    vec![
        import(ImportStep::Begin),
        import(ImportStep::Leases(vec![LeaseGrant { id: 7, ttl: 5 }])),
        import(ImportStep::Versions(vec![("a".into(), version)])),
        import(ImportStep::End {
            revision: 4,
            compacted: None,
        }),
        txn(vec![delete("a")]),
        KeyspaceUpdate::Grant { lease: 8, ttl: 5 },
        KeyspaceUpdate::Renew { lease: 8 },
        KeyspaceUpdate::Guarded {
            writable: super::update::WritableKeys([("a".into(), Some("b".into()))].into()),
            update: LeaseUpdate::Renew { lease: 8 },
        },
        KeyspaceUpdate::Revoke { lease: 8 },
        KeyspaceUpdate::Expire {
            lease: 7,
            renewed: Position(1),
        },
        KeyspaceUpdate::Compact { revision: 3 },
        KeyspaceUpdate::Join {
            lease: 1,
            ttl: 30,
            member,
        },
        KeyspaceUpdate::Retain {
            object: "t".to_owned(),
            from: 4,
        },
        KeyspaceUpdate::Release {
            object: "s".to_owned(),
        },
        KeyspaceUpdate::DropHistory { revision: 3 },
        KeyspaceUpdate::RaiseRevision { revision: 9 },
    ]
}

/// If this fails, stored bytes have changed their meaning: see `docs/design/formats.md`.
#[test]
fn updates_and_snapshots_keep_their_bytes() {
    let hex = |bytes: &[u8]| -> String { bytes.iter().map(|it| format!("{it:02x}")).collect() };
    let mut keyspace = Keyspace::default();
    let mut lines = vec![];
    for update in sample_updates() {
        lines.push(hex(&postcard::to_vec(&update).unwrap()));
        apply(&mut keyspace, 1, update).result.unwrap();
    }
    let image = image_of(&keyspace);
    lines.push(hex(&image));

    let expected = include_str!("stored.hex");
    assert_eq!(lines, expected.lines().collect::<Vec<_>>());
    for end in 0..=image.len() {
        let restored = Keyspace::restore(&mut ImageReader::new(vec![image.slice(..end)]));
        assert_eq!(restored.is_ok(), end == image.len(), "{end} bytes");
    }
}

/// ETCD-4.
#[test]
fn a_lease_takes_its_keys_along_at_one_revision() {
    let mut keyspace = Keyspace::default();
    apply(&mut keyspace, 1, KeyspaceUpdate::Grant { lease: 7, ttl: 5 });
    apply(
        &mut keyspace,
        2,
        txn(vec![put("a", "1", 7), put("b", "1", 7)]),
    );
    apply(&mut keyspace, 3, txn(vec![put("b", "2", 0)]));
    apply(&mut keyspace, 4, txn(vec![put("c", "1", 7)]));
    apply(&mut keyspace, 5, KeyspaceUpdate::Renew { lease: 7 });
    let early = KeyspaceUpdate::Expire {
        lease: 7,
        renewed: Position(1),
    };
    assert!(apply(&mut keyspace, 6, early).result.is_err());
    let due = KeyspaceUpdate::Expire {
        lease: 7,
        renewed: Position(5),
    };
    assert_eq!(apply(&mut keyspace, 7, due).revision, 5);
    let left: Vec<_> = all(&keyspace, 0).unwrap().into_keys().collect();
    assert_eq!(left, ["b"]);
    assert_eq!(keyspace.events(5, 10).len(), 2);
}

/// Its keys would end with it at some front ends only.
#[test]
fn the_lease_of_a_front_end_is_not_for_clients() {
    let mut keyspace = Keyspace::default();
    let join = KeyspaceUpdate::Join {
        lease: 7,
        ttl: 30,
        member: MemberInfo::default(),
    };
    apply(&mut keyspace, 1, join);
    for update in [
        txn(vec![put("a", "1", 7)]),
        KeyspaceUpdate::Renew { lease: 7 },
        KeyspaceUpdate::Revoke { lease: 7 },
    ] {
        let refused = apply(&mut keyspace, 2, update).result;
        assert_eq!(refused.unwrap_err(), EtcdError::LeaseNotFound);
    }
    assert_eq!(keyspace.members().count(), 1);
}

/// The newest revision of `states`, of which the first one is that of revision 0.
fn last(states: &[BTreeMap<Bytes, Bytes>]) -> i64 {
    i64::try_from(states.len()).unwrap() - 1
}

#[derive(Clone, Debug)]
enum Step {
    Change(Vec<(u8, Option<u8>)>),
    Compact(u8),
    DropHistory(u8),
    Restore,
}

fn step() -> impl Strategy<Value = Step> {
    let change = prop::collection::btree_map(0..5_u8, any::<Option<u8>>(), 1..4);
    prop_oneof![
        8 => change.prop_map(|changes| Step::Change(changes.into_iter().collect())),
        1 => (0..12_u8).prop_map(Step::Compact),
        1 => (0..12_u8).prop_map(Step::DropHistory),
        1 => Just(Step::Restore),
    ]
}

proptest! {
    /// ETCD-1, ETCD-3: every revision that is not compacted reads as it was, and its events lead
    /// there.
    #[test]
    fn revisions_and_events_agree_with_a_list_of_plain_maps(steps in prop::collection::vec(step(), 1..40)) {
        let mut keyspace = Keyspace::default();
        let mut states = vec![BTreeMap::new(), BTreeMap::new()];
        let mut compacted = -1;
        for (at, step) in steps.into_iter().enumerate() {
            match step {
                Step::Change(changes) => {
                    let mut state = states.last().unwrap().clone();
                    let mut has_changes = false;
                    let operations = changes.into_iter().map(|(key, value)| {
                        let (key, name) = (format!("k{key}"), Bytes::from(format!("k{key}")));
                        if let Some(value) = value {
                            has_changes = true;
                            state.insert(name, Bytes::from(value.to_string()));
                            put(&key, &value.to_string(), 0)
                        } else {
                            has_changes |= state.remove(&name).is_some();
                            delete(&key)
                        }
                    });
                    let update = txn(operations.collect());
                    let done = apply(&mut keyspace, at as u64, update);
                    if has_changes {
                        states.push(state);
                    }
                    prop_assert_eq!(done.revision, last(&states));
                }
                Step::Compact(revision) => {
                    let revision = i64::from(revision);
                    let done = apply(&mut keyspace, at as u64, KeyspaceUpdate::Compact { revision });
                    let may = revision > compacted && revision <= last(&states);
                    prop_assert_eq!(done.result.is_ok(), may);
                    compacted = if may { revision } else { compacted };
                }
                Step::DropHistory(revision) => {
                    apply(&mut keyspace, at as u64, KeyspaceUpdate::DropHistory { revision: revision.into() });
                }
                Step::Restore => {
                    let restored = Keyspace::restore(&mut ImageReader::new(vec![image_of(&keyspace)])).unwrap();
                    prop_assert_eq!((image_of(&restored), restored.bytes()), (image_of(&keyspace), keyspace.bytes()));
                    keyspace = restored;
                }
            }
            let first = compacted.max(1);
            let mut replayed = all(&keyspace, first).unwrap();
            for revision in first..=last(&states) {
                for event in keyspace.events(revision, 1) {
                    let kv = event.kv.unwrap();
                    prop_assert!(kv.mod_revision >= revision);
                    if kv.mod_revision == revision && event.r#type == EventType::Put as i32 {
                        replayed.insert(kv.key, kv.value);
                    } else if kv.mod_revision == revision {
                        replayed.remove(&kv.key);
                    }
                }
                prop_assert_eq!(&all(&keyspace, revision).unwrap(), &states[usize::try_from(revision).unwrap()]);
                prop_assert_eq!(&replayed, &states[usize::try_from(revision).unwrap()]);
            }
            prop_assert!(compacted < 2 || all(&keyspace, compacted - 1).is_err());
        }
    }
}

/// AUTH-22. Otherwise concurrent puts with one lease would fail each other.
#[test]
fn a_guard_covers_later_keys_of_the_same_grant_and_no_others() {
    use milonga_objects::users::Resource;
    let may_write = |keys: Resource<'_>| match keys {
        Resource::Named(_, key) => key == b"b" || key.starts_with(b"a/"),
        Resource::Range(_, start, _) => start.starts_with(b"a/"),
        Resource::Any(_) => false,
    };
    for (key, is_covered) in [
        ("a/", true),
        ("a/z", true),
        ("a", false),
        ("a0", false),
        ("bb", false),
    ] {
        let mut keyspace = Keyspace::default();
        apply(&mut keyspace, 1, KeyspaceUpdate::Grant { lease: 7, ttl: 5 });
        apply(
            &mut keyspace,
            2,
            txn(vec![put("a/first", "", 7), put("b", "", 7)]),
        );
        let update = LeaseUpdate::Revoke { lease: 7 };
        let writable = keyspace.find_writable(&update, &may_write).unwrap();

        apply(&mut keyspace, 3, txn(vec![put(key, "", 7)]));

        assert_eq!(keyspace.has_only(&writable, &update), is_covered, "{key}");
    }
}
