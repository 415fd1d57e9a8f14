//! A keyspace with almost no memory beside one that has only memory.

use milonga_host::{CacheDisk, Clock, MemoryDisk, Random};
use milonga_objects::SnapshotProgress;

use super::tests::{all, apply, compact_and_drop, delete, image_of, put, txn};
use super::*;
use crate::keys::messages::{DeleteRangeRequest, Operation, RangeRequest, RangeResponse};

/// A layer is full with about eight small versions.
const LITTLE_MEMORY: u64 = 128 << 10;

fn cache_of(memory_bytes: u64, disk: &MemoryDisk) -> ObjectCache {
    let disk = CacheDisk::new(disk.attach(), memory_bytes, Random::seeded(1));
    ObjectCache::new(&disk, &Clock::simulated(0, 0))
}

fn with_cache(memory_bytes: u64) -> Keyspace {
    let mut keyspace = Keyspace::default();
    keyspace.use_cache(cache_of(memory_bytes, &MemoryDisk::new(1 << 30)));
    keyspace
}

fn random_update(random: &Random, revision: i64) -> KeyspaceUpdate {
    let key = || format!("k{:02}", random.below(24));
    let recent = revision - random.below(12).cast_signed();
    let lease = random.below(3).cast_signed();
    match random.below(20) {
        0 => KeyspaceUpdate::Compact { revision: recent },
        1 => KeyspaceUpdate::DropHistory { revision: recent },
        2 => KeyspaceUpdate::Grant {
            lease: lease + 1,
            ttl: 5,
        },
        3 => KeyspaceUpdate::Revoke { lease },
        4 => txn(vec![Operation::DeleteRange(DeleteRangeRequest {
            key: key().into(),
            range_end: key().into(),
            prev_kv: true,
        })]),
        5..9 => txn(vec![delete(&key())]),
        9..12 => txn(vec![put(&key(), "", lease), put("hot", &key(), 0)]),
        _ => txn(vec![put(&key(), &"v".repeat(random.below(90) as usize), 0)]),
    }
}

/// All that can be read of a keyspace.
fn observe(keyspace: &Keyspace) -> String {
    let revisions = keyspace.readable_from().max(1)..=keyspace.revision;
    let states: Vec<_> = revisions.map(|at| all(keyspace, at).unwrap()).collect();
    let events = keyspace.events(0, usize::MAX);
    let puts = events
        .iter()
        .flat_map(|event| [&event.prev_kv, &event.kv])
        .flatten();
    let next: Vec<_> = puts.map(|kv| keyspace.next_value(kv)).collect();
    let sizes = [keyspace.bytes(), keyspace.bytes_in_use()];
    let counted = keyspace.count_bytes(&Bytes::new(), usize::MAX, |_| true).0;
    assert_eq!(counted, sizes[1]);

    let rest = (keyspace.watchable_from(), &keyspace.leases);
    format!(
        "{:?}",
        (states, &events, next, sizes, rest, image_of(keyspace))
    )
}

/// ETCD-20. The copy with a cache also starts again: from a snapshot, and from a checkpoint with
/// later flushes in its file.
#[tokio::test(start_paused = true)]
async fn a_keyspace_on_the_disk_reads_like_one_in_memory() {
    for seed in 0..6 {
        let random = Random::seeded(seed);
        let (mut plain, mut cached) = (Keyspace::default(), with_cache(LITTLE_MEMORY));
        let (mut updates, mut checkpoint) = (vec![], None);

        for at in 0..150 {
            let update = random_update(&random, plain.revision);
            let expected = format!("{:?}", apply(&mut plain, at, update.clone()));
            assert_eq!(
                format!("{:?}", apply(&mut cached, at, update.clone())),
                expected
            );
            updates.push((at, update));

            let (cache, mut items) = (cached.cache().unwrap().clone(), ImageWriter::default());
            match (random.below(24), checkpoint.clone()) {
                (0 | 1, _) if let Some(hold) = cached.checkpoint(&mut items) => {
                    cache.hold_checkpoint(hold);
                    checkpoint = Some(Bytes::from(items.finish().0.concat()));
                    updates.clear();
                }
                (2 | 3, Some(items)) => {
                    drop(cached);
                    cached =
                        Keyspace::restore(&mut ImageReader::of_checkpoint(items, cache)).unwrap();
                    for (at, update) in &updates {
                        apply(&mut cached, *at, update.clone());
                    }
                }
                (4, _) => {
                    let parts = [image_of(&cached)].into_iter();
                    let mut image = ImageReader::streaming(parts, Some(cache.renewed()));
                    (cached, checkpoint) = (Keyspace::restore(&mut image).unwrap(), None);
                }
                _ => {}
            }
            assert_eq!(
                observe(&cached),
                observe(&plain),
                "seed {seed}, update {at}"
            );
        }
        assert!(cached.versions.disk().is_some());
    }
}

