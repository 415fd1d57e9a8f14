//! Groups whose members follow the protocol, while responses are lost and coordinators change.

use std::time::Duration;

use milonga_host::{Clock, Moment, Random};

use super::deadlines::MemberDeadlines;
use super::heartbeat::{Heartbeat, HeartbeatAnswer, KnownTopics};
use super::patterns::compile_pattern;
use super::*;

const SECOND: Duration = Duration::from_secs(1);
const SESSION_TIMEOUT: Duration = Duration::from_secs(45);
const T: TopicId = TopicId(0, 1);
const PATTERN: &str = "[uv]";

/// A group on a log, with its topics.
#[derive(Default)]
struct Rig {
    group: ConsumerGroup,
    topics: BTreeMap<String, (TopicId, i32)>,
    appended: u64,
}

impl Rig {
    fn with_partitions(count: i32) -> Self {
        Self {
            topics: [("t".to_owned(), (T, count))].into(),
            ..Self::default()
        }
    }

    fn decide(
        &self,
        beat: &Heartbeat,
    ) -> Result<(HeartbeatAnswer, Option<GroupChange>), KafkaError> {
        let matched = self
            .topics
            .keys()
            .filter(|it| *it != "t")
            .cloned()
            .collect();
        let known = KnownTopics {
            find: &|name| self.topics.get(name).copied(),
            matches: &[(PATTERN.to_owned(), matched)].into(),
        };
        self.group.heartbeat(beat, &known)
    }

    fn save(&mut self, change: Option<GroupChange>) -> Result<(), KafkaError> {
        self.appended += u64::from(change.is_some());
        change.map_or(Ok(()), |it| self.group.apply(Position(self.appended), it))
    }

    /// Returns the member's epoch, and the numbers of its partitions if it is told them.
    fn send(&mut self, beat: &Heartbeat) -> Result<(i32, Option<Vec<i32>>), KafkaError> {
        let (answer, change) = self.decide(beat)?;
        self.save(change)?;
        let numbers = answer
            .assignment
            .map(|all| all.iter().map(|it| it.1).collect());
        Ok((answer.epoch, numbers))
    }
}

fn beat(id: &str, epoch: i32, owned: Option<&[i32]>) -> Heartbeat {
    Heartbeat {
        member: id.to_owned(),
        epoch,
        owned: owned.map(|all| all.iter().map(|it| (T, *it)).collect()),
        ..Heartbeat::default()
    }
}

fn join(id: &str) -> Heartbeat {
    Heartbeat {
        names: Some(["t".to_owned()].into()),
        rebalance_ms: Some(20_000),
        ..beat(id, JOINING, Some(&[]))
    }
}

/// KAFKA-35, KAFKA-37, KAFKA-38; the epochs are those of Kafka 4.4.0.
#[test]
fn a_partition_moves_after_its_holder_has_given_it_up() {
    let mut rig = Rig::with_partitions(2);
    let commit = |rig: &Rig, epoch, number| {
        rig.group
            .check_commit(("a", epoch), [(T, number)].into_iter())
    };
    assert_eq!(rig.send(&join("a")), Ok((2, Some(vec![0, 1]))));
    assert_eq!(rig.send(&join("b")), Ok((3, Some(vec![]))));
    assert_eq!(rig.send(&beat("a", 2, None)), Ok((2, Some(vec![0]))));
    assert_eq!(rig.send(&beat("a", 2, None)), Ok((2, None)));
    assert_eq!(rig.send(&beat("b", 3, None)), Ok((3, None)));
    assert_eq!(
        (rig.appended, rig.group.state()),
        (3, GroupState::Reconciling)
    );
    assert_eq!(commit(&rig, 2, 1), Ok(()));

    assert_eq!(rig.send(&beat("a", 2, Some(&[0]))), Ok((3, Some(vec![0]))));
    assert_eq!(rig.send(&beat("b", 3, None)), Ok((3, Some(vec![1]))));

    assert_eq!(rig.group.state(), GroupState::Stable);
    let stale = Err(KafkaError::StaleMemberEpoch);
    for (epoch, number, outcome) in [
        (3, 1, Ok(())),
        (2, 0, Ok(())),
        (2, 1, stale),
        (1, 0, stale),
        (4, 0, stale),
    ] {
        assert_eq!(commit(&rig, epoch, number), outcome);
    }
    assert_eq!(rig.send(&beat("a", 2, Some(&[0]))), Ok((3, Some(vec![0]))));
    assert_eq!(
        rig.send(&beat("a", 2, Some(&[0, 1]))),
        Err(KafkaError::FencedMemberEpoch)
    );
}

