//! AUTH-20: each method of the table, in each protocol, from each kind of client.

use axum::http::Version;
use http_body_util::BodyExt;
use prost::Message;
use tonic::{Code, Status};

use super::*;
use crate::protocol as api;
use crate::service::routes::ApiRequest;
use crate::service::unary::PREFIX_BYTES;

type Senders = &'static [&'static str];

const ALL: Senders = &[
    "anonymous",
    "forger",
    "stranger",
    "reader",
    "certified reader",
    "reading member",
    "writer",
    "writing member",
    "root",
];
const KNOWN: Senders = ALL.split_at(2).1;
const READERS: Senders = ALL.split_at(3).1;
const WRITERS: Senders = &["writer", "writing member", "root"];
const LEASE_HOLDERS: Senders = &[
    "stranger",
    "reader",
    "certified reader",
    "writer",
    "writing member",
    "root",
];
const READING_OPERATORS: Senders = &["reading member", "writing member", "root"];
const WRITING_OPERATORS: Senders = &["writing member", "root"];
const ADMINS: Senders = &["root"];

/// A request, and the senders for which it succeeds.
struct MethodCase {
    method: &'static str,
    allowed: Senders,
    json: &'static str,
    framed: Vec<u8>,
}

fn case<Q: ApiRequest>(method: &'static str, allowed: Senders, json: &'static str) -> MethodCase {
    let message = api::json::decode::<Q>(json.as_bytes(), 99).unwrap()[0].encode_to_vec();
    let framed = [&[0], &(message.len() as u32).to_be_bytes()[..], &message].concat();
    MethodCase {
        method,
        allowed,
        json,
        framed,
    }
}

