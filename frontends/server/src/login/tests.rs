//! Logins at front ends on a cluster in memory.

use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::future::join_all;
use milonga_client::{Log, Options};
use milonga_objects::users::{PasswordHash, ROOT, ResourceKind, ScramMechanism};
use milonga_wire::{Caller, Role, StreamId};
use miniature::{Cluster, Fault};

use super::attempts::{ADDRESS_PAUSE, NAME_PAUSE};
use super::passwords::{hash_password, scram_hash, verify};
use super::*;

const SECOND: Duration = Duration::from_secs(1);
const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

fn front_end(cluster: &Cluster) -> Logins {
    let (host, caller) = cluster.connect(Role::Control);
    let log = Log::new(host, caller, vec![cluster.address()], Options::default());
    Logins::new(
        &Objects::new(&log),
        ServedData::Streams,
        LoginOptions::default(),
    )
}

fn client(principal: Principal) -> Client {
    Client {
        principal,
        address: HERE,
    }
}

fn hashed(password: &str) -> Vec<PasswordHash> {
    vec![PasswordHash::Scram(scram_hash(
        ScramMechanism::Sha256,
        password.as_bytes(),
        vec![1],
        1,
    ))]
}

async fn change(logins: &Logins, change: PolicyChange) {
    logins
        .users
        .update(&UsersUpdate::Change(change))
        .await
        .unwrap()
        .1
        .unwrap();
}

async fn add_ann(logins: &Logins) -> Client {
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
    let mut logins = front_end(&Cluster::new(1, 1, 8, 1));
    let events = Arc::new(Mutex::new(vec![]));
    let sink = events.clone();
    logins.options.audit = Some(Arc::new(move |event| sink.lock().push(event.name)));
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
        ServedData::Keyspace(StreamId::of_name("keys")),
        ResourceKind::Key,
        "kafka/orders"
    ));
    assert!(!reads(ServedData::Streams, ResourceKind::Stream, "keys"));
}
