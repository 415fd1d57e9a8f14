//! Groups whose members join, leave and fall silent.

use milonga_host::Clock;

use super::*;
use crate::topics::records::codec::Writer;

const SECOND: Duration = Duration::from_secs(1);

struct Rig {
    group: ClassicGroup,
    now: Moment,
}

impl Rig {
    fn new() -> Self {
        let now = Clock::simulated(0, 0).now();
        let group = ClassicGroup::restored(SavedGeneration::default(), now);
        Self { group, now }
    }

    fn request(member: &str, instance: Option<&str>, protocols: &[&str]) -> (SavedMember, String) {
        let protocols = protocols.iter();
        let member = SavedMember {
            id: member.to_owned(),
            instance: instance.map(str::to_owned),
            client: String::new(),
            host: String::new(),
            session_ms: 10_000,
            rebalance_ms: 60_000,
            protocols: protocols
                .map(|name| ((*name).to_owned(), Bytes::from(name.as_bytes().to_vec())))
                .collect(),
            assignment: Bytes::new(),
        };
        (member, "consumer".to_owned())
    }

    fn join(&mut self, id: &str) {
        let request = if self.group.members.contains_key(id) {
            Self::request(id, None, &["range"])
        } else {
            Self::request("", None, &["range"])
        };
        let joined = self.group.join(self.now, request, id.to_owned(), false);
        assert_eq!(joined, Ok(Admission::Member(id.to_owned())));
    }

    fn pass(&mut self, time: Duration) {
        self.now = self.now.plus(time);
        self.group.tick(self.now);
    }

    /// Saves and spreads assignments: each member gets its own id.
    fn assign(&mut self, generation: i32) {
        let leader = self.group.leader.clone().unwrap();
        let assignments = self
            .group
            .members
            .keys()
            .map(|id| (id.clone(), Bytes::from(id.clone())))
            .collect();
        let step = self
            .group
            .sync(self.now, (&leader, generation), assignments);
        let Ok(Some(saved)) = step else {
            panic!("{step:?}");
        };
        self.group.stabilize(self.now, saved);
    }

    /// A group of `a` and `b` in generation 1.
    fn pair() -> Self {
        let mut rig = Self::new();
        rig.join("a");
        rig.join("b");
        assert_eq!(rig.group.generation_of("a"), None);
        rig.pass(INITIAL_DELAY);
        rig.assign(1);
        rig
    }

    fn heartbeat(&mut self, id: &str, generation: i32) -> Result<(), KafkaError> {
        self.group.heartbeat(self.now, (id, generation))
    }
}

#[tokio::test(start_paused = true)]
async fn members_come_together_and_get_their_assignments() {
    let mut rig = Rig::new();
    rig.join("a");
    rig.join("b");
    rig.pass(INITIAL_DELAY);
    let leads = rig.group.generation_of("a").unwrap().unwrap();
    assert_eq!((leads.generation, leads.leader.as_str()), (1, "a"));
    assert_eq!((leads.members.len(), leads.protocol.as_str()), (2, "range"));
    assert!(
        rig.group
            .generation_of("b")
            .unwrap()
            .unwrap()
            .members
            .is_empty()
    );

    assert_eq!(rig.group.sync(rig.now, ("b", 1), vec![]), Ok(None));
    assert_eq!(rig.group.assignment("b", 1), None);
    rig.assign(1);
    assert_eq!(rig.group.assignment("b", 1), Some(Ok("b".into())));
    assert_eq!(rig.group.state(), GroupState::Stable);
}

/// A member that joins or leaves makes all others join again.
#[tokio::test(start_paused = true)]
async fn a_generation_needs_all_members_or_the_end_of_their_time() {
    let mut rig = Rig::pair();
    rig.join("c");
    assert_eq!(rig.heartbeat("a", 1), Err(KafkaError::RebalanceInProgress));
    rig.join("a");
    assert_eq!(rig.group.generation_of("a"), None);
    rig.join("b");
    assert_eq!(rig.group.generation_of("a").unwrap().unwrap().generation, 2);
    rig.assign(2);
    assert_eq!(rig.heartbeat("a", 1), Err(KafkaError::IllegalGeneration));

    rig.group.leave(rig.now, "a", None).unwrap();
    assert_eq!(rig.heartbeat("a", 2), Err(KafkaError::UnknownMember));
    rig.join("b");
    // `c` sends heartbeats and does not join.
    for _ in 0..59 {
        rig.pass(SECOND);
        assert_eq!(rig.heartbeat("c", 2), Err(KafkaError::RebalanceInProgress));
    }
    assert_eq!(rig.group.generation_of("b"), None);
    rig.pass(SECOND);
    let alone = rig.group.generation_of("b").unwrap().unwrap();
    assert_eq!((alone.generation, alone.members.len()), (3, 1));
}

