//! Logins and permissions. Users change at another copy than the front end's, which thus lags.

mod data;
mod denials;
mod every_request;
mod limits;
mod management;
mod sessions;

use std::collections::BTreeSet;

use milonga_frontend_server::login::audit::AuditEvent;
use milonga_frontend_server::login::passwords::scram_hash;
use milonga_objects::users::Operation::{All, AlterConfigs, Create, Read, Write};
use milonga_objects::users::{
    Grant, Grantee, NamePattern, Operation, PasswordHash, PolicyChange, ResourceKind as Kind,
    ScramMechanism, Users, UsersUpdate,
};

use super::client::{exchange_over, only, write_request};
use super::*;
use crate::protocol::messages::cluster::MetadataRequest;
use crate::protocol::messages::records::{FetchPartition, FetchRequest};
use crate::protocol::messages::security::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest,
};
use crate::protocol::request::Request;

/// Permissions, each for a prefix.
type Grants<'a> = &'a [(Operation, Kind, &'a str)];

/// A front end that requires logins, with the topics `t` and `dlq.t`. [`ask`] needs no login.
struct LoginBench {
    front: Frontend,
    users: Users,
    cluster: Cluster,
    /// The refusals that were audited.
    refusals: Arc<Mutex<Vec<AuditEvent>>>,
}

impl LoginBench {
    async fn new() -> Self {
        Self::with(async |_| SaslOptions::default()).await
    }

    async fn with(sasl: impl AsyncFnOnce(&milonga_host::Clock) -> SaslOptions) -> Self {
        let cluster = Cluster::new(1, 1, 8, 1);
        let log = connect(&cluster);
        let mut options = options(1, None);
        options.logins.requires_login = true;
        let refusals = Arc::new(Mutex::new(vec![]));
        let sink = refusals.clone();
        options.logins.audit = Some(Arc::new(move |event: AuditEvent| {
            sink.lock().extend(event.refused.is_some().then_some(event));
        }));
        options.sasl = sasl(&log.host().clock).await;
        let front = Frontend::open(&log, options).await.unwrap();
        for topic in ["t", "dlq.t"] {
            let settings = [
                ("errors.deadletterqueue.group.enable", "true"),
                ("retention.ms", "-1"),
            ];
            let settings = settings.map(|(name, value)| (name.into(), value.into()));
            front
                .topics()
                .create(topic, None, settings.into())
                .await
                .unwrap();
        }
        write(&front, "t", batch(PLAIN, 0, &["secret"]))
            .await
            .unwrap();
        Self {
            front,
            users: Users::of(&Objects::new(&connect(&cluster))),
            cluster,
            refusals,
        }
    }

    fn clock(&self) -> &milonga_host::Clock {
        self.front.namespace().clock()
    }

    async fn change(&self, change: PolicyChange) {
        self.users
            .update(&UsersUpdate::Change(change))
            .await
            .unwrap()
            .1
            .unwrap();
    }

    async fn regrant(&self, user: &str, revoked: Grants<'_>, granted: Grants<'_>) {
        let [revoked, granted] = [revoked, granted].map(|all| {
            all.iter()
                .map(|it| Grant::allow(it.0, it.1, NamePattern::Prefix(it.2.into())))
                .collect::<BTreeSet<_>>()
        });
        self.change(PolicyChange::ChangeGrants {
            grantee: Grantee::User(user.into()),
            revoked,
            granted,
        })
        .await;
    }

    /// Adds a user with the password `pw`, and returns a connection of it.
    async fn add(&self, user: &str, grants: Grants<'_>) -> DuplexStream {
        let hash = scram_hash(ScramMechanism::Sha256, b"pw", vec![1], 1);
        self.change(PolicyChange::AddUser(
            user.into(),
            vec![PasswordHash::Scram(hash)],
        ))
        .await;
        self.regrant(user, &[], grants).await;
        self.connect(user).await
    }

    async fn connect(&self, user: &str) -> DuplexStream {
        let mut client = connection_to(&self.front);
        assert_eq!(
            log_in(&mut client, "PLAIN", &format!("\0{user}\0pw"))
                .await
                .error_code,
            0
        );
        client
    }

    async fn is_closed_within(&self, seconds: u32, client: &mut DuplexStream) -> bool {
        matches!(
            self.clock()
                .within(SECOND * seconds, client.read_u8())
                .await,
            Ok(Err(_))
        )
    }
}

/// Sends a request in its newest version, or in the newest that names topics.
async fn send<R: Request>(client: &mut DuplexStream, request: R) -> R::Response {
    exchange_over(client, 12.min(*R::API.versions().end()), &request)
        .await
        .unwrap()
}

fn handshake(mechanism: &str) -> SaslHandshakeRequest {
    SaslHandshakeRequest {
        mechanism: mechanism.to_owned(),
        ..Default::default()
    }
}

async fn log_in(
    client: &mut DuplexStream,
    mechanism: &str,
    message: &str,
) -> SaslAuthenticateResponse {
    assert_eq!(send(client, handshake(mechanism)).await.error_code, 0);
    send(
        client,
        SaslAuthenticateRequest {
            auth_bytes: message.to_owned().into(),
        },
    )
    .await
}

fn fetch_from(topic: &str, fetch_offset: i64) -> FetchRequest {
    let partition = FetchPartition {
        fetch_offset,
        partition_max_bytes: 1 << 20,
        ..Default::default()
    };
    FetchRequest {
        max_wait_ms: 30_000,
        min_bytes: 1,
        max_bytes: 1 << 20,
        topics: only(topic, partition),
        ..Default::default()
    }
}

async fn fetch_code(client: &mut DuplexStream, topic: &str, offset: i64) -> i16 {
    send(client, fetch_from(topic, offset)).await.topics[0].partitions[0].error_code
}
