//! Pins the bytes of each update and snapshot. If a test fails, stored bytes have changed their
//! meaning: see `docs/design/formats.md`.
//!
//! Fields of one type have different values, so that swapping them shows.

use bytes::Bytes;
use milonga_objects::{ImageReader, ImageWriter, Object};
use milonga_wire::{ClusterId, Listener, ListenerSecurity, Position};

use crate::settings::{SettingSource, SettingUpdate, StoreSetting};
use crate::topics::catalog::{
    BrokerAddress, BrokerDescription, Catalog, CatalogUpdate, CommittedOffset, GroupExpiry,
    PartitionName, PendingOffset, SavedGeneration, SavedMember,
};
use crate::topics::config::cleanup_rules::CompactionRules;
use crate::topics::groups::consumer_group::ConsumerGroup;
use crate::topics::groups::consumer_group::assignors::Assignor;
use crate::topics::groups::consumer_group::heartbeat::{Heartbeat, KnownTopics};
use crate::topics::groups::share::group::{ShareGroupChange, ShareHeartbeat};
use crate::topics::groups::share::partition::{
    Delivery, DeliveryOutcome, SharePartition, ShareUpdate,
};
use crate::topics::names::TopicId;
use crate::topics::partitions::index::{LoadedPages, PageRef};
use crate::topics::partitions::page::{BatchEntry, BatchSummary, IndexPage, UpdatePlace};
use crate::topics::partitions::partition::{ChangeId, Partition, PartitionUpdate};
use crate::topics::partitions::producers::SendOrder;
use crate::topics::records::batch::BatchHeader;
use crate::topics::records::batch::testing::{batch, transactional};
use crate::topics::time_marks::TimeMark;
use crate::topics::transaction_table::{ProducerName, TransactionTable, TransactionUpdate};

const FIRST: Position = Position(100);

#[test]
fn the_catalogue_keeps_its_bytes() {
    let generation = first_generation();
    let join = |port| CatalogUpdate::Join {
        address: BrokerAddress {
            host: "b".into(),
            port,
        },
        incarnation: 8,
        is_start: true,
    };
    let updates = vec![
        CatalogUpdate::Adopt {
            cluster: ClusterId([9; 16]),
        },
        join(9092),
        join(9093),
        CatalogUpdate::Leave {
            broker: 0,
            renewed: Position(FIRST.0 + 1),
        },
        CatalogUpdate::CreateTopic {
            name: "t".into(),
            partitions: 2,
            settings: [("k".into(), "v".into())].into(),
        },
        CatalogUpdate::AddPartitions {
            name: "t".into(),
            partitions: 3,
        },
        CatalogUpdate::Configure {
            name: "t".into(),
            settings: [("k".into(), None), ("l".into(), Some("w".into()))].into(),
        },
        CatalogUpdate::CreateOnUse {
            name: "u".into(),
            partitions: 1,
        },
        CatalogUpdate::DeleteTopic {
            name: "u".into(),
            created: FIRST.plus(7),
        },
        CatalogUpdate::RefuseTopic { name: "u".into() },
        CatalogUpdate::RefuseTopic { name: "v".into() },
        CatalogUpdate::SaveGeneration {
            group: "g".into(),
            generation,
        },
        CatalogUpdate::RenameMember {
            group: "g".into(),
            origin: None,
            from: "m".into(),
            to: "n".into(),
        },
        CatalogUpdate::Commit {
            broker: 1,
            received: FIRST,
            group: "g".into(),
            member: "n".into(),
            generation: Some(3),
            offsets: offsets(),
            newest_topic: Some(FIRST.plus(4)),
        },
        CatalogUpdate::CommitTransaction {
            group: "f".into(),
            offsets: pending_offsets(),
        },
        CatalogUpdate::DeleteGroup {
            group: "f".into(),
            unchanged_since: Some(Position(200)),
        },
        CatalogUpdate::MarkTime(TimeMark {
            time_ms: 9,
            end: FIRST,
        }),
        CatalogUpdate::DeleteOffsets {
            group: "f".into(),
            partitions: vec![("t".into(), 2)],
        },
        first_consumer(),
        CatalogUpdate::AnnounceOffsets {
            group: "g".into(),
            partitions: vec![("t".into(), 2)],
        },
        CatalogUpdate::ConfigureGroup {
            group: "d".into(),
            settings: [("k".into(), None), ("l".into(), Some("w".into()))].into(),
        },
    ];

    check_bytes::<Catalog>(updates, include_str!("stored/catalog.hex"));
}

