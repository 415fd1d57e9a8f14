//! Followers that share their reads at the end of the log. Each would otherwise poll the cluster,
//! and read every new record.

use std::sync::{Arc, Weak};

use milonga_client::{Entry, Follower, Log, Position};
use milonga_host::sync::Mutex;
use tokio::sync::watch;

/// The entries of the last read at the end of the log, without gaps.
struct NewestEntries {
    start: Position,
    entries: Vec<Entry>,
}

type TailReceiver = watch::Receiver<NewestEntries>;

/// Reads the end of the log while it has followers.
#[derive(Default)]
pub(super) struct SharedTail(Mutex<Weak<TailReceiver>>);

/// A follower that reads by itself only while it is behind the shared reads.
pub(super) struct TailFollower {
    log: Log,
    next: Position,
    own: Option<Follower>,
    newest: TailReceiver,
    _running: Arc<TailReceiver>,
}

impl SharedTail {
    /// Follows `log` from position `next` on. `end` is a recent end.
    pub(super) fn follow(&self, log: &Log, next: Position, end: Position) -> TailFollower {
        let mut known = self.0.lock();
        // The task ends after an error.
        let running = known
            .upgrade()
            .filter(|it| it.has_changed().is_ok())
            .unwrap_or_else(|| {
                let start = end;
                let entries = vec![];
                let (sender, receiver) = watch::channel(NewestEntries { start, entries });
                log.host().tasks.spawn(publish(log.follow(end), sender));
                Arc::new(receiver)
            });
        *known = Arc::downgrade(&running);
        TailFollower {
            log: log.clone(),
            next,
            own: None,
            newest: TailReceiver::clone(&running),
            _running: running,
        }
    }
}

async fn publish(mut follower: Follower, to: watch::Sender<NewestEntries>) {
    loop {
        let start = follower.position();
        let entries = tokio::select! {
            biased;
            () = to.closed() => return,
            entries = follower.next_some() => entries,
        };
        let Ok(entries) = entries else { return };
        to.send_replace(NewestEntries { start, entries });
    }
}

impl TailFollower {
    /// The next entry; `None` once the log could not be read.
    pub(super) async fn next(&mut self) -> Option<Entry> {
        let next = self.next;
        let shared = {
            let is_reached = |it: &NewestEntries| next < it.start.plus(it.entries.len() as u64);
            let newest = self.newest.wait_for(is_reached).await.ok()?;
            let index = next.0.checked_sub(newest.start.0);
            index.map(|index| newest.entries[index as usize].clone())
        };
        let entry = if let Some(entry) = shared {
            self.own = None;
            entry
        } else {
            let own = self.own.get_or_insert_with(|| self.log.follow(next));
            own.next().await.ok()?
        };
        self.next = entry.position.next();
        Some(entry)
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
        let (host, caller) = cluster.connect(Role::Writer);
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
        let follow = |from| tail.follow(&log, Position(from), Position(3));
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
    async fn shared_reads_end_with_their_followers_or_an_error_and_begin_again() {
        let cluster = Cluster::new(1, 1, 1, 1);
        let log = client(&cluster);
        let tail = SharedTail::default();
        let follow = || tail.follow(&log, Position::FIRST, Position::FIRST);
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
