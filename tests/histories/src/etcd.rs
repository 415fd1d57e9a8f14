//! Histories of clients of etcd's API at front ends that die.
//!
//! Every change has a revision, and every answer names the revision of what it shows. With one key
//! for each change, the events of a watch from the first revision are the whole truth, and
//! `check.rs` compares everything with it. Written values are unique.

mod check;
pub mod drill;
mod front_ends;
mod run;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{BoxStream, StreamExt};
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Clock, Moment, Random};
use serde_json::{Value, json};

pub use self::check::check;
pub use self::run::{EtcdReport, run};

/// Keys and values are text that is also base64, as JSON wants it. This is the first of all keys,
/// and as the end of a range it means that there is none.
const FIRST: &str = "AA==";
/// Key of the last change, and the first character of keys with a lease.
const LAST: &str = "last";
const LEASED: char = 'L';
/// Keys without a lease.
const KEYS: u64 = 6;
/// Average number of requests after which a client chooses its front end again.
const STAYS_FOR: u64 = 20;
/// Lifetime of leases.
const TTL: Duration = Duration::from_secs(3);
/// Maximum time until all leases have ended: longer than every fault with its consequences.
const LEASES_END_WITHIN: Duration = Duration::from_secs(120);
/// Maximum time for an answer, and for the next event of a watch.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// One response in so many is the last that a watcher takes from a front end.
const WATCHER_MOVES: u64 = 40;

/// The body of an answer. It ends early if the front end dies.
pub type Body = BoxStream<'static, Bytes>;

/// Front ends that serve the same keys.
pub trait FrontEnds: Send + Sync {
    /// Their number.
    fn count(&self) -> u64;

    /// Sends a request to one of them. Returns no answer if none began.
    fn send(
        &self,
        front_end: u64,
        path: &'static str,
        request: &Value,
    ) -> BoxFuture<'static, Option<Body>>;
}

/// Number of answers so far, and whether to stop.
#[derive(Debug, Default)]
pub struct Progress {
    answered: AtomicU64,
    /// Number of acknowledged changes, by front end.
    changed: Mutex<BTreeMap<u64, u64>>,
    is_over: AtomicBool,
}

impl Progress {
    /// Number of answers.
    pub fn answered(&self) -> u64 {
        self.answered.load(Ordering::Relaxed)
    }

    /// Number of changes that a front end has acknowledged.
    pub fn changed_at(&self, front_end: u64) -> u64 {
        self.changed.lock().get(&front_end).copied().unwrap_or(0)
    }

    /// Lets all clients finish.
    pub fn stop(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }

    fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }
}

/// A request for one key.
#[derive(Clone, Debug)]
pub enum Request {
    /// Reads a key.
    Get,
    /// Writes this value.
    Put(String),
    /// Writes the value if the key was last changed at this revision, else reads the key.
    PutIf(i64, String),
    /// Deletes a key.
    Delete,
}

/// A key as of some revision.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Entry {
    value: String,
    created: i64,
    modified: i64,
    version: i64,
}

/// The answer to a request.
#[derive(Clone, Debug)]
pub enum Answer {
    /// The revision, whether the key was changed, and what was found if it was read.
    Done(i64, bool, Option<Entry>),
    /// Nothing was changed.
    Refused,
    /// The request may take effect at any later time.
    Unknown,
}

/// A request with its answer and their times.
#[derive(Clone, Debug)]
pub struct Operation {
    key: String,
    request: Request,
    sent: Moment,
    answered: Moment,
    answer: Answer,
}

/// A lease that was granted or renewed.
#[derive(Clone, Debug)]
pub struct Renewal {
    /// The key with this lease.
    key: String,
    sent: Moment,
}

/// An event of a watch.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Change {
    revision: i64,
    key: String,
    value: Option<String>,
}

/// Everything that clients saw.
#[derive(Clone, Debug, Default)]
pub struct History {
    operations: Vec<Operation>,
    renewals: Vec<Renewal>,
    /// The events of each watcher from the first revision on.
    watched: Vec<Vec<Change>>,
}

