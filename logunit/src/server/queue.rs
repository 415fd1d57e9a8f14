//! The commands that wait for a commit, and the choice of those for the next one. Pure.
//!
//! A commit of bulk writes takes many times as long as one of small writes. So while there are
//! both, they take turns, and the bulk is committed in smaller parts. Seals and probes always join
//! the next commit. Like the network, this changes the order only of commands that are not decided
//! yet: a write that a seal overtakes is refused, and its client repeats it in the next term.

use std::collections::VecDeque;
use std::time::Duration;

use milonga_wire::UnitRequest;

use super::pending::QueuedCommand;

/// Bytes of commands in one commit; the others wait for the next.
const COMMIT_BYTES_MAX: usize = 3 << 20;
/// A write of up to this size joins the next commit, however many large ones wait.
const SMALL_WRITE_BYTES: usize = 32 << 10;
/// A commit of up to this size takes little longer than its sync.
const SMALL_COMMIT_BYTES: usize = 128 << 10;
/// Beside small writes, a large commit should take as long as this many small ones.
const LARGE_COMMIT_TIMES: u128 = 3;
/// Commits after a small write during which another is expected.
const SHORTENED_COMMITS: u32 = 32;
/// A small commit is expected to be quick after so many in a row took less than this time.
const QUICK_COMMITS: (u32, Duration) = (4, Duration::from_millis(2));

#[derive(Default)]
pub(super) struct CommandQueue {
    pub(super) waiting: VecDeque<QueuedCommand>,
    pub(super) bytes: usize,
    pub(super) draining: bool,
    /// Batches that were taken and are not answered yet.
    committing: usize,
    /// True if the last batch has only small writes, which have overtaken other commands.
    has_overtaken: bool,
    shortened_left: u32,
    quick_in_row: u32,
    /// A low estimate of the time that a small commit takes.
    small_time: Option<Duration>,
    /// The bytes and the time of the last large commit.
    last_large: Option<(usize, Duration)>,
}

impl CommandQueue {
    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.committing == 0
    }

    /// True if all that waits will probably be committed in a moment.
    pub(super) fn is_quick(&self) -> bool {
        self.committing == 0
            && self.bytes <= SMALL_COMMIT_BYTES
            && self.quick_in_row >= QUICK_COMMITS.0
    }

    /// Takes the next batch, which is empty only if nothing waits. Call [`CommandQueue::finish`]
    /// once it is answered.
    pub(super) fn take(&mut self) -> Vec<QueuedCommand> {
        let bytes_max = self.plan_front();
        let mut taken = Vec::with_capacity(self.waiting.len());
        let mut bytes = 0;
        let mut is_front = true;
        let mut has_large = false;
        for _ in 0..self.waiting.len() {
            let next = self.waiting.pop_front().expect("they were counted");
            // Only the first large command may exceed the limit.
            is_front &= if has_large {
                bytes + next.bytes <= bytes_max
            } else {
                bytes < bytes_max
            };
            let fits_beside = is_small_write(&next) && bytes < 2 * COMMIT_BYTES_MAX;
            if is_front || fits_beside || is_urgent(&next) {
                has_large |= next.bytes > SMALL_WRITE_BYTES;
                bytes += next.bytes;
                taken.push(next);
            } else {
                self.waiting.push_back(next);
            }
        }

        self.bytes -= bytes;
        self.committing += 1;
        taken
    }

    /// Notes that a batch of `bytes` is answered, and the time of its sync if it had one.
    pub(super) fn finish(&mut self, bytes: usize, took: Option<Duration>) {
        self.committing -= 1;
        let Some(took) = took else { return };
        let is_small = bytes <= SMALL_COMMIT_BYTES;
        self.quick_in_row = if is_small && took < QUICK_COMMITS.1 {
            self.quick_in_row.saturating_add(1)
        } else {
            0
        };
        if is_small {
            // It rises slowly: on a disk that is shared, large commits make small ones slower.
            self.small_time = Some(self.small_time.map_or(took, |it| took.min(it + it / 64)));
        } else {
            self.last_large = Some((bytes, took));
        }
    }

    /// The bytes that the next batch takes from the front, whatever the commands are.
    fn plan_front(&mut self) -> usize {
        let has_small = self.waiting.iter().any(is_small_write);
        self.shortened_left = if has_small {
            SHORTENED_COMMITS
        } else {
            self.shortened_left.saturating_sub(1)
        };

        let part_bytes = self.part_bytes();
        // On a disk with slow syncs, another commit would cost much and save little.
        self.has_overtaken = has_small
            && !self.has_overtaken
            && part_bytes < COMMIT_BYTES_MAX
            && self.waiting.iter().any(|it| it.bytes > SMALL_COMMIT_BYTES);
        if self.has_overtaken {
            0
        } else if self.shortened_left > 0 {
            part_bytes
        } else {
            COMMIT_BYTES_MAX
        }
    }

    /// The size of large commits beside small writes.
    fn part_bytes(&self) -> usize {
        let Some((small_time, (bytes, took))) = self.small_time.zip(self.last_large) else {
            return COMMIT_BYTES_MAX;
        };
        let part =
            bytes as u128 * LARGE_COMMIT_TIMES * small_time.as_micros() / took.as_micros().max(1);
        part.clamp(2 * SMALL_COMMIT_BYTES as u128, COMMIT_BYTES_MAX as u128) as usize
    }
}

