//! Logins at front ends on a cluster in memory.

use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::future::join_all;
use milonga_client::{Log, Options};
use milonga_objects::users::UsersUpdate;
use milonga_objects::users::{PasswordHash, ROOT, ResourceKind, ScramMechanism};
use milonga_wire::{Caller, Role, StreamId};
use miniature::{Cluster, Fault};
use serde_json::json;

use super::attempts::{ADDRESS_PAUSE, NAME_PAUSE};
use super::auditor::DENIAL_PERIOD;
use super::denials::LOGGED_MAX;
use super::passwords::{hash_password, scram_hash, verify};
use super::queues::{AttemptQueues, QueueKey};
use super::*;

pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

pub(super) fn front_end(cluster: &Cluster) -> Logins {
    let (host, caller) = cluster.connect(Role::Control);
    let log = Log::new(host, caller, vec![cluster.address()], Options::default());
    Logins::new(
        &Objects::new(&log),
        ServedData::Streams,
        LoginOptions::default(),
    )
}

fn audited_front_end(sink: AuditSink) -> Logins {
    let mut logins = front_end(&Cluster::new(1, 1, 8, 1));
    let host = logins.users.log().host();
    logins.auditor = Auditor::new(Some(sink), &host.clock, &host.tasks);
    logins
}

fn client(principal: Principal) -> Client {
    Client {
        principal,
        address: HERE,
        must_log_in: false,
    }
}

pub(super) fn hashed(password: &str) -> Vec<PasswordHash> {
    vec![PasswordHash::Scram(scram_hash(
        ScramMechanism::Sha256,
        password.as_bytes(),
        vec![1],
        1,
    ))]
}

pub(super) async fn change(logins: &Logins, change: PolicyChange) {
    logins
        .users
        .update(&UsersUpdate::Change(change))
        .await
        .unwrap()
        .1
        .unwrap();
}

pub(super) async fn add_ann(logins: &Logins) -> Client {
    change(logins, PolicyChange::AddUser("ann".into(), hashed("right"))).await;
    client(logins.check_password("ann", b"right", HERE).await.unwrap())
}

#[test]
fn each_form_of_a_password_checks_it() {
    let hashes = hash_password(b"right", &Random::seeded(1));
    let checks: Vec<_> = hashes
        .iter()
        .map(|it| (verify(it, b"right"), verify(it, b"wrong")))
        .collect();
    assert_eq!(checks, [(true, false); 3]);

    // The password and the salt of the example in RFC 7677.
    let salt = BASE64_STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
    let hash = scram_hash(ScramMechanism::Sha256, b"pencil", salt, 4_096);
    assert_eq!(
        BASE64_STANDARD.encode(hash.stored_key.0),
        "WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY="
    );
}

/// AUTH-3.
#[tokio::test(start_paused = true)]
async fn a_token_holds_everywhere_while_it_is_used_and_its_password_stays() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let [one, other] = [&cluster; 2].map(front_end);
    let ann = add_ann(&one).await.principal;
    let used = one.issue_token(&ann).await.unwrap();
    let unused = one.issue_token(&ann).await.unwrap();

    for logins in [&other, &one] {
        one.clock().sleep(SECOND * 299).await;
        assert_eq!(logins.check_token(used.as_bytes()).await.unwrap(), ann);
    }
    one.check_token(unused.as_bytes()).await.unwrap_err();

    change(&one, PolicyChange::SetPassword("ann".into(), hashed("new"))).await;
    other.check_token(used.as_bytes()).await.unwrap_err();
    one.check_password("ann", b"right", HERE).await.unwrap_err();
    one.issue_token(&ann).await.unwrap_err();
}

