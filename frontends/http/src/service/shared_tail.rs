//! Followers that share their reads at the end of the log, or of a stream. Each would otherwise
//! read every new record.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use milonga_client::{Entry, EntryKind, Follower, Log, Position, Span, StreamId};
use milonga_host::sync::{Mutex, watch};

/// The last read at the end: all entries that a follower returns in `span`.
struct NewestEntries {
    span: Span,
    entries: Vec<Entry>,
}

type TailReceiver = watch::Receiver<NewestEntries>;

/// Reads the end of the log, and of each stream, while it has followers.
#[derive(Default)]
pub(super) struct SharedTail(Mutex<BTreeMap<Option<StreamId>, Weak<TailReceiver>>>);

/// A follower that reads by itself only while it is behind the shared reads.
pub(super) struct TailFollower {
    log: Log,
    stream: Option<StreamId>,
    next: Position,
    own: Option<Follower>,
    newest: TailReceiver,
    _running: Arc<TailReceiver>,
}

/// The progress of a follower.
#[derive(Debug, PartialEq)]
pub(super) struct TailStep {
    /// The last position that it has passed.
    pub(super) position: Position,
    /// The entry there; `None` if that is deleted, or of another stream.
    pub(super) entry: Option<Entry>,
}

impl SharedTail {
    /// Follows `stream`, or all of `log`, from position `next` on. `end` is a recent end.
    pub(super) fn follow(
        &self,
        log: &Log,
        stream: Option<StreamId>,
        next: Position,
        end: Position,
    ) -> TailFollower {
        let mut known = self.0.lock();
        // The task ends after an error.
        let running = known
            .get(&stream)
            .and_then(Weak::upgrade)
            .filter(|it| it.has_changed().is_ok())
            .unwrap_or_else(|| {
                known.retain(|_, it| it.strong_count() > 0);
                let span = Span::new(end, end);
                let entries = vec![];
                let (sender, receiver) = watch::channel(NewestEntries { span, entries });
                log.host()
                    .tasks
                    .spawn(publish(open_follower(log, stream, end), sender));
                Arc::new(receiver)
            });
        known.insert(stream, Arc::downgrade(&running));

        TailFollower {
            log: log.clone(),
            stream,
            next,
            own: None,
            newest: TailReceiver::clone(&running),
            _running: running,
        }
    }
}

fn open_follower(log: &Log, stream: Option<StreamId>, from: Position) -> Follower {
    match stream {
        Some(stream) => log.follow_stream(stream, from),
        None => log.follow(from),
    }
}

async fn publish(mut follower: Follower, to: watch::Sender<NewestEntries>) {
    loop {
        let start = follower.position();
        let step = tokio::select! {
            biased;
            () = to.closed() => return,
            step = advance(&mut follower) => step,
        };
        let Some(step) = step else { return };

        let entries: Vec<_> = step
            .entry
            .into_iter()
            .chain(follower.take_arrived())
            .collect();
        // A follower that begins within a gap would miss its marker.
        if entries.iter().any(|entry| entry.kind == EntryKind::Trimmed) {
            return;
        }

        let span = Span::new(start, follower.position());
        to.send_replace(NewestEntries { span, entries });
    }
}

/// Waits until `follower` has passed a position; `None` after an error.
async fn advance(follower: &mut Follower) -> Option<TailStep> {
    let start = follower.position();
    loop {
        let mut entry = follower.next_ready().await.ok()?;
        if entry
            .take_if(|it| it.kind == EntryKind::Collected)
            .is_some()
        {
            follower.skip_collected().await.ok()?;
        }
        if follower.position() > start {
            let position = Position(follower.position().0 - 1);
            return Some(TailStep { position, entry });
        }
        follower.wait().await.ok()?;
    }
}

impl NewestEntries {
    /// The step of a follower at `next`, if that lies in the span.
    fn step_from(&self, next: Position) -> Option<TailStep> {
        self.span.contains(next).then(|| {
            let index = self.entries.partition_point(|it| it.position < next);
            let entry = self.entries.get(index).cloned();
            let last = Position(self.span.end.0 - 1);
            let position = entry.as_ref().map_or(last, |it| it.position);
            TailStep { position, entry }
        })
    }
}

