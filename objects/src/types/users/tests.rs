//! Decisions and changes of the users, without a log.

use milonga_host::Random;

use super::PolicyChange::{
    AddRole, AddUser, AssignRole, RemoveRole, RemoveScramHash, RemoveUser, RequireLogin,
    SetPassword, SetScramHash, UnassignRole,
};
use super::ResourceKind::{Key, Topic};
use super::sessions::USER_SESSIONS_MAX;
use super::*;

/// The user `ann`, with the role `team`.
fn team() -> AccessPolicy {
    let mut policy = AccessPolicy::default();
    for change in [
        AddUser("ann".into(), vec![]),
        AddRole("team".into()),
        AssignRole("ann".into(), "team".into()),
    ] {
        policy.apply(Position(1), change).unwrap();
    }
    policy
}

fn give(policy: &mut AccessPolicy, grantee: Grantee, grant: Grant) -> Result<(), UsersError> {
    let change = PolicyChange::ChangeGrants {
        grantee,
        revoked: [].into(),
        granted: [grant].into(),
    };
    policy.apply(Position(2), change)
}

fn scram(mechanism: ScramMechanism, salt: u8) -> ScramHash {
    let [salt, stored_key, server_key] = [salt, 201, 202].map(|byte| HashBytes(vec![byte]));
    ScramHash {
        mechanism,
        iterations: 4_096,
        salt,
        stored_key,
        server_key,
    }
}

/// AUTH-1. The reference looks at each grant for each key.
#[test]
fn a_range_is_allowed_exactly_if_each_of_its_keys_is() {
    let extend = |names: &[Vec<u8>], bytes: &[u8]| -> Vec<Vec<u8>> {
        let longer = names
            .iter()
            .flat_map(|name| bytes.iter().map(move |it| [name, &[*it][..]].concat()));
        longer.chain([vec![]]).collect()
    };
    let bounds = (0..2).fold(vec![vec![]], |names, _| extend(&names, &[0, 1, 255]));
    let keys = (0..3).fold(vec![vec![]], |names, _| extend(&names, &[0, 1, 2, 255]));
    let is_in = |key: &Vec<u8>, start: &Vec<u8>, end: &Option<Vec<u8>>| {
        key >= start && end.as_ref().is_none_or(|end| key < end)
    };
    let grantees = [
        Grantee::User("ann".into()),
        Grantee::Role("team".into()),
        Grantee::AllUsers,
    ];
    for seed in 0..300 {
        let random = Random::seeded(seed);
        let name = || bounds[random.below(bounds.len() as u64) as usize].clone();
        let end = || Some(name()).filter(|it| !it.is_empty());
        let mut policy = team();
        let mut given = vec![];
        for grantee in grantees.iter().cycle().take(6) {
            let patterns = [
                NamePattern::Name(name()),
                NamePattern::Prefix(name()),
                NamePattern::of_range(name(), end()),
            ];
            let mut grant = Grant::allow(
                Operation::Read,
                Key,
                patterns[random.below(3) as usize].clone(),
            );
            if random.below(5) == 0 {
                grant.effect = Effect::Deny;
            }
            given.extend(give(&mut policy, grantee.clone(), grant.clone()).map(|()| grant));
            let has = |effect, key: &Vec<u8>| {
                given
                    .iter()
                    .filter(|it| it.effect == effect)
                    .any(|it| match &it.pattern {
                        NamePattern::Name(name) => key == name,
                        NamePattern::Prefix(prefix) => key.starts_with(prefix),
                        NamePattern::Range(start, end) => is_in(key, start, end),
                    })
            };
            let expected = |key: &Vec<u8>| has(Effect::Allow, key) && !has(Effect::Deny, key);
            let allows = |it| policy.allows(("ann", None), Operation::Read, it);

            let start = name();
            let end = end();
            let whole = expected(&start)
                && keys
                    .iter()
                    .filter(|it| is_in(it, &start, &end))
                    .all(expected);
            assert_eq!(
                allows(Resource::Range(Key, &start, end.as_deref())),
                whole,
                "seed {seed}"
            );
            assert_eq!(
                allows(Resource::Named(Key, &start)),
                expected(&start),
                "seed {seed}"
            );
            assert_eq!(
                allows(Resource::Any(Key)),
                keys.iter().any(expected),
                "seed {seed}"
            );
            assert!(!allows(Resource::Any(Topic)));
        }
    }
}

