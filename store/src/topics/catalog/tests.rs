//! Updates of the catalogue, one after the other.

use bytes::Bytes;

use super::CatalogOutcome::{Applied, Joined};
use super::*;

fn generation(number: i32, members: &[&str]) -> SavedGeneration {
    let member = |id: &&str| SavedMember {
        id: (*id).to_owned(),
        instance: None,
        client: String::new(),
        host: String::new(),
        session_ms: 0,
        rebalance_ms: 0,
        protocols: vec![],
        assignment: Bytes::new(),
    };
    SavedGeneration {
        number,
        members: members.iter().map(member).collect(),
        ..SavedGeneration::default()
    }
}

fn save(catalog: &mut Catalog, generation: SavedGeneration) -> CatalogResult {
    let group = "g".to_owned();
    catalog.apply(
        Position(1),
        CatalogUpdate::SaveGeneration { group, generation },
    )
}

fn commit(catalog: &mut Catalog, generation: Option<i32>, offset: i64) -> CatalogResult {
    let committed = CommittedOffset {
        offset,
        leader_epoch: -1,
        metadata: String::new(),
    };
    let _ = catalog.create(Position(0), "t".to_owned(), 1, BTreeMap::new());
    let update = CatalogUpdate::Commit {
        broker: 0,
        received: Position(1),
        group: "g".to_owned(),
        member: String::new(),
        generation,
        offsets: vec![(("t".to_owned(), 0), committed)],
        newest_topic: None,
    };
    catalog.apply(Position(1), update)
}

/// KAFKA-4: a coordinator that was replaced can change nothing.
#[test]
fn only_the_newest_generation_counts() {
    let mut catalog = Catalog::default();
    assert_eq!(commit(&mut catalog, None, 3), Ok(Applied));
    assert_eq!(save(&mut catalog, generation(2, &["a"])), Ok(Applied));
    assert_eq!(save(&mut catalog, generation(2, &["a"])), Ok(Applied));
    assert_eq!(
        save(&mut catalog, generation(2, &["b"])),
        Err(KafkaError::NotCoordinator)
    );
    assert_eq!(
        save(&mut catalog, generation(1, &[])),
        Err(KafkaError::NotCoordinator)
    );
    assert_eq!(
        commit(&mut catalog, Some(1), 4),
        Err(KafkaError::IllegalGeneration)
    );
    assert_eq!(
        commit(&mut catalog, None, 4),
        Err(KafkaError::UnknownMember)
    );
    assert_eq!(commit(&mut catalog, Some(2), -2), Ok(Applied));
    assert_eq!(catalog.groups["g"].offsets[&("t".to_owned(), 0)].offset, -2);
    let delete = |since| CatalogUpdate::DeleteGroup {
        group: "g".to_owned(),
        unchanged_since: since,
    };
    assert_eq!(
        catalog.apply(Position(2), delete(None)),
        Err(KafkaError::NonEmptyGroup)
    );
    save(&mut catalog, generation(3, &[])).unwrap();
    let unchanged = Some(Position(1));
    assert_eq!(
        catalog.apply(Position(3), delete(unchanged)),
        Err(KafkaError::NonEmptyGroup)
    );
    assert_eq!(
        catalog.apply(Position(4), delete(Some(Position(2)))),
        Ok(Applied)
    );
}