#[tokio::test(start_paused = true)]
async fn silent_members_are_removed_and_an_empty_group_is_saved() {
    let mut rig = Rig::pair();
    rig.pass(SECOND * 9);
    rig.heartbeat("a", 1).unwrap();
    assert_eq!(rig.group.deadline(), Some(rig.now.plus(SECOND)));
    rig.pass(SECOND);
    assert_eq!(rig.heartbeat("b", 1), Err(KafkaError::UnknownMember));
    assert_eq!(rig.heartbeat("a", 1), Err(KafkaError::RebalanceInProgress));
    assert_eq!(rig.group.take_unsaved(), None);
    rig.pass(SECOND * 10);
    assert_eq!(rig.group.state(), GroupState::Empty);
    let saved = rig.group.take_unsaved().unwrap();
    assert_eq!((saved.number, saved.members.len()), (2, 0));
    assert_eq!(rig.group.take_unsaved(), None);
}

/// They cannot send heartbeats meanwhile.
#[tokio::test(start_paused = true)]
async fn members_that_wait_for_a_leader_outlive_it() {
    let mut rig = Rig::new();
    rig.join("a");
    rig.join("b");
    rig.pass(INITIAL_DELAY);
    assert_eq!(rig.group.sync(rig.now, ("b", 1), vec![]), Ok(None));
    rig.pass(SECOND * 10);
    rig.pass(SECOND);
    assert_eq!(rig.heartbeat("a", 1), Err(KafkaError::UnknownMember));
    assert_eq!(rig.heartbeat("b", 1), Err(KafkaError::RebalanceInProgress));
}

/// KIP-345: a static member that restarts keeps its partitions, without a rebalance.
#[tokio::test(start_paused = true)]
async fn a_restarted_static_member_replaces_itself() {
    let mut rig = Rig::new();
    let named = |member: &str| Rig::request(member, Some("n"), &["range"]);
    let join = |rig: &mut Rig, member: &str, id: &str| {
        rig.group.join(rig.now, named(member), id.to_owned(), true)
    };
    assert_eq!(
        join(&mut rig, "", "a"),
        Ok(Admission::Member("a".to_owned()))
    );
    rig.pass(INITIAL_DELAY);
    rig.assign(1);
    assert_eq!(
        join(&mut rig, "", "b"),
        Ok(Admission::Member("b".to_owned()))
    );
    assert_eq!(rig.group.generation_of("b").unwrap().unwrap().generation, 1);
    assert_eq!(rig.group.assignment("b", 1), Some(Ok("a".into())));
    let renamed = Some(("a".to_owned(), "b".to_owned()));
    assert_eq!(rig.group.take_renamed(), renamed);
    assert_eq!(join(&mut rig, "a", "c"), Err(KafkaError::FencedInstance));
}

/// Regression: Java's consumer names its partitions in its metadata, so each restart rebalanced.
#[tokio::test(start_paused = true)]
async fn a_restart_rebalances_only_for_other_topics_and_an_admin_removes_the_member() {
    let mut rig = Rig::new();
    let restart = |rig: &mut Rig, id: &str, topics: [&str; 2], owned: &[u8]| {
        let mut request = Rig::request("", Some("n"), &["range"]);
        let mut metadata = Writer::default();
        metadata.i16(1);
        metadata.array(topics, Writer::string);
        metadata.bytes(owned);
        request.0.protocols[0].1 = metadata.finish();
        rig.group
            .join(rig.now, request, id.to_owned(), true)
            .unwrap();
        rig.pass(INITIAL_DELAY);
        rig.group.generation
    };
    assert_eq!(restart(&mut rig, "a", ["t", "u"], b"t-0"), 1);
    rig.assign(1);

    assert_eq!(restart(&mut rig, "b", ["u", "t"], b""), 1);
    assert_eq!(restart(&mut rig, "c", ["t", "v"], b""), 2);

    let mut leave = |id| rig.group.leave(rig.now, id, Some("n"));
    assert_eq!(
        (leave("b"), leave("")),
        (Err(KafkaError::FencedInstance), Ok(()))
    );
    assert_eq!(rig.group.state(), GroupState::Empty);
}