#[test]
fn a_static_member_gets_its_partitions_back_without_a_new_epoch() {
    let mut rig = Rig::with_partitions(2);
    let named = |beat| Heartbeat {
        instance: Some("i".to_owned()),
        ..beat
    };
    rig.send(&named(join("a"))).unwrap();
    assert_eq!(
        rig.send(&named(join("b"))),
        Err(KafkaError::UnreleasedInstance)
    );

    assert_eq!(rig.send(&named(beat("a", AWAY, None))), Ok((AWAY, None)));

    assert_eq!(rig.send(&named(join("b"))), Ok((2, Some(vec![0, 1]))));
    assert_eq!(
        rig.send(&named(beat("a", 2, None))),
        Err(KafkaError::FencedInstance)
    );
}

#[test]
fn a_member_expires_if_it_is_silent_or_keeps_a_revoked_partition() {
    let mut rig = Rig::with_partitions(2);
    for beat in [join("a"), join("b"), beat("a", 2, None)] {
        rig.send(&beat).unwrap();
    }
    let start = Clock::simulated(0, 0).now();
    let mut deadlines = MemberDeadlines::default();
    for (seconds, expired) in [(0, ""), (19, ""), (20, "a"), (44, "a"), (45, "ab")] {
        let now = start.plus(SECOND * seconds);
        deadlines.note_heartbeat("a", now);
        assert_eq!(
            deadlines
                .find_expired(&rig.group, SESSION_TIMEOUT, now)
                .concat(),
            expired
        );
    }
}

#[test]
fn uniform_moves_only_the_share_of_a_new_member() {
    let mut rig = Rig::with_partitions(60);
    for (id, members) in ["a", "b", "c", "d", "e", "f"].into_iter().zip(1..) {
        let before = rig.group.targets.clone();
        rig.send(&join(id)).unwrap();
        assert!(
            rig.group
                .targets
                .values()
                .all(|it| it.len() == 60 / members)
        );
        assert!(
            before
                .iter()
                .all(|(id, old)| rig.group.target_of(id).is_subset(old))
        );
    }
}

#[test]
fn range_gives_a_member_the_same_numbers_of_each_topic() {
    let mut rig = Rig::with_partitions(3);
    rig.topics.insert("u".to_owned(), (TopicId(0, 2), 3));
    for id in ["b", "a"] {
        let beat = Heartbeat {
            assignor: Some(Assignor::Range),
            pattern: Some(PATTERN.to_owned()),
            ..join(id)
        };
        rig.send(&beat).unwrap();
    }
    assert!(
        rig.group
            .target_of("a")
            .iter()
            .map(|it| it.1)
            .eq([0, 1, 0, 1])
    );
    assert!(rig.group.target_of("b").iter().map(|it| it.1).eq([2, 2]));
}

#[test]
fn patterns_match_whole_names_and_are_limited_in_size_and_number() {
    let whole = compile_pattern("a|b").unwrap();
    let matched = ["a", "ab", "b", "cb"].map(|it| whole.is_match(it));
    assert_eq!(matched, [true, false, true, false]);
    assert!(compile_pattern(&"a".repeat(1_500)).is_ok());
    for refused in ["a)(b", "(?=a)a", "a{4000}", &"a".repeat(9_000)] {
        assert_eq!(
            compile_pattern(refused).err(),
            Some(KafkaError::InvalidRegularExpression)
        );
    }
    let mut rig = Rig::default();
    for number in 1..=65 {
        let pattern = Some(number.to_string());
        let joined = rig.send(&Heartbeat {
            pattern,
            ..join(&number.to_string())
        });
        assert_eq!(
            joined.err(),
            (number == 65).then_some(KafkaError::GroupTooLarge)
        );
    }
}

