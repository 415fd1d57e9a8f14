//! Backups of format 2: compression, encryption, reads of one stream, and the change from format 1.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use milonga_client::control::transfer::SavedEntries;
use milonga_client::{Position, Span, StreamId};
use milonga_host::Random;

use super::chunk::ChunkBuilder;
use super::draft::BackupDraft;
use super::fault_tests::{letters, small};
use super::object::{ObjectEncoder, ObjectFormat, ObjectRef, check_frame, number_in};
use super::stored::StoredBackup;
use super::tests::{KEPT, SHORT, SavedCluster};
use super::*;
use crate::Observer;

const ALL: Span = Span {
    start: Position::FIRST,
    end: Position(u64::MAX),
};

/// For each of `bytes`, a key that repeats it.
pub(crate) fn keys(bytes: &[u8]) -> BackupKeys {
    let lines = bytes
        .iter()
        .map(|it| BASE64_STANDARD.encode([*it; 32]) + "\n");
    BackupKeys::parse(&lines.collect::<String>()).unwrap()
}

fn noise(random: &Random, bytes: usize) -> Bytes {
    let numbers = std::iter::repeat_with(|| random.next().to_le_bytes());
    numbers.flatten().take(bytes).collect()
}

impl SavedCluster {
    fn encrypted(&self, bytes: &[u8]) -> SharedStore {
        self.store.client().with_keys(Some(keys(bytes)))
    }

    async fn take_into(&self, store: &SharedStore) -> Result<BackupSummary, BackupError> {
        take(&self.log, store, small(false), &Observer::silent()).await
    }

    fn has_text(&self, text: &str) -> bool {
        let has = |it: &Bytes| it.windows(text.len()).any(|it| it == text.as_bytes());
        self.store.objects().values().any(has)
    }

    fn formats(&self, folder: &str) -> Vec<ObjectFormat> {
        let objects = self.store.objects();
        let own = objects.iter().filter(|(name, _)| name.starts_with(folder));
        own.map(|(_, it)| check_frame(it).unwrap().unwrap())
            .collect()
    }

    /// Takes a backup of one chunk, and rewrites that in format 1, as release 0.3.0 has stored it.
    async fn back_up_in_first_format(&self) {
        self.back_up(false).await;
        let (store, cluster) = (self.store.client(), self.log.caller().cluster);
        let draft = BackupDraft::open(&store, cluster, &self.log.host().random, 400).await;
        let mut draft = draft.unwrap();
        let mut chunk = *draft.index.chunks.first().unwrap();

        let (mut builder, mut payloads) = (ChunkBuilder::default(), vec![]);
        for entries in draft.read(chunk).await.unwrap().unwrap() {
            if let SavedEntries::Records(_, bytes) = &entries {
                payloads.extend_from_slice(bytes);
            }
            builder.push(entries);
        }
        let name = chunk.name();
        let head = postcard::to_vec(&(&name, &builder.parts)).unwrap();
        let mut object = [&b"MILONGAB\x01\0\0\0"[..], &head, &payloads].concat();
        object.extend(crc32fast::hash(&object).to_le_bytes());

        let nonce = u64::from_str_radix(name.rsplit_once('-').unwrap().1, 16).unwrap();
        chunk.object = ObjectRef::to(&object, number_in(&name).unwrap(), nonce);
        chunk.front_bytes = None;
        draft.index.chunks.insert(chunk);
        self.store.objects().insert(name, object.into());
        draft.commit().await.unwrap();
    }
}

async fn content(store: &SharedStore) -> Result<String, OpenBackupError> {
    let backup = StoredBackup::open(store, RestoreTarget::End, &|_, _| ()).await?;
    Ok(letters(&backup).await.unwrap())
}

/// A reader, with the end of the backup at its start.
struct OpenReader(RecordReader, Position);

impl SavedCluster {
    async fn reader_of(&self, store: &SharedStore) -> OpenReader {
        let head = version::read_head(store).await.unwrap().unwrap();
        let reader = RecordReader::new(store, head.identity, self.log.host());
        OpenReader(reader, head.end)
    }

    async fn reader(&self) -> OpenReader {
        self.reader_of(&self.store.client()).await
    }
}