/// AUTH-2.
#[tokio::test(start_paused = true)]
async fn an_idle_client_is_ended_within_five_seconds_though_its_name_is_used_again() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let [one, other] = [&cluster; 2].map(front_end);
    let ann = add_ann(&one).await;
    let mut revoked = Box::pin(one.until_revoked(&ann, Rights::is_admitted));
    one.clock()
        .within(SECOND * 9, &mut revoked)
        .await
        .unwrap_err();

    change(&other, PolicyChange::RemoveUser("ann".into())).await;
    add_ann(&other).await;

    one.clock().within(SECOND * 5, revoked).await.unwrap();
}

/// AUTH-5.
#[tokio::test(start_paused = true)]
async fn no_client_is_admitted_by_a_copy_that_is_old_or_not_loaded() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let [one, new, idle] = [&cluster; 3].map(front_end);
    let anonymous = client(Principal::Anonymous);
    assert!(idle.rights(&anonymous).await.unwrap().is_admitted());
    let ann = add_ann(&one).await;
    change(&one, PolicyChange::AssignRole("ann".into(), ROOT.into())).await;
    change(&one, PolicyChange::RequireLogin(true)).await;
    assert!(!new.rights(&anonymous).await.unwrap().is_admitted());
    one.clock().sleep(SECOND * 5).await;
    assert!(!idle.rights(&anonymous).await.unwrap().is_admitted());

    cluster.rule(|_, _| Some(Fault::Down));

    one.rights(&ann).await.unwrap_err();
}

/// AUTH-6. The clock is simulated.
#[tokio::test(start_paused = true)]
async fn wrong_passwords_are_slow_and_audited_and_lock_no_user_out() {
    let events = Arc::new(Mutex::new(vec![]));
    let sink = events.clone();
    let logins = audited_front_end(Arc::new(move |event| sink.lock().push(event.name)));
    add_ann(&logins).await;
    let attempt = async |name: String, password: &str, address| {
        let began = logins.clock().now();
        let outcome = logins
            .check_password(&name, password.as_bytes(), address)
            .await;
        assert_eq!(outcome.is_ok(), password == "right");
        logins.clock().now().since(began)
    };

    let guesses = join_all((0..20).map(|_| attempt("ann".into(), "wrong", HERE)));
    let far = attempt("ann".into(), "right", [192, 0, 2, 1].into());
    let (_, near, far) = tokio::join!(guesses, attempt("ann".into(), "right", HERE), far);
    let sprayed = join_all((0..30).map(|it| attempt(it.to_string(), "wrong", HERE))).await;

    assert!(near >= NAME_PAUSE * 20 && far < ADDRESS_PAUSE);
    assert!(sprayed.into_iter().max() >= Some(ADDRESS_PAUSE * 29));
    assert_eq!(
        *events.lock(),
        [vec![Some("ann".to_owned()); 20], vec![None; 30]].concat()
    );
}

/// AUTH-6. Regression: its names took the queues of all others.
#[tokio::test(start_paused = true)]
async fn a_flood_of_names_is_cut_short_and_delays_no_remembered_password() {
    let logins = front_end(&Cluster::new(1, 1, 8, 1));
    add_ann(&logins).await;
    let guess = async |name: u32| {
        logins
            .check_proof(&name.to_string(), HERE, |_| None::<()>)
            .await
    };
    let flood = join_all((0..5_000).map(|it| logins.clock().within(SECOND, guess(it))));
    let others = async {
        logins.clock().sleep(ADDRESS_PAUSE / 2).await;
        for address in [[192, 0, 2, 1].into(), HERE] {
            let login = logins.check_password("ann", b"right", address);
            logins
                .clock()
                .within(ADDRESS_PAUSE, login)
                .await
                .unwrap()
                .unwrap();
        }
    };

    let (guesses, ()) = tokio::join!(flood, others);

    let waiting = guesses.iter().filter(|it| it.is_err()).count();
    assert!((1..=1_024).contains(&waiting), "{waiting}");
}

