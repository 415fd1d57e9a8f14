//! The bytes of the users in the log. Another order of variants would change what grants allow.

use bytes::Bytes;

use super::*;

#[test]
fn updates_and_snapshots_of_users_keep_their_bytes() {
    let mut state = UsersState::default();
    let mut lines = vec![];
    for (position, update) in (1..).zip(updates()) {
        let stored = encode(|to| to.write(&update));
        lines.push(format!("{stored:x}"));
        let read = ImageReader::new(vec![stored]).read_required().unwrap();
        state.apply(Position(position), read).unwrap();
    }
    let image = encode(|to| state.snapshot(to));
    lines.push(format!("{image:x}"));

    let expected = include_str!("stored.hex");
    assert!(
        expected.lines().eq(&lines),
        "the users now have:\n{}",
        lines.join("\n")
    );
    assert_eq!(
        UsersState::restore(&mut ImageReader::new(vec![image])).unwrap(),
        state
    );
}

fn updates() -> impl Iterator<Item = UsersUpdate> {
    changes()
        .into_iter()
        .chain(grants())
        .map(UsersUpdate::Change)
        .chain([
            UsersUpdate::BeginSession([1; 32], "ann".into(), Position(1)),
            UsersUpdate::RenewSession([1; 32]),
            UsersUpdate::EnsureDecoyKey(HashBytes(vec![9])),
            UsersUpdate::EnsureDecoyKey(HashBytes(vec![10])),
            UsersUpdate::EndSessions(Position(7)),
        ])
}

fn changes() -> Vec<PolicyChange> {
    let scram = |mechanism| {
        let [salt, stored_key, server_key] = [1, 2, 3].map(|it| HashBytes(vec![it]));
        ScramHash {
            mechanism,
            iterations: 4_096,
            salt,
            stored_key,
            server_key,
        }
    };
    let password = vec![
        PasswordHash::Scram(scram(ScramMechanism::Sha256)),
        PasswordHash::Bcrypt(HashBytes(vec![4])),
    ];
    let rates = |write, read| ByteRates { write, read };
    vec![
        PolicyChange::AddUser("ann".into(), password.clone()),
        PolicyChange::EnsureUser("bob".into()),
        PolicyChange::SetPassword("bob".into(), password),
        PolicyChange::SetScramHash("bob".into(), scram(ScramMechanism::Sha512)),
        PolicyChange::RemoveScramHash("bob".into(), ScramMechanism::Sha512),
        PolicyChange::RemoveUser("bob".into()),
        PolicyChange::AddRole("old".into()),
        PolicyChange::AssignRole("ann".into(), "old".into()),
        PolicyChange::UnassignRole("ann".into(), "old".into()),
        PolicyChange::RemoveRole("old".into()),
        PolicyChange::AddRole("team".into()),
        PolicyChange::AssignRole("ann".into(), ROOT.into()),
        PolicyChange::SetRates(Some("ann".into()), rates(Some(5), None)),
        PolicyChange::SetRates(None, rates(None, Some(6))),
        PolicyChange::RequireLogin(true),
    ]
}

/// Each operation, kind, pattern, effect and grantee at least once.
fn grants() -> impl Iterator<Item = PolicyChange> {
    use Operation::{
        All, Alter, AlterConfigs, ClusterAction, Create, Delete, Describe, DescribeConfigs,
        IdempotentWrite, Read, Write,
    };
    use ResourceKind::{Cluster, Group, Key, Object, Stream, Topic, TransactionalId};
    let operations = [
        All,
        Read,
        Write,
        Create,
        Delete,
        Alter,
        Describe,
        ClusterAction,
        DescribeConfigs,
        AlterConfigs,
        IdempotentWrite,
    ];
    let patterns = [
        NamePattern::Name(vec![1]),
        NamePattern::Prefix(vec![2]),
        NamePattern::Range(vec![3], Some(vec![5])),
    ];
    let grantees = [
        Grantee::User("ann".into()),
        Grantee::Role("team".into()),
        Grantee::AllUsers,
    ];
    operations
        .into_iter()
        .enumerate()
        .map(move |(index, operation)| {
            let grant = Grant {
                kind: [Topic, Group, TransactionalId, Key, Object, Stream, Cluster][index % 7],
                pattern: patterns[index % 3].clone(),
                operation,
                effect: [Effect::Allow, Effect::Deny][index % 2],
                host: [[1_u8; 4].into(), [2_u8; 16].into()].get(index).copied(),
            };
            PolicyChange::ChangeGrants {
                grantee: grantees[index % 3].clone(),
                revoked: [].into(),
                granted: [grant].into(),
            }
        })
}

fn encode(write: impl FnOnce(&mut ImageWriter)) -> Bytes {
    let mut image = ImageWriter::default();
    write(&mut image);
    image.finish().0.concat().into()
}

#[test]
fn limits_keep_their_bytes_and_survive_a_snapshot() {
    use crate::limits::{Limit, LimitValue};
    let values = [
        LimitValue::FairShare,
        LimitValue::Amount(7),
        LimitValue::Unlimited,
    ];
    let values = Limit::ALL
        .into_iter()
        .zip(values.into_iter().cycle().map(Some));
    let update = UsersUpdate::Change(PolicyChange::SetLimits(None, values.collect()));
    let mut state = UsersState::default();

    let bytes = postcard::to_vec(&update).unwrap();
    state.apply(Position::FIRST, update).unwrap();

    let head = [0, 13, 0, 12];
    let entries = (0..12)
        .step_by(3)
        .flat_map(|it| [it, 1, 0, it + 1, 1, 1, 7, it + 2, 1, 2]);
    assert_eq!(bytes, head.into_iter().chain(entries).collect::<Vec<u8>>());
    let image = encode(|to| state.snapshot(to));
    assert_eq!(
        UsersState::restore(&mut ImageReader::new(vec![image])).unwrap(),
        state
    );
}

/// AUTH-43.
#[test]
fn the_requirement_of_a_port_keeps_its_bytes_and_needs_no_user() {
    let update = UsersUpdate::Change(PolicyChange::RequireLoginForPort);
    let mut state = UsersState::default();

    let bytes = postcard::to_vec(&update).unwrap();
    state.apply(Position::FIRST, update).unwrap();
    let image = encode(|to| state.snapshot(to));

    assert_eq!(bytes, [0, 14]);
    assert_eq!(format!("{image:x}"), "0c000000020000000000000000000001");
    let restored = UsersState::restore(&mut ImageReader::new(vec![image])).unwrap();
    assert!(restored.policy().requires_login());

    let end = UsersUpdate::Change(PolicyChange::RequireLogin(false));
    state.apply(Position(1), end).unwrap();
    let image = encode(|to| state.snapshot(to));
    let restored = UsersState::restore(&mut ImageReader::new(vec![image])).unwrap();
    assert!(!restored.policy().requires_login());
    assert!(restored.policy().has_port_ever_required_login());
}