/// Runs clients, a third of them with leases, and a watcher for each front end, until `progress`
/// tells them to stop. Clients pause between two requests, for `pause` on average.
pub async fn record(
    front_ends: Arc<dyn FrontEnds>,
    clock: &Clock,
    random: &Random,
    (clients, pause): (u64, Duration),
    progress: &Progress,
) -> History {
    let client = || Client {
        at: random.below(front_ends.count()),
        front_ends: front_ends.clone(),
        clock: clock.clone(),
        random: Random::seeded(random.next()),
        pause,
        progress,
        history: History::default(),
    };
    let watchers = join_all((0..front_ends.count()).map(|_| client().watch()));
    let work = async {
        let clients = (0..clients).map(|number| client().work(number % 3 == 0));
        let histories = join_all(clients).await;
        client().finish().await;
        histories
    };
    let (mut watched, histories) = tokio::join!(watchers, work);
    watched.insert(0, client().watch().await);
    let mut all = History {
        watched,
        ..History::default()
    };
    for history in histories {
        all.operations.extend(history.operations);
        all.renewals.extend(history.renewals);
    }
    all
}

struct Client<'a> {
    /// The front end that it talks to, until one does not answer.
    at: u64,
    front_ends: Arc<dyn FrontEnds>,
    clock: Clock,
    random: Random,
    pause: Duration,
    progress: &'a Progress,
    history: History,
}

impl Client<'_> {
    async fn work(mut self, with_leases: bool) -> History {
        let mut known = 0;
        while !self.progress.is_over() {
            self.clock.sleep(self.random.jittered(self.pause)).await;
            // Otherwise a front end that has failed once would not get its clients back.
            if self.random.below(STAYS_FOR) == 0 {
                self.at = self.random.below(self.front_ends.count());
            }
            if with_leases {
                self.hold_lease().await;
                continue;
            }
            let key = format!("key{}", self.random.below(KEYS));
            let value = self.unique();
            let request = match self.random.below(10) {
                0..=3 => Request::Get,
                4..=5 => Request::Put(value),
                6..=8 => Request::PutIf(known, value),
                _ => Request::Delete,
            };
            if let Answer::Done(revision, is_changed, found) = self.operate(key, request, 0).await {
                // Guesses right now and then, since there are few keys.
                let found = found.map_or(0, |found| found.modified);
                known = if is_changed { revision } else { found };
            }
        }
        self.history
    }

    /// Sixteen characters that are base64.
    fn unique(&self) -> String {
        format!("{:016x}", self.random.next())
    }

    /// Sends a request, and the next one to another front end if there is no answer.
    async fn ask(&mut self, path: &'static str, request: &Value) -> Option<Value> {
        let sent = self.front_ends.send(self.at, path, request);
        let answer = async {
            let chunks: Vec<Bytes> = sent.await?.collect().await;
            serde_json::from_slice(&chunks.concat()).ok()
        };
        let answer: Option<Value> = self
            .clock
            .within(ANSWER_WITHIN, answer)
            .await
            .ok()
            .flatten();
        if answer.is_some() {
            self.progress.answered.fetch_add(1, Ordering::Relaxed);
        } else {
            self.move_on().await;
        }
        answer
    }

    async fn move_on(&mut self) {
        self.at = self.random.below(self.front_ends.count());
        let pause = self.random.jittered(Duration::from_millis(50));
        self.clock.sleep(pause).await;
    }

    async fn operate(&mut self, key: String, request: Request, lease: i64) -> Answer {
        let sent = self.clock.now();
        let (path, asked) = match &request {
            Request::Get => ("kv/range", json!({"key": key})),
            Request::Put(value) => (
                "kv/put",
                json!({"key": key, "value": value, "lease": lease}),
            ),
            Request::PutIf(modified, value) => {
                let condition = json!({"key": key, "target": "MOD", "mod_revision": modified});
                let put = json!({"request_put": {"key": key, "value": value}});
                let get = json!({"request_range": {"key": key}});
                let all = json!({"compare": [condition], "success": [put], "failure": [get]});
                ("kv/txn", all)
            }
            Request::Delete => ("kv/deleterange", json!({"key": key})),
        };
        let answer = match self.ask(path, &asked).await {
            Some(answer) => answer_of(&request, &answer),
            None => Answer::Unknown,
        };
        if matches!(answer, Answer::Done(_, true, _)) {
            *self.progress.changed.lock().entry(self.at).or_default() += 1;
        }
        self.history.operations.push(Operation {
            key,
            request,
            sent,
            answered: self.clock.now(),
            answer: answer.clone(),
        });
        answer
    }

    /// Puts a key with a lease, renews that a few times, and abandons it.
    async fn hold_lease(&mut self) {
        let key = format!("{LEASED}{}", &self.unique()[1..]);
        let sent = self.clock.now();
        let wanted = json!({"TTL": TTL.as_secs()});
        let lease = self
            .ask("lease/grant", &wanted)
            .await
            .map_or(0, |granted| integer(&granted["ID"]));
        let put = Request::Put(self.unique());
        if lease == 0
            || !matches!(
                self.operate(key.clone(), put, lease).await,
                Answer::Done(..)
            )
        {
            return;
        }
        let first = Renewal { key, sent };
        self.history.renewals.push(first.clone());
        for _ in 0..self.random.below(4) {
            self.clock.sleep(self.random.jittered(TTL)).await;
            let sent = self.clock.now();
            let renewed = self.ask("lease/keepalive", &json!({"ID": lease})).await;
            // A lease that has ended has no time left.
            if renewed.is_some_and(|renewed| integer(&renewed["result"]["TTL"]) > 0) {
                let renewal = Renewal {
                    sent,
                    ..first.clone()
                };
                self.history.renewals.push(renewal);
            }
        }
    }

    /// Waits for the end of all leases, and makes the last change.
    async fn finish(mut self) {
        let until = self.clock.now().plus(LEASES_END_WITHIN);
        let leased = json!({"key": format!("{LEASED}AAA"), "range_end": format!("{LEASED}///")});
        while self.clock.now() < until {
            let found = self.ask("kv/range", &leased).await;
            if found.is_some_and(|found| found["header"].is_object() && found["kvs"].is_null()) {
                break;
            }
            self.clock.sleep(self.random.jittered(TTL)).await;
        }
        let last = Request::Put(LAST.to_owned());
        while !matches!(
            self.operate(LAST.to_owned(), last.clone(), 0).await,
            Answer::Done(..)
        ) {}
    }

    /// Collects all events up to the last change. Resumes at another front end now and then.
    async fn watch(mut self) -> Vec<Change> {
        let mut changes: Vec<Change> = vec![];
        loop {
            let next = changes.last().map_or(1, |last| last.revision + 1);
            let all = json!({"key": FIRST, "range_end": FIRST, "start_revision": next});
            let sent = self
                .front_ends
                .send(self.at, "watch", &json!({"create_request": all}));
            let body = self.clock.within(ANSWER_WITHIN, sent).await.ok().flatten();
            let Some(mut body) = body else {
                self.move_on().await;
                continue;
            };
            let mut unread = vec![];
            'front_end: while let Ok(Some(chunk)) =
                self.clock.within(ANSWER_WITHIN, body.next()).await
            {
                unread.extend_from_slice(&chunk);
                while let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
                    let line: Vec<u8> = unread.drain(..=end).collect();
                    for change in changes_of(&line) {
                        changes.push(change);
                        // It may be written twice.
                        if changes.last().is_some_and(|last| last.key == LAST) {
                            return changes;
                        }
                    }
                    if self.random.below(WATCHER_MOVES) == 0 {
                        break 'front_end;
                    }
                }
            }
            self.move_on().await;
        }
    }
}