#[test]
fn listeners_and_settings_keep_their_bytes() {
    let address = |port| BrokerAddress {
        host: "b".into(),
        port,
    };
    let outside = Listener {
        name: "o".into(),
        address: address(2),
        security: ListenerSecurity {
            tls: true,
            client_ca: true,
            ..ListenerSecurity::default()
        },
    };
    let updates = vec![
        CatalogUpdate::JoinDescribed {
            address: address(1),
            incarnation: 8,
            is_start: true,
            description: BrokerDescription {
                listeners: vec![Listener::open(address(1)), outside],
                rack: Some("r".into()),
            },
        },
        CatalogUpdate::ConfigureNamespace(SettingUpdate {
            setting: StoreSetting::Partitions,
            value: 7,
            source: SettingSource::Flag,
        }),
    ];

    check_bytes::<Catalog>(updates, include_str!("stored/listeners.hex"));
}

#[test]
fn a_share_group_keeps_its_bytes() {
    let changes = [
        ShareGroupChange::Reset {
            offsets: vec![(("t".into(), 1), Some(7))],
            newest_topic: FIRST,
        },
        ShareGroupChange::Forget(vec!["u".into()]),
        ShareGroupChange::Heartbeat(ShareHeartbeat {
            member: "m".into(),
            epoch: 0,
            rack: Some("r".into()),
            client: "c".into(),
            host: "h".into(),
            topics: Some(["t".into()].into()),
        }),
        ShareGroupChange::Expire(vec!["n".into()]),
    ];
    let mut updates = vec![CatalogUpdate::CreateOnUse {
        name: "t".into(),
        partitions: 2,
    }];
    updates.extend(changes.map(|change| CatalogUpdate::ChangeShareGroup {
        group: "s".into(),
        change,
    }));

    check_bytes::<Catalog>(updates, include_str!("stored/share_group.hex"));
}

#[test]
fn a_share_partition_keeps_its_bytes() {
    use DeliveryOutcome::{Accepted, Exhausted, Rejected, Released};
    let ended = [
        (3..4, Accepted),
        (4..6, Released),
        (6..7, Rejected),
        (8..9, Exhausted),
    ]
    .map(|(offsets, outcome)| (Delivery { offsets, count: 1 }, outcome));
    let updates = vec![
        ShareUpdate::Start(3),
        ShareUpdate::End(ended.into()),
        ShareUpdate::Skip(vec![10..12, 14..15]),
    ];

    check_bytes::<SharePartition>(updates, include_str!("stored/share_partition.hex"));
}