#[test]
fn matched_topics_and_their_partitions_count_towards_the_size_of_a_group() {
    let by_pattern = Heartbeat {
        client: "c".repeat((32 << 20) - 10_000),
        pattern: Some(PATTERN.to_owned()),
        ..beat("a", JOINING, Some(&[]))
    };
    for (length, partitions, fits) in [(1, 1, true), (1, 200, false), (5_000, 1, false)] {
        let rig = Rig {
            topics: [("u".repeat(length), (T, partitions))].into(),
            ..Rig::default()
        };
        let refusal = rig.decide(&by_pattern).err();
        assert_eq!(refusal, (!fits).then_some(KafkaError::GroupTooLarge));
    }
}

/// A consumer, which sends only what has changed unless it has missed a response.
struct Client {
    join: Heartbeat,
    epoch: i32,
    owned: PartitionSet,
    /// An assignment that it has not acted on yet.
    told: Option<PartitionSet>,
    reported: Option<PartitionSet>,
}

struct Simulation {
    rig: Rig,
    random: Random,
    clients: BTreeMap<u64, Client>,
    deadlines: MemberDeadlines,
    now: Moment,
    /// A change that a coordinator has decided, and that has not reached the log.
    late: Option<GroupChange>,
}

impl Simulation {
    fn start_client(&mut self, slot: u64) {
        let join = Heartbeat {
            instance: (slot < 2).then(|| slot.to_string()),
            pattern: (self.random.below(2) == 0).then(|| PATTERN.to_owned()),
            assignor: (self.random.below(6) == 0).then_some(Assignor::Range),
            ..join(&self.random.next().to_string())
        };
        let client = Client {
            join,
            epoch: JOINING,
            owned: PartitionSet::new(),
            told: None,
            reported: None,
        };
        self.clients.insert(slot, client);
    }

    /// With `fault` 0 the change is delayed, and with 1 only the response is lost.
    fn send_heartbeat(&mut self, slot: u64, fault: u64) {
        let Some(client) = self.clients.get_mut(&slot) else {
            return;
        };
        let reported = client.reported.take();
        let mut sent = match reported {
            None => client.join.clone(),
            Some(_) => beat(&client.join.member, 0, None),
        };
        sent.epoch = client.epoch;
        sent.owned = Some(client.owned.clone()).filter(|it| reported.as_ref() != Some(it));
        match self.rig.decide(&sent) {
            Ok((_, change)) if fault == 0 => self.late = change,
            Ok((answer, change)) => {
                self.rig.save(change).unwrap();
                self.deadlines.note_heartbeat(&sent.member, self.now);
                if fault > 1 {
                    client.epoch = answer.epoch;
                    client.told = answer.assignment.or(client.told.take());
                    client.reported = Some(client.owned.clone());
                    // It takes new partitions at once, and gives others up in its own time.
                    client.owned.extend(client.told.iter().flatten());
                }
            }
            Err(error) => {
                assert_ne!(
                    error,
                    KafkaError::FencedMemberEpoch,
                    "a member lost its epoch"
                );
                (client.epoch, client.told) = (JOINING, None);
                client.owned.clear();
            }
        }
    }

    fn finish_revoking(&mut self, slot: u64) {
        if let Some(client) = self.clients.get_mut(&slot)
            && let Some(told) = client.told.take()
        {
            client.owned = told;
        }
    }

    fn pass(&mut self, time: Duration) {
        self.now = self.now.plus(time);
        let expired = self
            .deadlines
            .find_expired(&self.rig.group, SESSION_TIMEOUT, self.now);
        self.rig.save(self.rig.group.remove(&expired)).unwrap();
    }