/// The position and the bytes of each record of `stream` within `span`, or a lost chunk.
async fn read(
    OpenReader(reader, end): &OpenReader,
    stream: StreamId,
    span: Span,
) -> Result<Vec<(u64, Bytes)>, String> {
    let mut found = Ok(vec![]);
    let receive = |step| {
        match (step, &mut found) {
            (ReadStep::Records(slices, _), Ok(records)) => {
                for (slice, mut bytes) in slices {
                    let heads = slice.heads();
                    records
                        .extend(heads.map(|it| (it.position.0, bytes.split_to(it.len as usize))));
                }
            }
            (ReadStep::Lost(name, _), _) => found = Err(name),
            _ => {}
        }
        true
    };

    let spans = [Span::new(span.start, span.end.min(*end))];
    let read = reader.read(Some(stream), &spans, (1 << 20, *end), receive);
    read.await.unwrap();
    found
}

fn positions(records: &[(u64, Bytes)]) -> Vec<u64> {
    records.iter().map(|(position, _)| *position).collect()
}

#[tokio::test(start_paused = true)]
async fn similar_records_take_a_fraction_of_their_size() {
    let saved = SavedCluster::new("").await;
    let order = |number| {
        Bytes::from(format!(
            r#"{{"order":{number},"state":"shipped","note":"none"}}"#
        ))
    };
    let records: Vec<_> = (0..5_000).map(order).collect();
    saved.log.append_batch(&records, &[KEPT]).await.unwrap();

    let summary = saved.back_up(false).await;

    let bytes: usize = records.iter().map(Bytes::len).sum();
    assert!(
        summary.bytes < bytes as u64 / 5,
        "{} of {bytes}",
        summary.bytes
    );
}

/// A backup that release 0.3.0 has begun is continued in format 2.
#[tokio::test(start_paused = true)]
async fn chunks_of_both_formats_are_restored_and_read_by_stream() {
    let saved = SavedCluster::new("skksk").await;
    saved.back_up_in_first_format().await;

    saved.append("s").await;
    saved.take_into(&saved.store.client()).await.unwrap();

    assert_eq!(
        saved.formats(CHUNKS),
        [ObjectFormat::Plain, ObjectFormat::Packed]
    );
    assert_eq!(saved.content().await, "skksks");
    let reader = saved.reader().await;
    assert_eq!(
        positions(&read(&reader, KEPT, ALL).await.unwrap()),
        [1, 2, 4]
    );
}

/// Its CRC is the only check of format 1.
#[tokio::test(start_paused = true)]
async fn a_changed_bit_in_a_record_of_the_first_format_is_found() {
    let saved = SavedCluster::new("sk").await;
    saved.back_up_in_first_format().await;
    let (name, intact) = saved.store.objects().pop_first().unwrap();
    let mut changed = intact.to_vec();
    changed[intact.len() - 5] ^= 1;

    saved.store.objects().insert(name, changed.into());

    let refused = content(&saved.store.client()).await;
    assert!(matches!(refused, Err(OpenBackupError::Incomplete { .. })));
}

#[tokio::test(start_paused = true)]
async fn an_encrypted_backup_shows_no_record_and_no_name_of_a_stream() {
    for is_encrypted in [false, true] {
        let saved = SavedCluster::new("").await;
        let stream = StreamId::of_name("payroll");
        saved.log.name_streams(&["payroll".to_owned()]).await;
        saved.log.append_to("top-secret", &[stream]).await.unwrap();
        let store = saved
            .store
            .client()
            .with_keys(is_encrypted.then(|| keys(&[1])));

        saved.take_into(&store).await.unwrap();

        assert_eq!(saved.has_text("top-secret"), !is_encrypted);
        assert_eq!(saved.has_text("payroll"), !is_encrypted);
        assert_eq!(content(&store).await.unwrap(), "t");
    }
}

