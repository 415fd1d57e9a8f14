//! Tokens under wrong clocks, restarts and full disks.

use futures_util::future::join_all;
use milonga_client::{Log, Options};
use milonga_objects::users::{ROOT, ScramMechanism};
use milonga_wire::Role;
use miniature::Cluster;

use super::reserve::USER_RECORDS_MAX;
use super::tests::{HERE, SECOND, add_ann, change, front_end, hashed};
use super::*;

async fn holds(logins: &Logins, token: &str) -> bool {
    logins.check_token(token.as_bytes()).await.is_ok()
}

async fn log_end(logins: &Logins) -> usize {
    logins.users.sync().await.unwrap();
    logins.users.played().0.try_into().unwrap()
}

/// AUTH-7.
#[tokio::test(start_paused = true)]
async fn tokens_hold_and_end_whatever_the_wall_clocks_show() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let right = front_end(&cluster);
    let (mut host, caller) = cluster.connect(Role::Control);
    host.clock = Clock::simulated(0, right.clock().wall_ms());
    let log = Log::new(host, caller, vec![cluster.address()], Options::default());
    let wrong = Logins::new(
        &Objects::new(&log),
        ServedData::Streams,
        LoginOptions::default(),
    );
    let ann = add_ann(&right).await.principal;

    for ahead_ms in [600_000, -600_000] {
        wrong.clock().set_wall(ahead_ms);
        for (issuer, other) in [(&right, &wrong), (&wrong, &right)] {
            let token = issuer.issue_token(&ann).await.unwrap();
            for seconds in [0, 45, 300] {
                right.clock().sleep(SECOND * seconds).await;
                assert!(holds(other, &token).await);
            }
            right.clock().sleep(SECOND * 420).await;
            assert!(!holds(other, &token).await && !holds(issuer, &token).await);
        }
    }
}

/// AUTH-7. A new front end does not know how soon the others will end a session.
#[tokio::test(start_paused = true)]
async fn a_new_front_end_renews_old_tokens_and_brings_back_no_ended_one() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let old = front_end(&cluster);
    let ann = add_ann(&old).await.principal;
    let used = old.issue_token(&ann).await.unwrap();
    let unused = old.issue_token(&ann).await.unwrap();
    old.clock().sleep(SECOND * 299).await;

    let new = front_end(&cluster);
    assert!(holds(&new, &used).await);
    old.clock().sleep(SECOND * 299).await;

    assert!(!holds(&front_end(&cluster), &unused).await);
    assert!(holds(&old, &used).await);
}

/// AUTH-8. Regression: an admin could not log in to delete keys.
#[tokio::test(start_paused = true)]
async fn logins_renewals_and_revocations_go_on_in_the_reserve() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let [one, other] = [&cluster; 2].map(front_end);
    let ann = add_ann(&one).await.principal;
    let earlier = one.issue_token(&ann).await.unwrap();
    cluster.in_reserve("u-00");

    let later = one.issue_token(&ann).await.unwrap();
    for _ in 0..3 {
        one.clock().sleep(SECOND * 299).await;
        assert!(holds(&other, &earlier).await && holds(&other, &later).await);
    }
    one.scram_hash("ann", ScramMechanism::Sha256).await.unwrap();

    change(&one, PolicyChange::SetPassword("ann".into(), hashed("new"))).await;
    let again = one.check_password("ann", b"new", HERE).await.unwrap();
    assert!(holds(&other, &one.issue_token(&again).await.unwrap()).await);
    assert!(!holds(&other, &later).await);
    one.issue_token(&ann).await.unwrap_err();
    change(&one, PolicyChange::RemoveUser("ann".into())).await;
    add_ann(&one).await;
    change(&one, PolicyChange::AssignRole("ann".into(), ROOT.into())).await;
}

/// AUTH-8.
#[tokio::test(start_paused = true)]
async fn neither_logins_in_a_loop_nor_many_tokens_use_up_the_reserve() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let logins = front_end(&cluster);
    let ann = add_ann(&logins).await.principal;
    let log_in = || join_all((0..USER_RECORDS_MAX).map(|_| logins.issue_token(&ann)));
    let tokens = log_in().await;
    logins.clock().sleep(SECOND * 100).await;
    cluster.in_reserve("u-00");
    let before = log_end(&logins).await;

    for token in tokens {
        assert!(holds(&logins, &token.unwrap()).await);
        logins.clock().sleep(SECOND / 10).await;
    }
    assert!(log_in().await.iter().all(Result::is_ok));

    let written = log_end(&logins).await - before;
    assert!(written <= USER_RECORDS_MAX / 2 + 4, "{written}");
}