#[test]
fn a_partition_keeps_its_bytes() {
    let plain = |values| batch((-1, -1, -1), 5_000, values);
    let append = |batch, order| PartitionUpdate::Append { batch, order };
    let entry = |offset, step, batch: Bytes| {
        let header = BatchHeader::parse(&batch).unwrap();
        BatchEntry::new(
            offset,
            UpdatePlace::at(FIRST.plus(step)),
            &header,
            batch.len(),
        )
    };
    let old = [entry(0, 0, plain(&["a", "b"])), entry(2, 1, plain(&["c"]))];
    let page = IndexPage::new(vec![old[0], entry(2, 8, plain(&["g"]))], &[]);
    let change = ChangeId::after(None, 40);
    let updates = vec![
        append(plain(&["a", "b"]), SendOrder::Unknown),
        PartitionUpdate::Feed {
            after: None,
            upto: change,
            batch: Some(plain(&["c"])),
        },
        PartitionUpdate::Feed {
            after: Some(change),
            upto: ChangeId::after(Some(change), 40),
            batch: None,
        },
        PartitionUpdate::Begin {
            producer: 7,
            epoch: 2,
            transaction: Position(2),
        },
        append(transactional((7, 2, 0), &["d", "e"]), SendOrder::Oldest),
        PartitionUpdate::End {
            producer: 7,
            epoch: 2,
            transaction: Position(2),
            committed: false,
        },
        PartitionUpdate::Begin {
            producer: 8,
            epoch: 3,
            transaction: Position(3),
        },
        append(transactional((8, 3, 0), &["f"]), SendOrder::Unknown),
        PartitionUpdate::Store {
            batch: plain(&["g"]),
            is_urgent: true,
        },
        PartitionUpdate::page(BatchSummary::of(&old).unwrap(), &page, &old[1..]),
        PartitionUpdate::Trim { below: 2 },
        PartitionUpdate::Narrow(PageRef {
            place: UpdatePlace::at(FIRST.plus(9)),
            batches: page.batches[1].summary(),
        }),
        compaction_after(append(plain(&["a", "b"]), SendOrder::Unknown)),
    ];

    check_bytes::<Partition>(updates, include_str!("stored/partition.hex"));
}

#[test]
fn the_table_of_transactions_keeps_its_bytes() {
    let producer = ProducerName { id: 7, epoch: 2 };
    let begin = |id: &str| TransactionUpdate::Begin {
        id: id.into(),
        producer,
        timeout_ms: 60_000,
        before: Some(ProducerName::first(6)),
    };
    let updates = vec![
        begin("new"),
        begin("open"),
        TransactionUpdate::Extend {
            id: "open".into(),
            producer,
            partitions: vec![("u".into(), 4)],
            group: Some(("g".into(), offsets())),
            newest_topic: Some(Position(3)),
            time_ms: 8,
        },
        begin("ended"),
        TransactionUpdate::Extend {
            id: "ended".into(),
            producer,
            partitions: vec![("u".into(), 5)],
            group: None,
            newest_topic: None,
            time_ms: 9,
        },
        TransactionUpdate::Finish {
            id: "ended".into(),
            transaction: Position(1),
        },
        TransactionUpdate::End {
            id: "ended".into(),
            committed: true,
            next: Some(producer.next(0)),
        },
        begin("idle"),
        TransactionUpdate::Forget {
            id: "idle".into(),
            unchanged_since: Position(200),
        },
    ];

    check_bytes::<TransactionTable>(updates, include_str!("stored/transaction_table.hex"));
}

#[test]
fn the_expiries_of_level_two_keep_their_bytes() {
    let unchanged_since = FIRST;

    let groups = postcard::to_vec(&CatalogUpdate::ExpireGroups {
        unchanged_since,
        with_shares: true,
    });
    let ids = postcard::to_vec(&TransactionUpdate::ExpireIds { unchanged_since });

    assert_eq!(groups.unwrap(), [20, 100, 1]);
    assert_eq!(ids.unwrap(), [5, 100]);
}

#[test]
fn the_updates_of_level_three_keep_their_bytes() {
    let updates = [
        CatalogUpdate::MarkTimeAfterPause(TimeMark {
            time_ms: 9,
            end: FIRST,
        }),
        CatalogUpdate::ExpirePlainGroups(GroupExpiry {
            unchanged_since: FIRST,
            with_shares: true,
            with_transactional: false,
        }),
        CatalogUpdate::ConfigureNamespace(SettingUpdate {
            setting: StoreSetting::OffsetsRetentionMinutes,
            value: 7,
            source: SettingSource::Admin,
        }),
    ];

    let encoded = updates.map(|update| postcard::to_vec(&update).unwrap());

    assert_eq!(
        encoded,
        [&[24, 9, 100][..], &[25, 100, 1, 0], &[22, 5, 7, 1]]
    );
}