/// The leader knows only the member that was there before.
#[tokio::test(start_paused = true)]
async fn a_static_member_that_restarts_before_the_assignment_gets_partitions() {
    let mut rig = Rig::new();
    rig.join("a");
    for id in ["b", "c"] {
        let named = Rig::request("", Some("n"), &["range"]);
        let joined = rig.group.join(rig.now, named, id.to_owned(), true);
        assert_eq!(joined, Ok(Admission::Member(id.to_owned())));
        rig.pass(INITIAL_DELAY);
    }
    assert_eq!(rig.heartbeat("a", 1), Err(KafkaError::RebalanceInProgress));
    rig.join("a");
    rig.assign(2);
    assert_eq!(rig.group.assignment("c", 2), Some(Ok("c".into())));
}

#[tokio::test(start_paused = true)]
async fn clients_get_an_id_first_and_need_a_common_protocol() {
    let mut rig = Rig::pair();
    let mut join = |member: &str, protocols: &[&str]| {
        let request = Rig::request(member, None, protocols);
        rig.group.join(rig.now, request, "c".to_owned(), true)
    };
    // As in Kafka 4.4.0, such a client gets no id.
    assert_eq!(join("", &["other"]), Err(KafkaError::InconsistentProtocol));
    assert_eq!(join("c", &["range"]), Err(KafkaError::UnknownMember));
    assert_eq!(join("", &["range"]), Ok(Admission::Pending("c".to_owned())));
    assert_eq!(join("c", &["other"]), Err(KafkaError::InconsistentProtocol));
    assert_eq!(join("", &["range"]), Ok(Admission::Pending("c".to_owned())));
    assert_eq!(
        join("c", &["other", "range"]),
        Ok(Admission::Member("c".to_owned()))
    );
}

/// Another coordinator goes on where this one was.
#[tokio::test(start_paused = true)]
async fn a_saved_group_goes_on_elsewhere() {
    let mut rig = Rig::pair();
    let saved = rig.group.describe();
    rig.pass(SECOND * 5);
    rig.group = ClassicGroup::restored(saved, rig.now);
    assert_eq!(rig.heartbeat("b", 1), Ok(()));
    assert_eq!(rig.group.assignment("b", 1), Some(Ok("b".into())));
    rig.pass(SECOND * 9);
    assert_eq!(rig.group.state(), GroupState::Stable);
}

/// Regression: its heartbeats kept the others waiting without end.
#[test]
fn a_leader_that_sends_no_assignments_is_removed_at_the_rebalance_timeout() {
    let mut rig = Rig::new();
    rig.join("a");
    rig.join("b");
    rig.pass(INITIAL_DELAY);
    assert_eq!(rig.group.sync(rig.now, ("b", 1), vec![]), Ok(None));

    for _ in 0..60 {
        assert_eq!(rig.group.assignment("b", 1), None);
        rig.group.heartbeat(rig.now, ("a", 1)).unwrap();
        rig.pass(SECOND);
    }

    let rejoin = Some(Err(KafkaError::RebalanceInProgress));
    assert_eq!(rig.group.assignment("b", 1), rejoin);
    assert!(rig.group.members.keys().eq(["b"]));
}

/// As in Kafka 4.4.0. Regression: the rebalance waited for the longer session timeout.
#[test]
fn a_rebalance_ends_at_its_timeout_and_keeps_absent_static_members() {
    let mut rig = Rig::new();
    let join = |rig: &mut Rig, id: &str, instance| {
        let mut request = Rig::request("", instance, &["range"]);
        request.0.rebalance_ms = 2_000;
        rig.group
            .join(rig.now, request, id.to_owned(), false)
            .unwrap();
    };
    join(&mut rig, "a", Some("n"));
    join(&mut rig, "b", None);
    rig.pass(INITIAL_DELAY);
    rig.assign(1);

    join(&mut rig, "c", None);
    rig.pass(SECOND * 2);

    assert_eq!(rig.group.generation_of("c").unwrap().unwrap().leader, "c");
    assert!(rig.group.members.keys().eq(["a", "c"]));
    rig.assign(2);
    rig.pass(SECOND * 8);
    assert!(rig.group.members.keys().eq(["c"]));
}
