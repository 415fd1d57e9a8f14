//! `milonga kv txn`: conditions, and the steps if they hold or not, in one transaction.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use milonga_client::Position;
use milonga_objects::lock::LockState;
use milonga_objects::map::{MapUpdate, StoredEntry, VersionedValue};
use milonga_objects::{
    CommitResult, IdempotencyKey, Map, Object, ObjectPart, Objects, PlayError, TransactError,
    Transaction,
};
use milonga_wire::{ContentDigest, StreamId};
use serde::{Deserialize, Serialize};

use super::failures::{check_key, report_conflict, report_ended_lease, reused_key};
use super::options::{FenceOption, IdempotencyOptions};
use super::pair::KeyValue;
use super::send::SendTarget;
use crate::cli::context::CommandContext;
use crate::cli::encoding::{ByteEncoding, decode, encode};
use crate::cli::input::open;
use crate::cli::lock::LockFence;
use crate::cli::object::open_user_object;
use crate::failure::{Failure, FailureKind, Outcome};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TransactionFile {
    #[serde(default, rename = "if")]
    conditions: Vec<BranchCondition>,
    #[serde(default)]
    then: Vec<TransactionStep>,
    #[serde(default, rename = "else")]
    otherwise: Vec<TransactionStep>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct BranchCondition {
    map: Option<String>,
    key: String,
    key_encoding: Option<ByteEncoding>,
    value: Option<String>,
    encoding: Option<ByteEncoding>,
    version: Option<u64>,
    #[serde(default)]
    absent: bool,
    #[serde(default)]
    exists: bool,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
enum TransactionStep {
    Put(PutStep),
    Get(KeyArgument),
    Delete(KeyArgument),
    Send(SendStep),
}

/// A record for a topic of Kafka's clients.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct SendStep {
    topic: String,
    key: String,
    key_encoding: Option<ByteEncoding>,
    value: String,
    encoding: Option<ByteEncoding>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct PutStep {
    map: Option<String>,
    key: String,
    key_encoding: Option<ByteEncoding>,
    value: String,
    encoding: Option<ByteEncoding>,
    lease: Option<u64>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyArgument {
    map: Option<String>,
    key: String,
    key_encoding: Option<ByteEncoding>,
}

#[derive(Serialize)]
struct PrintedTransaction {
    /// True if all conditions held, so that `then` was done, not `else`. `None` if the first run
    /// was trimmed below feature level 3.
    succeeded: Option<bool>,
    /// Position of the transaction; `None` if it wrote nothing.
    position: Option<u64>,
    attempts: u32,
    /// Done by an earlier transaction with the same idempotency key, at this position.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    repeated: bool,
    /// Value read or written by each step, in order.
    results: Vec<KeyValue>,
}

struct DecodedCondition {
    map: Map,
    key: Bytes,
    expect: KeyExpectation,
}

#[derive(Serialize)]
enum KeyExpectation {
    Absent,
    Exists,
    Value(Bytes),
    Version(Position),
}

enum DecodedStep {
    /// Sets a key, and binds it to a lease if one is given; without a value, removes it.
    Write(Map, Bytes, Option<Bytes>, Option<Position>),
    Get(Map, Bytes),
    Send(Arc<SendTarget>, Bytes, Bytes),
}

/// A [`DecodedStep`] as a [`digest`] covers it. It may only grow at its end.
#[derive(Serialize)]
enum StepContent<'a> {
    Write(StreamId, &'a Bytes, Option<&'a Bytes>, Option<Position>),
    Get(StreamId, &'a Bytes),
    Send(&'a str, &'a Bytes, &'a Bytes),
}

/// Value read or written by a step.
enum StepResult {
    Found(Bytes, Option<VersionedValue>),
    Wrote(Bytes, Option<Bytes>),
}

/// The first remark records the branch of a transaction, for its repetitions. The second one is its
/// [`digest`].
const THEN: &str = "then";
const ELSE: &str = "else";

/// Runs `body` in a transaction that requires the fence to hold its lock.
pub(super) async fn transact_fenced<T>(
    context: &CommandContext,
    map: &Map,
    fence: &LockFence,
    once: Option<IdempotencyKey>,
    mut body: impl FnMut(&mut Transaction<'_>) -> Result<T, PlayError>,
) -> Outcome<CommitResult<T>> {
    let objects = map.objects();
    let lock = fence.open(objects).await?;
    let mut transaction = objects.transaction();
    if let Some(once) = once {
        transaction = transaction.once(once);
    }
    let body = |txn: &mut Transaction<'_>| {
        txn.fence(&lock, fence.fence);
        body(txn)
    };
    match transaction.run(body).await {
        Ok(done) => Ok(done),
        Err(error) => Err(transaction_failure(context, error, |_| None)),
    }
}

/// Converts an error to the failure to exit with, and prints a conflict. `bound_to` finds the key
/// that was to be bound to an expired lease.
fn transaction_failure(
    context: &CommandContext,
    error: TransactError<PlayError>,
    bound_to: impl Fn(Position) -> Option<Bytes>,
) -> Failure {
    match error {
        TransactError::Conflict(abort) if abort.object.kind == LockState::KIND => {
            let since = abort
                .position
                .map_or(String::new(), |at| format!(" since {at}"));
            let text = format!(
                "the fence no longer holds the lock{since}; nothing was changed; acquire it again"
            );
            report_conflict(context, "", abort.position);
            Failure::conflict(text)
        }
        TransactError::Conflict(abort) => {
            let key = match &abort.part {
                ObjectPart::Lease(lease) => {
                    let key = bound_to(*lease).map(|key| encode(&key).0);
                    return report_ended_lease(context, &key.unwrap_or_default(), *lease);
                }
                ObjectPart::Key(key) => encode(key).0,
                ObjectPart::Whole | ObjectPart::Keys(_) | ObjectPart::Condition(_) => String::new(),
            };
            report_conflict(context, &key, abort.position).about(*abort)
        }
        TransactError::Body(error) | TransactError::Play(error) => error.into(),
        TransactError::Update(error) => error.into(),
        error @ TransactError::Undecided { .. } => Failure::new(
            FailureKind::Unknown,
            format!(
                "{error}; read the keys, or repeat the transaction if it had an idempotency key"
            ),
        ),
    }
}

pub(super) async fn run(
    context: &CommandContext,
    objects: &Objects,
    map: &str,
    file: &Path,
    retry: &IdempotencyOptions,
    fenced: &FenceOption,
) -> Outcome {
    let asked = read_file(file)?;
    let mut maps = OpenMaps {
        file,
        objects,
        usual: map,
        open: BTreeMap::new(),
        topics: BTreeMap::new(),
    };

    let mut checks = vec![];
    for condition in &asked.conditions {
        checks.push(maps.check(condition).await?);
    }
    let mut then = vec![];
    let mut otherwise = vec![];
    for (steps, done) in [(&asked.then, &mut then), (&asked.otherwise, &mut otherwise)] {
        for step in steps {
            done.push(maps.step(step).await?);
        }
    }

    let lock = match &fenced.fence {
        Some(fence) => Some((fence.open(objects).await?, fence.fence)),
        None => None,
    };
    let mut transaction = objects.transaction();
    if let Some(once) = retry.once() {
        transaction = transaction.once(once);
    }

    // Both branches record the remark in the same map. Without a write, no fence would be checked.
    let mut anchor = None;
    if retry.once().is_some() || lock.is_some() {
        let mut steps = then.iter().chain(&otherwise);
        let first = steps.find_map(DecodedStep::map);
        anchor = Some(match first {
            Some(map) => map.clone(),
            None => maps.open(None).await?,
        });
    }

    let digest = digest(&checks, [&then, &otherwise]);
    let body = |txn: &mut Transaction<'_>| {
        if let Some((lock, fence)) = &lock {
            txn.fence(lock, *fence);
        }
        let mut holds = true;
        for check in &checks {
            let found = txn.get_entry(&check.map, &check.key)?;
            holds &= check.expect.holds(found.as_ref());
        }
        if let Some(anchor) = &anchor {
            txn.remark(anchor, if holds { THEN } else { ELSE });
            txn.remark(anchor, digest.clone());
        }
        let steps = if holds { &then } else { &otherwise };
        let results: Result<Vec<StepResult>, PlayError> =
            steps.iter().map(|step| step.apply(txn)).collect();
        Ok::<_, PlayError>((holds, results?))
    };

    let committed = match transaction.run(body).await {
        Ok(committed) => committed,
        Err(error) => {
            let all = || then.iter().chain(&otherwise);
            let bound_to = |lease| all().find_map(|step| step.bound_to(lease).cloned());
            return Err(transaction_failure(context, error, bound_to));
        }
    };

    let (succeeded, results) = committed.value;
    let mut done = PrintedTransaction {
        succeeded: Some(succeeded),
        position: committed.position.map(|position| position.0),
        attempts: committed.attempts,
        repeated: false,
        results: vec![],
    };
    let (Some(first), Some(anchor), Some(once)) = (committed.repeats, anchor, retry.once()) else {
        return print_transaction(context, done, results);
    };

    (done.position, done.repeated) = (Some(first.0), true);
    done.succeeded = match first_updates(&anchor, first).await? {
        Some(updates) => Some(first_branch(&updates, &digest).ok_or_else(|| reused_key(first))?),
        None => trimmed_branch(&anchor, first, &once, digest).await?,
    };
    let steps = match done.succeeded {
        Some(true) => then,
        Some(false) => otherwise,
        None => vec![],
    };
    let mut results = vec![];
    for (number, step) in steps.iter().enumerate() {
        results.extend(step.recall(first, &steps[..number]).await);
    }
    print_transaction(context, done, results)
}

/// The updates of `map` at `first`, where an idempotency key was first used; `None` if that is
/// trimmed.
pub(super) async fn first_updates(map: &Map, first: Position) -> Outcome<Option<Vec<MapUpdate>>> {
    Ok(map.updates_at(&map.log().read(first).await?).await?)
}

/// True if the transaction with `updates` took `then`; `None` if its digest is not `digest`.
/// Transactions that 0.4.0 stored have no digest, and count as the same.
fn first_branch(updates: &[MapUpdate], digest: &Bytes) -> Option<bool> {
    let mut remarks = updates.iter().filter_map(|update| match update {
        MapUpdate::Remark(remark) => Some(remark),
        _ => None,
    });
    let branch = remarks.next()?;
    let is_same = remarks.next().is_none_or(|stored| stored == digest);
    (is_same && (branch == THEN || branch == ELSE)).then_some(branch == THEN)
}

/// True if the trimmed transaction at `first` took `then`; `None` if `anchor` does not know. It
/// fails if that had another digest.
async fn trimmed_branch(
    anchor: &Map,
    first: Position,
    once: &IdempotencyKey,
    digest: Bytes,
) -> Outcome<Option<bool>> {
    let digest = MapUpdate::Remark(digest);
    for branch in [THEN, ELSE] {
        let remarks = [&MapUpdate::Remark(branch.into()), &digest];
        match anchor.began_with(first, &once.key, &remarks).await? {
            Some(true) => return Ok(Some(branch == THEN)),
            Some(false) => {}
            None => return Ok(None),
        }
    }
    Err(reused_key(first))
}

/// A digest of the conditions and steps, whatever their spelling in the file. It is stored.
fn digest(conditions: &[DecodedCondition], branches: [&[DecodedStep]; 2]) -> Bytes {
    let conditions: Vec<_> = conditions
        .iter()
        .map(|condition| (condition.map.stream(), &condition.key, &condition.expect))
        .collect();
    let branches = branches.map(|steps| steps.iter().map(DecodedStep::content).collect::<Vec<_>>());
    let encoded = postcard::to_vec(&(conditions, branches)).expect("it is plain data");
    Bytes::copy_from_slice(&ContentDigest::of_record(&encoded).0)
}

/// A readable file with invalid content.
fn invalid_file(file: &Path, why: impl std::fmt::Display) -> Failure {
    Failure::usage(format!("{}: {why}", file.display()))
}

fn read_file(file: &Path) -> Outcome<TransactionFile> {
    let mut text = String::new();
    let read = open(file)?.read_to_string(&mut text);
    read.map_err(|why| Failure::file(file, why))?;
    serde_json::from_str(&text).map_err(|why| {
        let expected =
            "expected an object with `if`, `then` and `else`; see `milonga kv txn --help`";
        invalid_file(file, format!("{why}; {expected}"))
    })
}

/// The maps and topics named in the file, each opened once.
struct OpenMaps<'a> {
    file: &'a Path,
    objects: &'a Objects,
    usual: &'a str,
    open: BTreeMap<String, Map>,
    topics: BTreeMap<String, Arc<SendTarget>>,
}

impl OpenMaps<'_> {
    async fn open(&mut self, name: Option<&String>) -> Outcome<Map> {
        let name = name.map_or(self.usual, String::as_str);
        if let Some(map) = self.open.get(name) {
            return Ok(map.clone());
        }
        let map: Map = open_user_object(self.objects, name).await?;
        self.open.insert(name.to_owned(), map.clone());
        Ok(map)
    }

    async fn topic(&mut self, name: &str) -> Outcome<Arc<SendTarget>> {
        if let Some(topic) = self.topics.get(name) {
            return Ok(topic.clone());
        }
        let topic = Arc::new(SendTarget::open(self.objects, name).await?);
        self.topics.insert(name.to_owned(), topic.clone());
        Ok(topic)
    }

    async fn check(&mut self, asked: &BranchCondition) -> Outcome<DecodedCondition> {
        let map = self.open(asked.map.as_ref()).await?;
        let key = decode_key(&asked.key, asked.key_encoding)?;
        let expect = match (&asked.value, asked.version, asked.absent, asked.exists) {
            (Some(value), None, false, false) => {
                KeyExpectation::Value(self.decode_value(value, asked.encoding)?)
            }
            (None, Some(version), false, false) => KeyExpectation::Version(Position(version)),
            (None, None, true, false) => KeyExpectation::Absent,
            (None, None, false, true) => KeyExpectation::Exists,
            _ => {
                let text = format!(
                    "the condition on `{}`: expected one of `value`, `version`, `absent` and `exists`",
                    asked.key
                );
                return Err(invalid_file(self.file, text));
            }
        };
        Ok(DecodedCondition { map, key, expect })
    }

    async fn step(&mut self, asked: &TransactionStep) -> Outcome<DecodedStep> {
        Ok(match asked {
            TransactionStep::Put(put) => DecodedStep::Write(
                self.open(put.map.as_ref()).await?,
                decode_key(&put.key, put.key_encoding)?,
                Some(self.decode_value(&put.value, put.encoding)?),
                put.lease.map(Position),
            ),
            TransactionStep::Get(get) => DecodedStep::Get(
                self.open(get.map.as_ref()).await?,
                decode_key(&get.key, get.key_encoding)?,
            ),
            TransactionStep::Delete(delete) => DecodedStep::Write(
                self.open(delete.map.as_ref()).await?,
                decode_key(&delete.key, delete.key_encoding)?,
                None,
                None,
            ),
            TransactionStep::Send(send) => {
                let topic = self.topic(&send.topic).await?;
                let key = decode_key(&send.key, send.key_encoding)?;
                let value = self.decode_value(&send.value, send.encoding)?;
                DecodedStep::Send(topic, key, value)
            }
        })
    }

    fn decode_value(&self, text: &str, encoding: Option<ByteEncoding>) -> Outcome<Bytes> {
        decode(text, encoding).map_err(|why| invalid_file(self.file, why))
    }
}

fn decode_key(text: &str, encoding: Option<ByteEncoding>) -> Outcome<Bytes> {
    let key = decode(text, encoding).map_err(Failure::failed)?;
    check_key(&key)?;
    Ok(key)
}

impl KeyExpectation {
    fn holds(&self, found: Option<&StoredEntry>) -> bool {
        match (self, found) {
            (Self::Absent, found) => found.is_none(),
            (Self::Exists, found) => found.is_some(),
            (Self::Value(value), found) => found.is_some_and(|found| found.value.is(value)),
            (Self::Version(version), found) => found.is_some_and(|found| found.version == *version),
        }
    }
}

impl DecodedStep {
    fn map(&self) -> Option<&Map> {
        match self {
            Self::Write(map, ..) | Self::Get(map, _) => Some(map),
            Self::Send(..) => None,
        }
    }

    fn content(&self) -> StepContent<'_> {
        match self {
            Self::Write(map, key, value, lease) => {
                StepContent::Write(map.stream(), key, value.as_ref(), *lease)
            }
            Self::Get(map, key) => StepContent::Get(map.stream(), key),
            Self::Send(topic, key, value) => StepContent::Send(topic.name(), key, value),
        }
    }

    /// The key that this step binds to `lease`.
    fn bound_to(&self, lease: Position) -> Option<&Bytes> {
        match self {
            Self::Write(_, key, _, Some(own)) if *own == lease => Some(key),
            Self::Write(..) | Self::Get(..) | Self::Send(..) => None,
        }
    }

    /// Value that this step read or wrote in the transaction at `position`, after the steps
    /// `before`; `None` if it is no longer known.
    async fn recall(&self, position: Position, before: &[Self]) -> Option<StepResult> {
        match self {
            Self::Write(_, key, value, _) => Some(StepResult::Wrote(key.clone(), value.clone())),
            Self::Send(_, key, value) => Some(StepResult::Wrote(key.clone(), Some(value.clone()))),
            Self::Get(map, key) => {
                let stream = map.stream();
                let own = before.iter().rev().find_map(|step| match step {
                    Self::Write(map, own, value, _) if own == key && map.stream() == stream => {
                        Some(value.clone())
                    }
                    Self::Write(..) | Self::Get(..) | Self::Send(..) => None,
                });
                match own {
                    Some(value) => Some(StepResult::Wrote(key.clone(), value)),
                    // The state at `position` also has the writes of later steps.
                    None => match map.get_at(key, Position(position.0.checked_sub(1)?)).await {
                        Ok(found) => Some(StepResult::Found(key.clone(), found)),
                        Err(_) => None,
                    },
                }
            }
        }
    }

    fn apply(&self, txn: &mut Transaction<'_>) -> Result<StepResult, PlayError> {
        Ok(match self {
            Self::Write(map, key, value, lease) => {
                match (value.clone(), lease) {
                    (Some(value), Some(lease)) => txn.put_leased(map, key.clone(), value, *lease),
                    (Some(value), None) => txn.put(map, key.clone(), value),
                    (None, _) => txn.delete(map, key.clone()),
                }
                StepResult::Wrote(key.clone(), value.clone())
            }
            Self::Get(map, key) => match txn.written(map, key) {
                Some(own) => StepResult::Wrote(key.clone(), own.cloned()),
                None => StepResult::Found(key.clone(), txn.get_versioned(map, key)?),
            },
            Self::Send(topic, key, value) => {
                topic.send(txn, key.clone(), value.clone())?;
                StepResult::Wrote(key.clone(), Some(value.clone()))
            }
        })
    }
}

fn print_transaction(
    context: &CommandContext,
    mut done: PrintedTransaction,
    results: Vec<StepResult>,
) -> Outcome {
    let mut steps = vec![];
    for result in results {
        let (pair, text) = match result {
            StepResult::Found(key, Some(found)) => {
                let pair = KeyValue::of(&key, &found);
                let text = pair.text();
                (pair, text)
            }
            StepResult::Found(key, None) => {
                let pair = KeyValue::new(&key, None);
                let text = format!("{}\t(not found)", pair.key);
                (pair, text)
            }
            StepResult::Wrote(key, value) => {
                let mut pair = KeyValue::new(&key, value.as_deref());
                pair.position = done.position;
                let text = pair.text();
                (pair, text)
            }
        };
        done.results.push(pair);
        steps.push(text);
    }

    context.output.one(&done, || {
        let branch = match done.succeeded {
            Some(true) => THEN,
            Some(false) => ELSE,
            None => "done",
        };
        let place = done
            .position
            .map_or(String::new(), |position| format!(" at {position}"));
        let before = if done.repeated { " (done before)" } else { "" };
        let mut lines = vec![format!("{branch}{place}{before}")];
        lines.extend(steps);
        lines.join("\n")
    })
}