/// The update with which a member joins a new group.
fn first_consumer() -> CatalogUpdate {
    let beat = Heartbeat {
        member: "m".into(),
        epoch: 0,
        instance: Some("i".into()),
        rack: Some("r".into()),
        client: "c".into(),
        host: "h".into(),
        rebalance_ms: Some(7),
        names: Some(["u".into()].into()),
        pattern: Some("p".into()),
        assignor: Some(Assignor::Range),
        owned: None,
        classic: None,
    };
    let known = KnownTopics {
        find: &|name| (name == "t").then_some((TopicId(4, 5), 1)),
        matches: &[("p".into(), ["t".into()].into())].into(),
    };
    let (_, change) = ConsumerGroup::default().heartbeat(&beat, &known).unwrap();
    CatalogUpdate::ChangeConsumers {
        group: "e".into(),
        brokers: vec![1],
        change: change.unwrap(),
    }
}

fn first_generation() -> SavedGeneration {
    let member = SavedMember {
        id: "m".into(),
        instance: Some("i".into()),
        client: "c".into(),
        host: "h".into(),
        session_ms: 6,
        rebalance_ms: 7,
        protocols: vec![("range".into(), "s".into())],
        assignment: "a".into(),
    };
    SavedGeneration {
        number: 3,
        protocol_type: "consumer".into(),
        protocol: "range".into(),
        leader: Some("m".into()),
        members: vec![member],
        is_abridged: false,
        origin: None,
    }
}

fn offsets() -> Vec<(PartitionName, CommittedOffset)> {
    let offset = CommittedOffset {
        offset: 5,
        leader_epoch: 4,
        metadata: "o".into(),
    };
    vec![(("t".into(), 1), offset)]
}

fn pending_offsets() -> Vec<(PartitionName, PendingOffset)> {
    let as_of = FIRST.plus(5);
    let added = FIRST.plus(6);
    let pending = |(name, offset)| {
        (
            name,
            PendingOffset {
                as_of,
                added,
                offset,
            },
        )
    };
    offsets().into_iter().map(pending).collect()
}

/// The update that ends a compaction which has kept a tombstone.
fn compaction_after(append: PartitionUpdate) -> PartitionUpdate {
    let rules = CompactionRules {
        lag_min_ms: 0,
        lag_max_ms: 0,
        dirty_ratio_min: 0.0,
        tombstones_kept_ms: 0,
    };
    let mut partition = Partition::default();
    partition.apply(FIRST, append).unwrap();
    let due = partition
        .due_compaction(rules, 9_000, &LoadedPages::default())
        .unwrap()
        .unwrap();
    due.finish(true, Some(1))
}

/// Expects a line for each update with its outcome, and one for the snapshot after all of them.
/// Each item has its length before it.
pub(crate) fn check_bytes<O: Object + Default>(updates: Vec<O::Update>, expected: &str) {
    let mut object = O::default();
    let mut lines = vec![];
    for (position, update) in (FIRST.0..).zip(updates) {
        let stored = encode(|to| to.write(&update));
        let read = ImageReader::new(vec![stored.clone()])
            .read_required()
            .unwrap();
        let outcome = encode(|to| to.write(&object.apply(Position(position), read)));
        lines.push(format!("{stored:x} {outcome:x}"));
    }
    let image = encode(|to| object.snapshot(to));
    lines.push(format!("{image:x}"));

    assert!(
        expected.lines().eq(&lines),
        "{} now has:\n{}",
        O::KIND,
        lines.join("\n")
    );
    let restored = O::restore(&mut ImageReader::new(vec![image.clone()])).unwrap();
    assert_eq!(encode(|to| restored.snapshot(to)), image);
}

fn encode(write: impl FnOnce(&mut ImageWriter)) -> Bytes {
    let mut image = ImageWriter::default();
    write(&mut image);
    image.finish().0.concat().into()
}
