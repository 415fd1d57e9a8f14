//! The beginning and the end of logins.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};

use super::*;
use crate::{ExpectedClaims, TokenIssuer};

const READER: Grants<'static> = &[(Read, Kind::Topic, "t")];

/// AUTH-11.
#[tokio::test(start_paused = true)]
async fn a_login_has_one_attempt_small_frames_and_a_deadline() {
    let bench = LoginBench::new().await;
    let mut good = bench.add("ann", READER).await;
    let [mut wrong, mut large, mut slow] = [(); 3].map(|()| connection_to(&bench.front));

    assert_eq!(
        log_in(&mut wrong, "PLAIN", "\0ann\0other").await.error_code,
        58
    );
    large.write_u32(100_000).await.unwrap();

    assert!(bench.is_closed_within(1, &mut wrong).await);
    assert!(bench.is_closed_within(1, &mut large).await);
    assert!(bench.is_closed_within(21, &mut slow).await);
    assert_eq!(fetch_code(&mut good, "t", 0).await, 0);
}

#[tokio::test(start_paused = true)]
async fn the_first_handshake_is_followed_by_bare_messages() {
    let bench = LoginBench::new().await;
    bench.add("ann", READER).await;
    for (frame, reply) in [
        (b"\0\0\0\x07\0ann\0pw", Some(0)),
        (b"\0\0\0\x07\0ann\0no", None),
    ] {
        let mut client = connection_to(&bench.front);
        exchange_over(&mut client, 0, &handshake("PLAIN"))
            .await
            .unwrap();
        client.write_all(frame).await.unwrap();

        assert_eq!(client.read_u32().await.ok(), reply);
        assert_eq!(is_served(&mut client).await, reply.is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn only_scram_is_offered_where_others_can_listen() {
    let bench = LoginBench::new().await;
    let front = bench.front.called_by(Arc::new(Peer {
        may_send_secrets: false,
        ..Peer::LOCAL
    }));

    let response = send(&mut connection_to(&front), handshake("PLAIN")).await;

    assert_eq!(response.error_code, 33);
    assert_eq!(response.mechanisms, ["SCRAM-SHA-512", "SCRAM-SHA-256"]);
}

/// AUTH-11.
#[tokio::test(start_paused = true)]
async fn an_idle_connection_ends_with_its_user() {
    let bench = LoginBench::new().await;
    let mut client = bench.add("ann", READER).await;
    assert!(!bench.is_closed_within(100, &mut client).await);

    bench.change(PolicyChange::RemoveUser("ann".into())).await;

    assert!(bench.is_closed_within(5, &mut client).await);
}

/// AUTH-11.
#[tokio::test(start_paused = true)]
async fn a_certificate_without_a_user_needs_another_login() {
    let bench = LoginBench::new().await;
    bench.add("ann", READER).await;
    let front = bench.front.called_by(Arc::new(Peer {
        certificate: Some(CertifiedName::User("bob".into())),
        ..Peer::LOCAL
    }));

    assert!(!is_served(&mut connection_to(&front)).await);
    let mut client = connection_to(&front);
    log_in(&mut client, "PLAIN", "\0ann\0pw").await;
    assert!(is_served(&mut client).await);
    bench.change(PolicyChange::EnsureUser("bob".into())).await;
    assert!(is_served(&mut connection_to(&front)).await);
    assert_eq!(bench.refusals.lock().len(), 1);
}

/// AUTH-18.
#[tokio::test(start_paused = true)]
async fn a_session_ends_unless_its_own_user_renews_it() {
    let bench = LoginBench::with(async |_| SaslOptions {
        issuer: None,
        session_max: Some(SECOND * 60),
    })
    .await;
    let mut renewed = bench.add("ann", READER).await;
    let mut changed = bench.add("bob", READER).await;
    let mut expired = bench.connect("ann").await;
    bench.clock().sleep(SECOND * 61).await;

    assert_eq!(
        log_in(&mut renewed, "PLAIN", "\0ann\0pw")
            .await
            .session_lifetime_ms,
        60_000
    );
    assert_eq!(
        log_in(&mut changed, "PLAIN", "\0ann\0pw").await.error_code,
        58
    );
    assert!(is_served(&mut renewed).await);
    assert!(!is_served(&mut expired).await);
}

/// AUTH-17.
#[tokio::test(start_paused = true)]
async fn a_token_needs_a_user_a_published_key_and_the_expected_claims() {
    let published = Arc::new(Mutex::new(1));
    let bench = with_issuer(published.clone(), "aud").await;
    let now = bench.clock().wall_ms() / 1_000;
    let valid = json!({"alg": "EdDSA", "kid": "1", "iss": "i", "aud": ["a"], "sub": "ann", "exp": now + 100});
    let attempt = async |signer, field: &str, value: Value| {
        let mut fields = valid.clone();
        fields[field] = value;
        let message = bearer_message(signer, &fields);
        log_in(&mut connection_to(&bench.front), "OAUTHBEARER", &message).await
    };

    assert_eq!(attempt(1, "sub", json!("ann")).await.error_code, 58);
    assert_eq!(bench.refusals.lock().len(), 1);
    bench.change(PolicyChange::EnsureUser("ann".into())).await;
    assert!((90_000..=100_000).contains(&attempt(1, "aud", json!("a")).await.session_lifetime_ms));
    assert_eq!(attempt(2, "kid", json!("1")).await.error_code, 58);
    for (field, value) in [
        ("alg", json!("none")),
        ("crit", json!(["x"])),
        ("iss", json!("other")),
        ("aud", json!(["other"])),
        ("aud", Value::Null),
        ("sub", json!("")),
        ("exp", json!(now)),
        ("exp", Value::Null),
        ("nbf", json!(now + 90)),
        ("nbf", json!("soon")),
    ] {
        assert_eq!(attempt(1, field, value).await.error_code, 58, "{field}");
    }

    *published.lock() = 2;
    bench.clock().sleep(SECOND * 10).await;
    assert_eq!(attempt(2, "kid", json!("2")).await.error_code, 0);
    assert_eq!(attempt(1, "kid", json!("1")).await.error_code, 58);
}

/// AUTH-17. Cognito's access tokens have no `aud`.
#[tokio::test(start_paused = true)]
async fn the_audience_can_be_in_another_claim() {
    let bench = with_issuer(Arc::new(Mutex::new(1)), "client_id").await;
    bench.change(PolicyChange::EnsureUser("ann".into())).await;
    let expiry = bench.clock().wall_ms() / 1_000 + 100;

    for (claim, audience, code) in [
        ("client_id", "a", 0),
        ("client_id", "b", 58),
        ("aud", "a", 58),
    ] {
        let fields =
            json!({"alg": "EdDSA", "iss": "i", claim: audience, "sub": "ann", "exp": expiry});
        let message = bearer_message(1, &fields);

        let answer = log_in(&mut connection_to(&bench.front), "OAUTHBEARER", &message).await;

        assert_eq!(answer.error_code, code, "{fields}");
    }
}

/// The same fields serve as header and as claims.
fn bearer_message(signer: u8, fields: &Value) -> String {
    let signed = format!("{0}.{0}", BASE64_URL_SAFE_NO_PAD.encode(fields.to_string()));
    let signature = BASE64_URL_SAFE_NO_PAD.encode(key(signer).sign(signed.as_bytes()));
    format!("n,,\x01auth=Bearer {signed}.{signature}\x01\x01")
}

fn key(number: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[number; 32]).unwrap()
}

/// The issuer has the one key whose number is `published`.
async fn with_issuer(published: Arc<Mutex<u8>>, audience_claim: &str) -> LoginBench {
    let load = Box::new(move || {
        let number = *published.lock();
        let x = BASE64_URL_SAFE_NO_PAD.encode(key(number).public_key());
        let key = json!({"kty": "OKP", "crv": "Ed25519", "kid": number.to_string(), "x": x});
        Ok(json!({"keys": [key]}).to_string())
    });
    let expected = ExpectedClaims {
        issuer: "i".into(),
        audience: "a".into(),
        audience_claim: audience_claim.into(),
        user_claim: "sub".into(),
    };
    LoginBench::with(async |clock| SaslOptions {
        issuer: Some(TokenIssuer::open(expected, load, clock).await),
        session_max: None,
    })
    .await
}

async fn is_served(client: &mut DuplexStream) -> bool {
    exchange_over(client, 12, &MetadataRequest::default())
        .await
        .is_ok()
}

/// Regression: kafka-python 3.0.12 reported a lost connection, and not the wrong password.
#[tokio::test(start_paused = true)]
async fn a_refused_login_is_answered_some_time_before_its_connection_ends() {
    let bench = LoginBench::new().await;
    let mut client = connection_to(&bench.front);

    assert_eq!(
        log_in(&mut client, "PLAIN", "\0ann\0wrong")
            .await
            .error_code,
        58
    );

    bench
        .clock()
        .within(SECOND / 4, client.read_u8())
        .await
        .unwrap_err();
    assert!(bench.is_closed_within(1, &mut client).await);
}