/// Otherwise the file would grow for as long as the keyspace is written.
#[tokio::test(start_paused = true)]
async fn dropped_history_gives_its_space_to_later_versions() {
    let disk = MemoryDisk::new(1 << 30);
    let cache = CacheDisk::new(disk.attach(), 4 << 20, Random::seeded(1));
    let mut keyspace = Keyspace::default();
    keyspace.use_cache(ObjectCache::new(&cache, &Clock::simulated(0, 0)));
    let value = "v".repeat(4_000);
    let written = Arc::new(Mutex::new(0));
    let end = Arc::clone(&written);
    disk.set_faults(Some(Box::new(move |operation| {
        if let milonga_host::memory_disk::DiskOperation::Write { offset, .. } = operation {
            let mut end = end.lock();
            *end = (*offset).max(*end);
        }
        milonga_host::memory_disk::OperationOutcome::Done
    })));

    for round in 0..2_000 {
        let (key, before) = (format!("{round:4000}"), format!("{:4000}", round - 1));
        let changes = vec![put(&key, "", 0), put("same", &value, 0), delete(&before)];
        let revision = apply(&mut keyspace, 0, txn(changes)).revision;
        compact_and_drop(&mut keyspace, revision);
    }

    assert!(*written.lock() < 4 << 20, "{written:?} bytes for 24 MB");
    assert!(cache.changes().used() < 256 << 10);
}

/// Has `count` keys with values of 4,000 bytes, nearly all on the disk.
fn filled(memory_bytes: u64, count: usize) -> Keyspace {
    let mut keyspace = with_cache(memory_bytes);
    let value = "v".repeat(4_000);
    for key in 0..count {
        apply(
            &mut keyspace,
            0,
            txn(vec![put(&format!("{key:04}"), &value, 0)]),
        );
    }
    keyspace
}

fn keys_from(first: &str, limit: i64) -> RangeRequest {
    RangeRequest {
        key: Bytes::copy_from_slice(first.as_bytes()),
        range_end: vec![0].into(),
        limit,
        ..RangeRequest::default()
    }
}

/// Returns the answer, and the number of its steps.
fn read(keyspace: &Keyspace, request: &RangeRequest) -> Result<(RangeResponse, usize), EtcdError> {
    let mut read = RangeRead::begin(keyspace, request)?;
    let mut steps = 1;
    loop {
        match read.advance(keyspace)? {
            Some(answer) => return Ok((answer, steps)),
            None => steps += 1,
        }
    }
}

/// ETCD-20.
#[tokio::test(start_paused = true)]
async fn reads_in_steps_keep_their_versions_through_compactions() {
    let mut keyspace = filled(32 << 20, 1_200);
    let request = keys_from("0", 0);
    let expected = (keyspace.range(&request).unwrap(), image_of(&keyspace));
    let mut image = ImageWriter::default();
    let mut step = keyspace.begin_image(&mut image, 100);
    let mut read = RangeRead::begin(&keyspace, &request).unwrap();
    assert_eq!(read.advance(&keyspace), Ok(None));

    for key in (0..1_200).rev() {
        let changes = vec![put(&format!("{key:04}"), &"w".repeat(1_000), 0)];
        let revision = apply(&mut keyspace, 0, txn(changes)).revision;
        compact_and_drop(&mut keyspace, revision);
    }

    let answer = std::iter::repeat_with(|| read.advance(&keyspace).unwrap())
        .flatten()
        .next();
    while step(&keyspace, &mut image) == SnapshotProgress::Partial {}
    assert!((answer.unwrap(), image.finish().0.concat().into()) == expected);
}