/// Reads a number, which JSON has as text, and not at all if it is 0.
fn integer(value: &Value) -> i64 {
    let number = value.as_str().and_then(|text| text.parse().ok());
    number.unwrap_or_default()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn entry_of(found: &Value) -> Option<Entry> {
    found["kvs"].get(0).map(|found| Entry {
        value: text(&found["value"]),
        created: integer(&found["create_revision"]),
        modified: integer(&found["mod_revision"]),
        version: integer(&found["version"]),
    })
}

fn answer_of(request: &Request, answer: &Value) -> Answer {
    let revision = integer(&answer["header"]["revision"]);
    if revision == 0 {
        let is_open = answer["message"] == "etcdserver: request timed out";
        return if is_open {
            Answer::Unknown
        } else {
            Answer::Refused
        };
    }
    match request {
        Request::Get => Answer::Done(revision, false, entry_of(answer)),
        Request::Put(_) => Answer::Done(revision, true, None),
        Request::PutIf(..) => {
            let found = entry_of(&answer["responses"][0]["response_range"]);
            Answer::Done(revision, answer["succeeded"] == json!(true), found)
        }
        Request::Delete => Answer::Done(revision, integer(&answer["deleted"]) > 0, None),
    }
}

fn changes_of(response: &[u8]) -> Vec<Change> {
    let response: Value = serde_json::from_slice(response).unwrap_or_default();
    let events = response["result"]["events"].as_array();
    events
        .into_iter()
        .flatten()
        .map(|event| Change {
            revision: integer(&event["kv"]["mod_revision"]),
            key: text(&event["kv"]["key"]),
            value: (event["type"] != "DELETE").then(|| text(&event["kv"]["value"])),
        })
        .collect()
}