#[tokio::test(start_paused = true)]
async fn only_queues_without_an_attempt_or_a_pause_are_dropped() {
    let now = front_end(&Cluster::new(1, 1, 8, 1)).clock().now();
    let mut queues = AttemptQueues::default();
    let mut open = |name, at| queues.open(QueueKey::new(HERE, Some(name)), at).unwrap();
    let _used = open("used", now);
    *open("paused", now).lock().await = now.plus(SECOND * 2);
    open("idle", now);

    let next = ["used", "paused", "idle"].map(|it| *open(it, now.plus(SECOND)).try_lock().unwrap());

    assert_eq!(next, [now, now.plus(SECOND * 2), now.plus(SECOND)]);
}

/// Regression: a certificate outlived its user, and lost that user's denials.
#[tokio::test(start_paused = true)]
async fn a_proved_name_is_admitted_only_while_it_has_a_user() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let [one, other] = [&cluster; 2].map(front_end);
    let is_admitted = async || {
        let ann = client(one.admit_name("ann").await.unwrap());
        one.rights(&ann).await.unwrap().is_admitted()
    };

    assert!(!is_admitted().await);
    add_ann(&other).await;
    assert!(is_admitted().await);
    change(&one, PolicyChange::RemoveUser("ann".into())).await;
    assert!(!is_admitted().await);
}

/// Regression: each request waited for the log.
#[tokio::test(start_paused = true)]
async fn without_users_an_outage_delays_one_request_in_a_few_seconds() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let logins = front_end(&cluster);
    let anonymous = client(Principal::Anonymous);
    logins.rights(&anonymous).await.unwrap();
    cluster.rule(|_, _| Some(Fault::Down));

    for _ in 0..2 {
        logins.clock().sleep(SECOND * 5).await;
        let began = logins.clock().now();
        for _ in 0..10 {
            assert!(logins.rights(&anonymous).await.unwrap().is_admitted());
        }
        assert_eq!(logins.clock().now().since(began), OPEN_SYNC_MAX);
    }
}

/// Regression: a certificate for one topic read all of etcd's keys.
#[test]
fn a_certificate_for_one_topic_reaches_nothing_else() {
    let mut caller = Caller::new(
        milonga_wire::ClusterId([1; 16]),
        Role::Writer,
        "shop".parse().unwrap(),
    );
    caller.streams.push("kafka/orders".to_owned());
    let shop = client(Principal::Member(caller.into()));
    let reads = |served, kind, name| {
        Rights::new(Arc::default(), shop.clone(), Arc::new(served), true)
            .allows(Operation::Read, Resource::named(kind, name))
    };

    assert!(reads(
        ServedData::Topics("kafka".into()),
        ResourceKind::Topic,
        "orders"
    ));
    assert!(!reads(
        ServedData::Topics("kafka".into()),
        ResourceKind::Topic,
        "wages"
    ));
    assert!(!reads(
        ServedData::Topics("other".into()),
        ResourceKind::Topic,
        "orders"
    ));
    assert!(!reads(
        ServedData::Keyspace(StreamId::of_name("keys"), "keys".to_owned()),
        ResourceKind::Key,
        "kafka/orders"
    ));
    assert!(!reads(ServedData::Streams, ResourceKind::Stream, "keys"));
}

/// AUTH-6. A salt that varied would show that its name has no user.
#[tokio::test(start_paused = true)]
async fn all_front_ends_show_the_same_salt_for_an_unknown_name() {
    use ScramMechanism::{Sha256, Sha512};
    let cluster = Cluster::new(1, 1, 8, 1);
    let salt = async |name, mechanism| {
        front_end(&cluster)
            .scram_hash(name, mechanism)
            .await
            .unwrap()
            .salt
    };

    let racing = join_all([salt("bob", Sha256), salt("bob", Sha256)]).await;
    add_ann(&front_end(&cluster)).await;
    front_end(&cluster).users.snapshot().await.unwrap();

    assert_eq!(racing[0], racing[1]);
    assert_eq!(racing[0], salt("bob", Sha256).await);
    assert_ne!(racing[0], salt("bob", Sha512).await);
    assert_ne!(racing[0], salt("eve", Sha256).await);
}