/// In base64, `YQ==` is `a`, `Yg==` is `b`, `eg==` is `z`, and `YS83` is `a/7`.
#[rustfmt::skip]
fn cases() -> Vec<MethodCase> {
    vec![
        case::<api::RangeRequest>("Range", READERS, r#"{"key":"YQ==","range_end":"Yg=="}"#),
        case::<api::RangeRequest>("Range", READING_OPERATORS, r#"{"key":"YQ==","range_end":"AA=="}"#),
        case::<api::RangeRequest>("RangeStream", READERS, r#"{"key":"YQ=="}"#),
        case::<api::PutRequest>("Put", WRITERS, r#"{"key":"YQ==","lease":7}"#),
        case::<api::PutRequest>("Put", WRITING_OPERATORS, r#"{"key":"eg==","lease":7}"#),
        case::<api::DeleteRangeRequest>("DeleteRange", WRITERS, r#"{"key":"YQ=="}"#),
        case::<api::TxnRequest>("Txn", READERS, r#"{"compare":[{"key":"YQ=="}]}"#),
        case::<api::TxnRequest>("Txn", WRITERS, r#"{"failure":[{"request_txn":{"success":[{"request_put":{"key":"YQ=="}}]}}]}"#),
        case::<api::CompactionRequest>("Compact", WRITING_OPERATORS, r#"{"revision":2}"#),
        case::<api::WatchRequest>("Watch", READERS, r#"{"create_request":{"key":"YQ=="}}"#),
        case::<api::LeaseGrantRequest>("LeaseGrant", LEASE_HOLDERS, r#"{"TTL":9}"#),
        case::<api::LeaseRequest>("LeaseRevoke", WRITERS, r#"{"ID":7}"#),
        case::<api::LeaseRequest>("LeaseKeepAlive", LEASE_HOLDERS, r#"{"ID":8}"#),
        case::<api::LeaseRequest>("LeaseKeepAlive", WRITERS, r#"{"ID":7}"#),
        case::<api::LeaseTimeToLiveRequest>("LeaseTimeToLive", KNOWN, r#"{"ID":7}"#),
        case::<api::LeaseTimeToLiveRequest>("LeaseTimeToLive", READERS, r#"{"ID":7,"keys":true}"#),
        case::<api::EmptyRequest>("LeaseLeases", READERS, "{}"),
        case::<api::EmptyRequest>("MemberList", KNOWN, "{}"),
        case::<api::EmptyRequest>("Status", KNOWN, "{}"),
        case::<api::AlarmRequest>("Alarm", KNOWN, "{}"),
        case::<api::AlarmRequest>("Alarm", WRITING_OPERATORS, r#"{"action":"DEACTIVATE"}"#),
        case::<api::EmptyRequest>("HashKV", READING_OPERATORS, "{}"),
        case::<api::EmptyRequest>("Defragment", READING_OPERATORS, "{}"),
        case::<api::EmptyRequest>("Snapshot", READING_OPERATORS, "{}"),
        case::<api::AuthenticateRequest>("Authenticate", ALL, r#"{"name":"reader","password":"right"}"#),
        case::<api::EmptyRequest>("AuthStatus", ALL, "{}"),
        case::<api::EmptyRequest>("AuthEnable", ADMINS, "{}"),
        case::<api::EmptyRequest>("AuthDisable", ADMINS, "{}"),
        case::<api::UserAddRequest>("UserAdd", ADMINS, r#"{"name":"new"}"#),
        case::<api::NameRequest>("UserGet", &["root", "writer"], r#"{"name":"writer"}"#),
        case::<api::EmptyRequest>("UserList", ADMINS, "{}"),
        case::<api::NameRequest>("UserDelete", ADMINS, r#"{"name":"writer"}"#),
        case::<api::UserChangePasswordRequest>("UserChangePassword", ADMINS, r#"{"name":"writer"}"#),
        case::<api::UserGrantRoleRequest>("UserGrantRole", ADMINS, r#"{"user":"writer","role":"root"}"#),
        case::<api::UserRevokeRoleRequest>("UserRevokeRole", ADMINS, r#"{"name":"writer","role":"writer"}"#),
        case::<api::NameRequest>("RoleAdd", ADMINS, r#"{"name":"new"}"#),
        case::<api::RoleRequest>("RoleGet", &["root", "writer"], r#"{"role":"writer"}"#),
        case::<api::EmptyRequest>("RoleList", ADMINS, "{}"),
        case::<api::RoleRequest>("RoleDelete", ADMINS, r#"{"role":"writer"}"#),
        case::<api::RoleGrantPermissionRequest>("RoleGrantPermission", ADMINS, r#"{"name":"writer","perm":{"permType":"WRITE","key":"eg=="}}"#),
        case::<api::RoleRevokePermissionRequest>("RoleRevokePermission", ADMINS, r#"{"role":"writer","key":"YQ==","range_end":"Yg=="}"#),
        case::<api::EmptyRequest>("Check", ALL, "{}"),
        case::<api::LockRequest>("Lock", WRITERS, r#"{"name":"YQ==","lease":7}"#),
        case::<api::UnlockRequest>("Unlock", WRITERS, r#"{"key":"YS83"}"#),
        case::<api::CampaignRequest>("Campaign", WRITERS, r#"{"name":"YQ==","lease":7}"#),
        case::<api::ProclaimRequest>("Proclaim", WRITERS, r#"{"leader":{"key":"YS83","rev":2}}"#),
        case::<api::LeaderRequest>("Leader", READERS, r#"{"name":"YQ=="}"#),
        case::<api::ResignRequest>("Resign", WRITERS, r#"{"leader":{"key":"YS83","rev":2}}"#),
        case::<api::LeaderRequest>("Observe", READERS, r#"{"name":"YQ=="}"#),
    ]
}

#[tokio::test(start_paused = true)]
async fn each_method_serves_exactly_the_clients_that_its_rule_names() {
    let cases = cases();
    let mut guarded = GuardedCluster::new().await;
    for (name, json_paths) in guarded.front.methods().json_paths {
        let (_, method) = name.split_once('/').unwrap();
        let own: Vec<_> = cases.iter().filter(|it| it.method == method).collect();
        assert!(!own.is_empty(), "{name} has no case");
        for path in json_paths.into_iter().take(1).chain([format!("/{name}")]) {
            for (case, sender) in own
                .iter()
                .flat_map(|case| ALL.iter().map(move |it| (case, *it)))
            {
                let before = state_of(&guarded).await;

                let answer = call(&guarded, sender, &path, case).await;

                assert_eq!(
                    answer,
                    expected(name, sender, case),
                    "{path} {} from {sender}",
                    case.json
                );
                if state_of(&guarded).await != before {
                    assert_eq!(answer.0, Code::Ok, "{path} from {sender} had an effect");
                    guarded = GuardedCluster::new().await;
                }
            }
        }
    }
}

fn expected(name: &str, sender: &str, case: &MethodCase) -> (Code, String) {
    let (code, text) = match sender {
        _ if case.allowed.contains(&sender) => return (Code::Ok, String::new()),
        "anonymous" => (Code::InvalidArgument, NO_LOGIN),
        "forger" => (Code::Unauthenticated, BAD_TOKEN),
        _ => (Code::PermissionDenied, DENIED),
    };
    if case.method == "Watch" {
        return (
            Code::Ok,
            format!("rpc error: code = {code:?} desc = {text}"),
        );
    }
    let loses_code =
        name.starts_with("v3") && case.method != "Observe" && !sender.ends_with("member");
    (
        if loses_code { Code::Unknown } else { code },
        text.to_owned(),
    )
}

async fn state_of(guarded: &GuardedCluster) -> impl PartialEq + use<> {
    let keys = guarded.front.replica.read(|it| {
        let leases = it
            .leases()
            .filter(|(_, it)| it.member.is_none())
            .map(|(_, it)| it.renewed);
        (it.revision(), it.compacted, leases.max())
    });
    (
        keys.await.unwrap(),
        guarded.front.logins.policy().await.unwrap().revision(),
    )
}

/// The code and the error of the first answer.
async fn call(
    guarded: &GuardedCluster,
    sender: &str,
    path: &str,
    case: &MethodCase,
) -> (Code, String) {
    if let Some(path) = path.strip_prefix("/v3/") {
        let answer = guarded
            .next(&mut guarded.open(sender, path, case.json).await)
            .await;
        let code = answer["code"].as_i64().unwrap_or_default();
        return (Code::from(code as i32), error_of(&answer).to_owned());
    }
    let request = guarded.request(sender, path).version(Version::HTTP_2);
    let mut response = guarded.send(request, case.framed.clone()).await;
    let status = match response.frame().await.map(|it| it.unwrap().into_data()) {
        None => Status::from_header_map(response.headers()).unwrap(),
        Some(Err(last)) => Status::from_header_map(last.trailers_ref().unwrap()).unwrap(),
        Some(Ok(data)) if case.method == "Watch" => Status::ok(
            api::WatchResponse::decode(&data[PREFIX_BYTES..])
                .unwrap()
                .cancel_reason,
        ),
        Some(Ok(_)) => Status::ok(""),
    };
    (status.code(), status.message().to_owned())
}