impl TailFollower {
    pub(super) fn position(&self) -> Position {
        self.next
    }

    /// The next step; `None` once the log could not be read.
    pub(super) async fn next(&mut self) -> Option<TailStep> {
        let next = self.next;
        self.newest.wait_for(|it| next < it.span.end).await.ok()?;
        let shared = self.newest.borrow().step_from(next);
        let step = if let Some(step) = shared {
            self.own = None;
            step
        } else {
            let open = || open_follower(&self.log, self.stream, next);
            advance(self.own.get_or_insert_with(open)).await?
        };
        self.next = step.position.next();
        Some(step)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::future::join_all;
    use milonga_client::Options;
    use milonga_wire::Role;
    use miniature::{Cluster, Fault};

    use super::*;

    fn client(cluster: &Cluster) -> Log {
        let (host, caller) = cluster.connect(Role::Trusted);
        Log::new(host, caller, vec![cluster.address()], Options::default())
    }

    async fn positions(mut follower: TailFollower, end: u64) -> Vec<u64> {
        let mut seen = vec![];
        while seen.last() != Some(&(end - 1)) {
            seen.push(follower.next().await.unwrap().position.0);
        }
        seen
    }

    /// Regression: a thousand idle followers took most of a processor.
    #[tokio::test(start_paused = true)]
    async fn followers_at_the_end_share_their_reads_and_others_catch_up() {
        let cluster = Cluster::new(1, 1, 1, 1);
        let log = client(&cluster);
        let tail = SharedTail::default();
        let append = async |count| {
            for _ in 0..count {
                log.append("x").await.unwrap();
                log.host().clock.sleep(Duration::from_millis(100)).await;
            }
        };
        append(3).await;
        let follow = |from| tail.follow(&log, None, Position(from), Position(3));
        let starts = [[3; 1_000].as_slice(), &[0, 5]].concat();
        let late = follow(3);

        let all = join_all(starts.iter().map(|from| positions(follow(*from), 9)));
        let (all, ()) = tokio::join!(all, append(6));

        for (from, seen) in starts.into_iter().zip(all) {
            assert_eq!(seen, (from..9).collect::<Vec<_>>());
        }
        assert_eq!(positions(late, 9).await, [3, 4, 5, 6, 7, 8]);
        assert!(cluster.count(|_| true) < 1_000);
    }

    #[tokio::test(start_paused = true)]
    async fn followers_of_a_stream_share_its_records_and_pass_others() {
        let cluster = Cluster::new(1, 1, 1, 1);
        let log = client(&cluster);
        let tail = SharedTail::default();
        let stream = StreamId([1; 16]);
        log.append_to("x", &[stream]).await.unwrap();
        let follow = |from| {
            positions(
                tail.follow(&log, Some(stream), Position(from), Position(1)),
                1_003,
            )
        };
        let append = async {
            log.append("other").await.unwrap();
            log.append_to("x", &[stream]).await.unwrap();
            log.host().clock.sleep(Duration::from_millis(100)).await;
            log.append_batch(&vec!["other".into(); 1_000], &[])
                .await
                .unwrap();
        };

        let (early, all, ()) = tokio::join!(follow(0), join_all([1; 100].map(follow)), append);

        assert_eq!(early, [0, 2, 1_002]);
        assert!(all.iter().all(|seen| *seen == [2, 1_002]));
        assert!(cluster.seen("u", "read") < 10);
    }

    #[tokio::test(start_paused = true)]
    async fn shared_reads_end_with_their_followers_or_an_error_and_begin_again() {
        let cluster = Cluster::new(1, 1, 1, 1);
        let log = client(&cluster);
        let tail = SharedTail::default();
        let follow = || tail.follow(&log, None, Position::FIRST, Position::FIRST);
        let mut cut_off = follow();
        cluster.rule(|_, _| Some(Fault::Down));
        assert_eq!(cut_off.next().await, None);

        cluster.heal();
        log.append("x").await.unwrap();
        assert_eq!(positions(follow(), 1).await, [0]);

        cluster.forget();
        log.host().clock.sleep(Duration::from_secs(10)).await;
        assert!(cluster.seen("u-00", "read") <= 1);
    }
}