/// AUTH-5. A token that is due for renewal must take the long way, too, or it would end in use.
#[tokio::test(start_paused = true)]
async fn the_rights_of_a_token_are_known_only_from_a_fresh_copy() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let logins = front_end(&cluster);
    let ann = add_ann(&logins).await;
    let token = logins.issue_token(&ann.principal).await.unwrap();
    let cache = TokenCache::default();
    let known = || logins.known_token_rights(token.as_bytes(), &Peer::LOCAL, &cache);
    assert_eq!(known().unwrap().client(), &ann);

    logins.clock().sleep(SECOND * 5).await;
    assert!(known().is_none());

    logins.clock().sleep(SECOND * 70).await;
    logins.policy().await.unwrap();
    assert!(known().is_none());
}

/// AUTH-3.
#[tokio::test(start_paused = true)]
async fn a_cached_token_serves_no_other_and_ends_with_its_password() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let logins = front_end(&cluster);
    let ann = add_ann(&logins).await;
    let token = logins.issue_token(&ann.principal).await.unwrap();
    let cache = TokenCache::default();
    let known = |token: &str| logins.known_token_rights(token.as_bytes(), &Peer::LOCAL, &cache);

    assert!(known(&token).is_some());
    assert!(known("another").is_none());
    assert!(known(&token).is_some());
    change(
        &logins,
        PolicyChange::SetPassword("ann".into(), hashed("new")),
    )
    .await;
    assert!(known(&token).is_none());
}

/// AUTH-6.
#[tokio::test(start_paused = true)]
async fn certificates_without_a_user_are_audited_within_bounds() {
    let events = Arc::new(Mutex::new(vec![]));
    let sink = events.clone();
    let logins = audited_front_end(Arc::new(move |event| sink.lock().extend(event.name)));
    let ann = add_ann(&logins).await;
    let mut ghost = client(logins.admit_name("ghost").await.unwrap());

    for client in [&ann, &ghost, &ghost] {
        logins.audit_unknown_user(client);
    }
    assert_eq!(*events.lock(), ["ghost"]);

    logins.clock().sleep(UNKNOWN_NAME_PAUSE).await;
    for number in 0..1_000_u32 {
        ghost.address = number.to_be_bytes().into();
        logins.audit_unknown_user(&ghost);
    }
    assert_eq!(events.lock().len(), 1 + UNKNOWN_NAMES_MAX);
}

/// AUTH-38.
#[tokio::test(start_paused = true)]
async fn a_flood_of_denials_is_counted_and_hides_none_of_another_user() {
    let events = Arc::new(Mutex::new(vec![]));
    let sink = events.clone();
    let logins = audited_front_end(Arc::new(move |event| sink.lock().push(event)));
    let deny = async |name: &str, topic: &str| {
        let user = client(logins.admit_name(name).await.unwrap());
        let topic = Resource::named(ResourceKind::Topic, topic);
        assert!(
            !logins
                .rights(&user)
                .await
                .unwrap()
                .require(Operation::Write, topic)
        );
    };
    for name in ["ann", "bob"] {
        change(&logins, PolicyChange::AddUser(name.into(), vec![])).await;
    }

    for number in 0..1_000 {
        deny("ann", &(number / 2).to_string()).await;
    }
    deny("bob", "t").await;
    logins.clock().sleep(DENIAL_PERIOD + SECOND).await;
    deny("ann", "0").await;

    let lines: Vec<_> = events.lock().iter().map(|it| json!(it)).collect();
    let denied = |name: &str, resource: &str| {
        json!({"name": name, "address": HERE, "does": "write", "resource": resource,
            "refused": "permission denied"})
    };
    let counted = json!({"name": "ann", "address": HERE, "does": "further operations",
        "refused": "permission denied", "suppressed": 1_000 - LOGGED_MAX});
    assert_eq!(lines[1], denied("ann", "topic 1"));
    assert_eq!(
        lines[LOGGED_MAX..],
        [denied("bob", "topic t"), counted, denied("ann", "topic 0")]
    );
}