#[test]
fn a_front_end_keeps_its_number_and_ends_only_if_it_is_silent() {
    let mut catalog = Catalog::default();
    let join = |catalog: &mut Catalog, at, port| {
        let host = "h".to_owned();
        let join = CatalogUpdate::Join {
            address: BrokerAddress { host, port },
            incarnation: port.into(),
            is_start: at == 1,
        };
        catalog.apply(Position(at), join)
    };
    assert_eq!(join(&mut catalog, 1, 1), Ok(Joined { broker: 0 }));
    assert_eq!(join(&mut catalog, 2, 2), Ok(Joined { broker: 1 }));
    assert_eq!(join(&mut catalog, 3, 1), Ok(Joined { broker: 0 }));
    let leave = |broker, renewed| CatalogUpdate::Leave {
        broker,
        renewed: Position(renewed),
    };
    catalog.apply(Position(4), leave(0, 1)).unwrap();
    catalog.apply(Position(5), leave(1, 2)).unwrap();
    let running: Vec<i32> = catalog.brokers().map(|(id, ..)| id).collect();
    assert_eq!(running, [0]);
    let ended = |since| catalog.stopped_brokers(Position(since)).len();
    assert_eq!((ended(5), ended(6)), (1, 0));
    assert_eq!(join(&mut catalog, 6, 2), Ok(Joined { broker: 1 }));

    // Another process at the same address takes the place of the one before.
    let other = |is_start| CatalogUpdate::Join {
        address: BrokerAddress {
            host: "h".to_owned(),
            port: 2,
        },
        incarnation: 9,
        is_start,
    };
    assert!(catalog.apply(Position(7), other(false)).is_err());
    assert_eq!(
        catalog.apply(Position(8), other(true)),
        Ok(Joined { broker: 1 })
    );
    assert_eq!(join(&mut catalog, 9, 2), Err(KafkaError::NotCoordinator));
    catalog.apply(Position(10), leave(1, 8)).unwrap();
    assert_eq!(join(&mut catalog, 11, 2), Ok(Joined { broker: 1 }));
}

/// KAFKA-9: front ends that start together each append an adoption.
#[test]
fn only_an_adoption_by_another_cluster_removes_front_ends_and_members() {
    let mut catalog = Catalog::default();
    let [original, copy] = [1, 2].map(|byte| ClusterId([byte; 16]));
    catalog.adopt(Position(0), original);
    let address = BrokerAddress {
        host: "h".to_owned(),
        port: 1,
    };
    catalog.join(Position(1), address, 5, true, None).unwrap();
    save(&mut catalog, generation(2, &["a"])).unwrap();

    for (cluster, at, since, left) in [(original, 2, 0, 1), (copy, 3, 3, 0)] {
        catalog.adopt(Position(at), cluster);
        assert_eq!(catalog.adopted_by(cluster), Some(Position(since)));
        assert_eq!(catalog.brokers().count(), left);
        assert_eq!(catalog.used_groups().len(), left);
    }
    assert_eq!(catalog.generation_of("g"), Some(3));
}

/// O2.
#[test]
fn a_snapshot_holds_everything() {
    let mut catalog = Catalog::default();
    let address = BrokerAddress {
        host: "h".to_owned(),
        port: 1,
    };
    let join = CatalogUpdate::Join {
        address,
        incarnation: 5,
        is_start: true,
    };
    catalog.adopt(Position(0), ClusterId([1; 16]));
    catalog.apply(Position(1), join).unwrap();
    for name in ["t", "u"] {
        let create = CatalogUpdate::CreateTopic {
            name: name.to_owned(),
            partitions: 3,
            settings: BTreeMap::from([("retention.ms".to_owned(), "1".to_owned())]),
        };
        catalog.apply(Position(2), create).unwrap();
    }
    commit(&mut catalog, None, 3).unwrap();
    save(&mut catalog, generation(2, &["a"])).unwrap();
    let mut image = ImageWriter::default();
    catalog.snapshot(&mut image);
    let restored = Catalog::restore(&mut ImageReader::new(image.finish().0)).unwrap();
    assert_eq!(restored, catalog);
}

#[test]
fn names_of_topics_are_those_of_kafka() {
    for valid in ["a", "orders.v2", "A_b-9"] {
        assert_eq!(check_topic_name(valid), Ok(()));
    }
    for invalid in ["", ".", "..", "a/b", "ü", &"a".repeat(201)] {
        assert_eq!(check_topic_name(invalid), Err(KafkaError::InvalidTopic));
    }
}
