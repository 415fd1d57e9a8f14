//! Pins the bytes that transactions store. If a test fails, see `docs/design/formats.md`.

use bytes::Bytes;
use milonga_objects::Object;
use milonga_wire::{Position, StreamId};

use super::plan::{PlanInputs, TransactionPlan};
use crate::keys::keyspace::{Keyspace, KeyspaceUpdate};
use crate::settings::{SettingSource, SettingUpdate, StoreSetting};
use crate::topics::catalog::{Catalog, CatalogUpdate};
use crate::topics::key_writes::{BatchSequence, KeyWrites, REVISION_HEADER};
use crate::topics::partitions::producers::SendOrder;
use crate::topics::records::batch::BatchHeader;
use crate::topics::records::batch::testing::keyed;
use crate::topics::stored_tests::check_bytes;
use crate::topics::transaction_table::{
    ProducerName, StagedBatch, TransactionTable, TransactionUpdate,
};
use crate::{GroupPartition, StoreTransaction, TopicRecord};

#[test]
fn conditions_receipts_and_times_keep_their_bytes() {
    let mut catalog = Catalog::default();
    let create = CatalogUpdate::CreateTopic {
        name: "t".into(),
        partitions: 3,
        settings: [("k".into(), "v".into())].into(),
    };
    catalog.apply(Position(9), create).unwrap();
    let name = GroupPartition::new("g", "t", 1);
    let transaction = StoreTransaction::new()
        .if_revision("a", 0)
        .if_offset(&name, None)
        .put("a", "b")
        .send_to("t", 2, TopicRecord::new("c", "d"))
        .commit_offset(&name, 5)
        .idempotency_key("e");
    let inputs = PlanInputs {
        keyspace: &Keyspace::default(),
        catalog: &catalog,
        allows: &|_, _| true,
        now_ms: 1,
        copies: crate::topics::replicas::AssuredCopies::ALL,
    };

    let plan = TransactionPlan::new(&transaction, &inputs).unwrap();

    let updates = vec![
        KeyspaceUpdate::Configure(SettingUpdate {
            setting: StoreSetting::QuotaBytes,
            value: 7,
            source: SettingSource::Admin,
        }),
        KeyspaceUpdate::KeepTimes { object: "f".into() },
        KeyspaceUpdate::Planned {
            request: plan.keys,
            receipt: plan.receipt,
        },
    ];
    let others = (
        plan.key_conditions,
        plan.topic_conditions,
        CatalogUpdate::SetOffset(name, 5),
    );
    let others = Bytes::from(postcard::to_vec(&others).unwrap());
    assert_eq!(
        format!("{others:x}"),
        include_str!("stored/conditions.hex").trim()
    );
    check_bytes::<Keyspace>(updates, include_str!("stored/keyspace.hex"));
}

#[test]
fn staged_keys_keep_their_bytes() {
    let producer = ProducerName::first(7).next(0).next(0);
    let record = TopicRecord {
        headers: vec![(REVISION_HEADER.into(), "4".into())],
        ..TopicRecord::new("a", "b")
    };
    let sent = keyed((7, 2, 3), true, &[record]);
    let header = BatchHeader::parse(&sent).unwrap();
    let sequence =
        |stream| BatchSequence::of(&header, StreamId::of_name(stream), SendOrder::Oldest).unwrap();
    let batch = StagedBatch {
        producer,
        partition: ("f".into(), 1),
        sequence: sequence("one"),
        writes: KeyWrites::decode(&sent, "").unwrap().remove(0),
    };

    let id = || "p".to_owned();
    let updates = vec![
        TransactionUpdate::Begin {
            id: id(),
            producer,
            timeout_ms: 8,
            before: None,
        },
        TransactionUpdate::Refuse { id: id() },
        TransactionUpdate::Extend {
            id: id(),
            producer,
            partitions: vec![batch.partition.clone()],
            group: None,
            newest_topic: None,
            time_ms: 9,
        },
        TransactionUpdate::Stage { id: id(), batch },
        TransactionUpdate::Count(sequence("other")),
    ];
    check_bytes::<TransactionTable>(updates, include_str!("stored/transaction_table.hex"));
}