    fn step(&mut self) {
        let slot = self.random.below(6);
        match self.random.below(24) {
            0 | 1 => self.start_client(slot),
            2 | 3 => {
                if let Some(Client { join, .. }) = self.clients.remove(&slot) {
                    let epoch = if join.instance.is_some() {
                        AWAY
                    } else {
                        LEAVING
                    };
                    let _ = self.rig.send(&Heartbeat { epoch, ..join });
                }
            }
            4 => self.deadlines = MemberDeadlines::default(),
            5 => {
                let late = self.late.take();
                let _ = self.rig.save(late);
            }
            6 => {
                let name = if slot < 3 { "u" } else { "v" };
                let id = TopicId(1, self.random.next().cast_signed());
                let topic = self.rig.topics.entry(name.to_owned()).or_insert((id, 0));
                topic.1 += 2;
                self.rig
                    .topics
                    .retain(|name, topic| name == "t" || topic.1 < 7);
            }
            7 | 8 => self.pass(SECOND * 6),
            9..=12 => self.finish_revoking(slot),
            _ => self.send_heartbeat(slot, self.random.below(8)),
        }
    }

    /// The partitions that members consume. A client that was removed cannot commit (KAFKA-38).
    fn check_exclusive(&self) -> PartitionSet {
        let mut all = PartitionSet::new();
        for client in self.clients.values() {
            if self.rig.group.members.contains_key(&client.join.member) {
                assert!(client.owned.iter().all(|it| all.insert(*it)), "KAFKA-35");
            }
        }
        all
    }

    fn run_without_faults(&mut self, time: Duration) {
        for _ in 0..time.as_secs() / 5 {
            for slot in 0..6 {
                self.send_heartbeat(slot, 2);
                self.finish_revoking(slot);
                self.check_exclusive();
            }
            self.pass(SECOND * 5);
        }
    }
}

/// KAFKA-35, KAFKA-36, KAFKA-37.
#[test]
fn no_partition_has_two_consumers_and_each_has_one_once_the_faults_end() {
    for seed in 0..150 {
        println!("seed {seed}");
        let mut run = Simulation {
            rig: Rig::with_partitions(7),
            random: Random::seeded(seed),
            clients: BTreeMap::new(),
            deadlines: MemberDeadlines::default(),
            now: Clock::simulated(0, 0).now(),
            late: None,
        };
        for _ in 0..400 {
            run.step();
            run.check_exclusive();
        }
        run.start_client(5);
        run.run_without_faults(SESSION_TIMEOUT * 2);
        let appended = run.rig.appended;
        run.run_without_faults(SECOND * 10);

        assert_eq!(
            (run.rig.group.state(), run.rig.appended),
            (GroupState::Stable, appended)
        );
        assert_eq!(run.rig.group.members.len(), run.clients.len());
        let has_pattern = run.clients.values().any(|it| it.join.pattern.is_some());
        let topics = run
            .rig
            .topics
            .iter()
            .filter(|(name, _)| has_pattern || *name == "t");
        let all = topics.flat_map(|(_, (id, count))| std::iter::repeat(*id).zip(0..*count));
        assert_eq!(run.check_exclusive(), all.collect());
    }
}

/// Regression: Java's `Pattern.quote` writes these, and their refusal ended the consumer.
#[test]
fn quoted_text_in_a_pattern_matches_only_itself() {
    for (pattern, matching, other) in [
        (r"^\Qorders-\E.*", "orders-eu", "orders"),
        (r"\Qa.b\E|\Q(c", "a.b", "axb"),
        (r"\Qab\E+", "abb", "abab"),
        (r"\Qa\E\\E\Qb\E", r"a\Eb", "ab"),
        (r"\\Q.", r"\Qx", r"\."),
    ] {
        let whole = compile_pattern(pattern).unwrap();
        assert!(
            whole.is_match(matching) && !whole.is_match(other),
            "{pattern}"
        );
    }
}