/// AUTH-1, as in Kafka 4.4.0.
#[test]
fn a_permission_implies_others_and_a_denial_only_itself_at_its_address() {
    let mut policy = team();
    let read = Grant::allow(Operation::Read, Topic, NamePattern::Name("t".into()));
    let far = Some([192, 0, 2, 1].into());
    let hidden = Grant {
        operation: Operation::Describe,
        effect: Effect::Deny,
        host: far,
        ..read.clone()
    };
    give(&mut policy, Grantee::Role("team".into()), read).unwrap();
    give(&mut policy, Grantee::AllUsers, hidden).unwrap();
    let rights = |policy: &AccessPolicy, client| {
        [Operation::Read, Operation::Describe, Operation::Write]
            .map(|it| policy.allows(client, it, Resource::named(Topic, "t")))
    };
    let near = Some([127, 0, 0, 1].into());

    assert_eq!(rights(&policy, ("ann", near)), [true, true, false]);
    assert_eq!(rights(&policy, ("ann", far)), [true, false, false]);
    assert_eq!(rights(&policy, ("ann", None)), [true, false, false]);
    assert_eq!(rights(&policy, ("bob", near)), [false; 3]);
    policy
        .apply(Position(3), RemoveRole("team".into()))
        .unwrap();
    assert_eq!(rights(&policy, ("ann", near)), [false; 3]);
    assert!(policy.users["ann"].roles.is_empty());
}

#[test]
fn logins_are_required_only_while_a_user_can_manage_them() {
    let mut policy = team();
    let mut apply = |change| policy.apply(Position(2), change);
    assert_eq!(apply(RequireLogin(true)), Err(UsersError::NoRoot));
    apply(AssignRole("ann".into(), ROOT.into())).unwrap();
    apply(RequireLogin(true)).unwrap();

    for last in [
        RemoveUser("ann".into()),
        UnassignRole("ann".into(), ROOT.into()),
        RemoveRole(ROOT.into()),
    ] {
        assert_eq!(apply(last), Err(UsersError::NoRoot));
    }
}

#[test]
fn no_form_of_a_password_outlasts_its_change_by_kafkas_tools() {
    use ScramMechanism::{Sha256, Sha512};
    let whole = vec![
        PasswordHash::Scram(scram(Sha512, 0)),
        PasswordHash::Bcrypt(HashBytes(vec![0])),
    ];
    let mut policy = team();
    let mut after = |change| {
        policy.apply(Position(2), change).unwrap();
        policy.users["ann"].password.clone()
    };
    after(SetPassword("ann".into(), whole.clone()));
    assert_eq!(after(RemoveScramHash("ann".into(), Sha512)), []);
    after(SetPassword("ann".into(), whole));
    assert_eq!(after(SetScramHash("ann".into(), scram(Sha256, 1))).len(), 1);
    let both = after(SetScramHash("ann".into(), scram(Sha512, 2)));
    assert_eq!(
        both,
        [scram(Sha512, 2), scram(Sha256, 1)].map(PasswordHash::Scram)
    );
    // AUTH-4.
    assert!(!format!("{both:?}").contains("201"));
}

/// AUTH-3.
#[test]
fn sessions_are_limited_survive_a_snapshot_and_end_with_their_password() {
    let mut state = UsersState {
        policy: team().into(),
        ..UsersState::default()
    };
    let token = |number: u64| TokenDigest::try_from(number.to_be_bytes().repeat(4)).unwrap();
    let begin = |number| UsersUpdate::BeginSession(token(number), "ann".into(), Position(1));
    for number in 0..=USER_SESSIONS_MAX as u64 {
        state.apply(Position(2 * number), begin(number)).unwrap();
        state
            .apply(
                Position(2 * number + 1),
                UsersUpdate::RenewSession(token(0)),
            )
            .unwrap();
    }
    assert_eq!(
        [0, 1, 2].map(|it| state.session(&token(it)).is_some()),
        [true, false, true]
    );
    let mut image = ImageWriter::default();
    state.snapshot(&mut image);
    assert!(UsersState::restore(&mut ImageReader::new(image.finish().0)).unwrap() == state);

    state
        .apply(
            Position(3),
            UsersUpdate::Change(SetPassword("ann".into(), vec![])),
        )
        .unwrap();

    assert_eq!(state.session(&token(0)), None);
    assert_eq!(
        state.apply(Position(4), begin(0)),
        Err(UsersError::UnknownUser)
    );
}