/// True for a command whose delay would make a busy unit look failed, or hold up a term.
pub(super) fn is_urgent(command: &QueuedCommand) -> bool {
    matches!(
        command.asked.command,
        UnitRequest::Seal | UnitRequest::Probe
    )
}

fn is_small_write(command: &QueuedCommand) -> bool {
    command.bytes <= SMALL_WRITE_BYTES && matches!(command.asked.command, UnitRequest::Write { .. })
}

#[cfg(test)]
mod tests {
    use milonga_host::Responder;
    use milonga_wire::{Identity, Incarnation, Payload, Term, WriteKind};

    use super::*;
    use crate::server::pending::RequestRecipient;

    const MS: Duration = Duration::from_millis(1);
    const MIB: usize = 1 << 20;

    fn add(queue: &mut CommandQueue, sizes: &[usize]) {
        for &bytes in sizes {
            let write = UnitRequest::Write {
                kind: WriteKind::Decide,
                slices: vec![],
            };
            add_command(queue, write, bytes);
        }
    }

    fn add_command(queue: &mut CommandQueue, request: UnitRequest, bytes: usize) {
        let recipient = RequestRecipient {
            identity: Identity([1; 16]),
            incarnation: Incarnation(1),
        };
        let respond = Responder::new(0, |_, _| {});
        let command = QueuedCommand::new(Term(0), request, Payload::new(), recipient, respond);
        queue.waiting.push_back(QueuedCommand { bytes, ..command });
        queue.bytes += bytes;
    }

    /// Adds writes, and commits once, on a disk that takes `sync` and 10 ms for each MiB.
    fn commit(queue: &mut CommandQueue, added: &[usize], sync: Duration) -> Vec<usize> {
        add(queue, added);
        let sizes: Vec<_> = queue.take().iter().map(|it| it.bytes).collect();
        let bytes: usize = sizes.iter().sum();
        queue.finish(bytes, Some(sync + MS * (10 * bytes / MIB) as u32));
        sizes
    }

    #[test]
    fn a_queue_is_idle_only_once_its_last_batch_is_answered() {
        let mut queue = CommandQueue::default();
        add(&mut queue, &[2 * MIB; 2]);

        assert_eq!([(); 2].map(|()| queue.take().len()), [1, 1]);
        queue.finish(2 * MIB, None);
        assert!(!queue.is_idle());
        queue.finish(2 * MIB, None);
        assert!(queue.is_idle() && queue.bytes == 0);
    }

    #[test]
    fn small_writes_take_turns_with_parts_of_the_bulk_while_there_are_any() {
        let queue = &mut CommandQueue::default();
        commit(queue, &[100], MS);
        commit(queue, &[MIB; 50], MS);

        assert_eq!(commit(queue, &[101], MS), [101]);
        assert_eq!(commit(queue, &[102], MS), [MIB, 102]);
        for _ in 1..SHORTENED_COMMITS {
            assert_eq!(commit(queue, &[], MS), [MIB]);
        }
        assert_eq!(commit(queue, &[], MS), [MIB; 3]);
    }

    /// Regression: behind a full queue they missed their timeouts, and a busy unit was removed.
    #[test]
    fn seals_and_probes_join_the_next_commit_however_much_waits() {
        for bytes in [MIB, SMALL_WRITE_BYTES] {
            let queue = &mut CommandQueue::default();
            add(queue, &vec![bytes; 64 * MIB / bytes]);
            add_command(queue, UnitRequest::Seal, 100);
            add_command(queue, UnitRequest::Probe, 100);

            let taken = queue.take();

            let [.., seal, probe] = &taken[..] else {
                panic!("too few commands");
            };
            assert_eq!(seal.asked.command, UnitRequest::Seal);
            assert_eq!(probe.asked.command, UnitRequest::Probe);
            assert!(queue.bytes >= 64 * MIB - 2 * COMMIT_BYTES_MAX);
        }
    }

    #[test]
    fn a_large_write_joins_another_only_if_both_fit() {
        let queue = &mut CommandQueue::default();

        assert_eq!(commit(queue, &[MIB, 8 * MIB, MIB], MS), [MIB]);
        assert_eq!(commit(queue, &[], MS), [8 * MIB]);
    }

    #[test]
    fn small_writes_share_a_slow_sync_with_the_bulk() {
        let queue = &mut CommandQueue::default();
        commit(queue, &[100], 20 * MS);
        commit(queue, &[MIB; 20], 20 * MS);

        assert_eq!(commit(queue, &[101], 20 * MS), [MIB, MIB, MIB, 101]);
    }

    #[test]
    fn a_commit_is_expected_to_be_quick_only_after_small_and_quick_ones() {
        for (bytes, sync, expected) in [
            (100, MS, true),
            (100, 3 * MS, false),
            (MIB / 6, MS / 9, false),
        ] {
            let queue = &mut CommandQueue::default();
            for _ in 0..QUICK_COMMITS.0 {
                commit(queue, &[100], MS);
            }

            commit(queue, &[bytes], sync);

            assert_eq!(queue.is_quick(), expected);
        }
    }
}