/// ETCD-21. The process has 4 MiB for such answers.
#[tokio::test(start_paused = true)]
async fn large_answers_are_refused_before_the_memory_ends() {
    let keyspace = filled(16 << 20, 1_200);
    let too_large = EtcdError::AnswerTooLarge { bytes_max: 4 << 20 };
    let mut request = crate::keys::messages::TxnRequest::default();
    request
        .success
        .push(Operation::Range(keys_from("0", 0)).into());

    assert_eq!(
        read(&keyspace, &keys_from("0", 0)).err(),
        Some(too_large.clone())
    );
    assert_eq!(keyspace.check_answer_size(&request), Err(too_large));

    let unsent = read(&keyspace, &keys_from("0", 700)).unwrap();
    let next = || read(&keyspace, &keys_from("0", 700)).err();
    assert_eq!(next(), Some(EtcdError::TooManyRequests));
    assert!(read(&keyspace, &keys_from("0", 100)).is_ok());
    drop(unsent);
    assert_eq!(next(), None);
}

#[tokio::test(start_paused = true)]
async fn keys_that_a_full_disk_cannot_take_fill_only_their_share_of_the_memory() {
    let disk = MemoryDisk::new(0);
    let mut keyspace = Keyspace::default();
    keyspace.use_cache(cache_of(1 << 20, &disk));
    let add = |keyspace: &mut Keyspace| {
        apply(keyspace, 0, txn(vec![put("a", &"v".repeat(4_000), 0)]));
        keyspace.is_full(None)
    };

    assert!((0..70).any(|_| add(&mut keyspace)) && keyspace.bytes() > 200 << 10);
    disk.set_capacity(1 << 30);
    assert!((0..30).any(|_| !add(&mut keyspace)));
}

#[tokio::test(start_paused = true)]
async fn the_quota_follows_the_disk_unless_one_is_chosen() {
    let disk = MemoryDisk::new(0);
    let mut keyspace = Keyspace::default();
    keyspace.use_cache(cache_of(1 << 20, &disk));

    let quotas = [1, 160, 4_000].map(|gibibytes| {
        disk.set_capacity(gibibytes << 30);
        keyspace.quota(None) >> 30
    });

    assert_eq!((quotas, keyspace.quota(Some(7))), ([2, 20, 64], 7));
}

/// Each answer has the count of its whole range.
#[test]
fn a_list_counts_its_keys_once_at_most() {
    let mut keyspace = Keyspace::default();
    (0..20_000).for_each(|key| keyspace.put_key(&format!("{key:05}").into(), Bytes::new(), None));
    keyspace.finish_revision();
    let (first, every_third) = (keyspace.revision, (0..20_000).step_by(3));
    let deleted = every_third
        .chain(9_001..11_000)
        .map(|key| delete(&format!("{key:05}")));
    apply(&mut keyspace, 0, txn(deleted.collect()));
    let page = |start, revision| {
        let request = RangeRequest {
            revision,
            ..keys_from(start, 100)
        };
        let (answer, steps) = read(&keyspace, &request).unwrap();
        (answer.count, steps)
    };

    assert_eq!(page("0", first), (20_000, 3));
    assert_eq!(page("00099\0", first), (19_900, 1));
    for start in ["0", "00512", "09500", "19990"] {
        let left = keyspace.range(&keys_from(start, 0)).unwrap().kvs.len();
        assert_eq!(page(start, 0), (left.try_into().unwrap(), 1), "{start}");
    }
}