/// A missing key must not pass for damage, which a repair would overwrite.
#[tokio::test(start_paused = true)]
async fn a_backup_is_neither_read_nor_changed_with_other_keys_than_its_own() {
    let cases = [(Some(1), None), (Some(1), Some(2)), (None, Some(1))];
    for (own, other) in cases {
        let saved = SavedCluster::new("sk").await;
        let store = |key: Option<u8>| saved.store.client().with_keys(key.map(|it| keys(&[it])));
        saved.take_into(&store(own)).await.unwrap();
        saved.append("k").await;
        let before = saved.store.objects().clone();

        let (Err(BackupError::Store(taken)), Err(OpenBackupError::Store(opened))) = (
            saved.take_into(&store(other)).await,
            content(&store(other)).await,
        ) else {
            panic!("the key {other:?} serves for {own:?}");
        };

        for error in [taken, opened] {
            match own {
                Some(_) => assert!(matches!(error, StoreError::MissingKey(_)), "{error}"),
                None => assert!(matches!(error, StoreError::NotEncrypted), "{error}"),
            }
        }
        assert_eq!(*saved.store.objects(), before);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_first_key_encrypts_new_objects_and_the_former_one_reads_the_others() {
    let saved = SavedCluster::new("sksk").await;
    saved.take_into(&saved.encrypted(&[1])).await.unwrap();
    saved.append("kkkk").await;

    let summary = saved.take_into(&saved.encrypted(&[2, 1])).await.unwrap();

    assert_eq!(summary.keys.len(), 2);
    assert_eq!(
        content(&saved.encrypted(&[1, 2])).await.unwrap(),
        "skskkkkk"
    );
    // The newest chunk and the index have the second key alone.
    for alone in [1, 2] {
        let store = saved.encrypted(&[alone]);
        let listed = verify(&store, VerifyDepth::Sizes, &|_, _| ()).await;
        let taken = saved.take_into(&store).await;
        assert!(matches!(
            listed,
            Err(OpenBackupError::Store(StoreError::MissingKey(_)))
        ));
        assert!(matches!(
            taken,
            Err(BackupError::Store(StoreError::MissingKey(_)))
        ));
    }
}

/// A forged object is small, and would be large in memory.
#[test]
fn only_a_layer_may_have_a_large_head() {
    let head = Bytes::from(vec![0; 5 << 20]);
    for (folder, is_allowed) in [(INDEX, true), (MANIFESTS, false), (CHUNKS, false)] {
        let name = format!("{folder}/1");
        let encoder = ObjectEncoder {
            keys: None,
            salt: Default::default(),
        };

        let decoded = object::decode::<Bytes>(&name, &encoder.encode(&name, &head), None);

        assert_eq!(decoded.unwrap().is_some(), is_allowed, "{folder}");
    }
}

#[test]
fn a_key_has_32_bytes_in_base64() {
    let key = BASE64_STANDARD.encode([7; 32]);

    assert!(BackupKeys::parse(&format!("\n {key}\r\n\n{key}")).is_ok());
    for text in [
        "",
        "\n",
        "hunter2",
        &key[4..],
        &format!("{key}\nAAAA"),
        &"ab".repeat(32),
    ] {
        assert_eq!(BackupKeys::parse(text).unwrap_err(), InvalidKeys, "{text}");
    }
}

/// A read of a part has no CRC of the whole object, so BLAKE3 alone protects it.
#[tokio::test(start_paused = true)]
async fn each_changed_byte_that_the_reader_of_a_stream_fetches_is_a_named_loss() {
    for keys in [None, Some(keys(&[1]))] {
        let saved = SavedCluster::new("ksk").await;
        let store = saved.store.client().with_keys(keys);
        saved.take_into(&store).await.unwrap();
        let (name, intact) = saved.store.objects().clone().pop_first().unwrap();

        for at in 0..intact.len() - size_of::<u32>() {
            let mut changed = intact.to_vec();
            changed[at] ^= 1;
            for damaged in [changed.into(), intact.slice(..at)] {
                saved.store.objects().insert(name.clone(), damaged);

                let found = read(&saved.reader_of(&store).await, KEPT, ALL).await;

                assert_eq!(found.as_ref(), Err(&name), "byte {at}");
            }
        }
    }
}

/// Streams of all sizes, with records that are in several of them, or in none.
#[tokio::test(start_paused = true)]
async fn the_reader_of_a_stream_gets_the_same_records_as_from_the_log() {
    let (saved, random) = (SavedCluster::new("").await, Random::seeded(1));
    let streams: Vec<_> = (1..=12).map(|it| StreamId([it; 16])).collect();
    let mut expected = vec![];
    for _ in 0..600 {
        let pick = || streams[random.below(1 + random.below(12)) as usize];
        let mut own: Vec<_> = (0..random.below(4)).map(|_| pick()).collect();
        own.sort_unstable();
        own.dedup();
        let by = random.below(own.len() as u64) as usize;
        own.rotate_left(by);
        let record = noise(&random, 1 << random.below(16));
        let position = saved.log.append_to(record.clone(), &own).await.unwrap();
        expected.push((own, (position.0, record)));
    }
    let options = BackupOptions {
        chunk_bytes: 1 << 20,
        ..BackupOptions::default()
    };
    assert!(saved.take(options).await.unwrap().chunks > 1);
    let reader = saved.reader().await;

    for stream in streams.into_iter().chain([StreamId::NONE]) {
        for span in [ALL, Span::new(Position(150), Position(420))] {
            let is_wanted = |(own, (position, _)): &&(Vec<_>, (u64, _))| {
                (own.contains(&stream) || own.is_empty() && stream == StreamId::NONE)
                    && span.contains(Position(*position))
            };
            let wanted = expected.iter().filter(is_wanted).map(|(_, it)| it.clone());

            let found = read(&reader, stream, span).await.unwrap();

            assert!(wanted.eq(found), "{stream} in {span}");
        }
    }
}

/// Twenty large streams share the chunks with them, and no record can be compressed.
#[tokio::test(start_paused = true)]
async fn a_stream_with_a_hundredth_of_the_bytes_is_read_for_little_more_than_its_size() {
    let (saved, random) = (SavedCluster::new("").await, Random::seeded(1));
    let (rare, rarer) = (StreamId([10; 16]), StreamId([20; 16]));
    for number in 0..2_000_u32 {
        let stream = match (number % 100, number % 500) {
            (0, _) => rare,
            (_, 1) => rarer,
            _ => StreamId([(number % 20 * 2 + 1) as u8; 16]),
        };
        let record = noise(&random, 4_200);
        saved.log.append_to(record, &[stream]).await.unwrap();
    }
    saved.back_up(false).await;

    for (stream, count, percent_max) in [(rare, 20, 125), (rarer, 4, 200)] {
        let before = saved.store.fetched_bytes();
        let reader = saved.reader().await;
        let records = read(&reader, stream, ALL).await.unwrap();

        let fetched = saved.store.fetched_bytes() - before;
        assert_eq!(records.len() as u64, count);
        assert!(fetched < count * 4_200 * percent_max / 100, "{fetched}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_thousand_small_streams_share_their_blocks() {
    let saved = SavedCluster::new("").await;
    for number in 0..1_000 {
        let stream = StreamId::of_name(&format!("stream-{number}"));
        saved.log.append_to("record", &[stream]).await.unwrap();
    }

    saved.back_up(false).await;

    let index = stored::ChunkReader::open(&saved.store.client())
        .await
        .unwrap()
        .unwrap()
        .index;
    assert_eq!(index.chunks.len(), 1);
    assert!(index.chunks.first().unwrap().front_bytes.unwrap() < 1_000);
}

/// TIER-5.
#[tokio::test(start_paused = true)]
async fn the_reader_of_a_stream_follows_a_writer_that_replaces_its_chunks() {
    let saved = SavedCluster::new("skskskskk").await;
    saved.take(small(false)).await.unwrap();
    let reader = saved.reader().await;
    read(&reader, KEPT, Span::one(Position(0))).await.unwrap();
    saved.trim(5).await;

    saved.take(small(true)).await.unwrap();

    assert_eq!(
        positions(&read(&reader, KEPT, ALL).await.unwrap()),
        [1, 3, 5, 7, 8]
    );
    assert_eq!(positions(&read(&reader, SHORT, ALL).await.unwrap()), [6]);
}

/// TIER-5.
#[tokio::test(start_paused = true)]
async fn the_reader_of_a_stream_finds_records_that_came_after_its_index() {
    let saved = SavedCluster::new("sk").await;
    saved.back_up(false).await;
    let mut reader = saved.reader().await;
    read(&reader, KEPT, ALL).await.unwrap();
    saved.append("sk").await;
    saved.back_up(false).await;

    reader.1 = Position(4);
    assert_eq!(positions(&read(&reader, KEPT, ALL).await.unwrap()), [1, 3]);

    let beyond = [Span::one(Position(4))];
    let refused = reader.0.read(None, &beyond, (1, reader.1), |_| true).await;
    assert!(matches!(refused, Err(ReadError::Short(Position(4)))));
}

/// TIER-2.
#[tokio::test(start_paused = true)]
async fn no_chunk_is_given_up_for_one_that_the_store_does_not_return() {
    let saved = SavedCluster::new("skskskskk").await;
    saved.take(small(false)).await.unwrap();
    saved.trim(5).await;
    let (store, old) = (saved.store.clone(), saved.store.objects().clone());
    let losing = saved.store.faulty_client(move || {
        let is_kept = |name: &String| !name.starts_with(CHUNKS) || old.contains_key(name);
        store.objects().retain(|name, _| is_kept(name));
        Box::pin(async { None })
    });

    let taken = take(&saved.log, &losing, small(true), &Observer::silent()).await;

    assert!(
        taken
            .unwrap_err()
            .to_string()
            .contains("does not return it")
    );
    let kept = read(&saved.reader().await, KEPT, ALL).await.unwrap();
    assert_eq!(positions(&kept), [1, 3, 5, 7, 8]);
}
