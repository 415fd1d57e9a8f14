//! Lists of users and roles. They show no hash (AUTH-4).

use std::collections::BTreeSet;

use milonga_frontend_server::login::grant_rows::{GrantRow, merge_grants};
use milonga_objects::users::{Grantee, Users};
use serde::Serialize;

use crate::cli::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{notice, printed};

#[derive(Serialize)]
struct PrintedUser<'a> {
    name: &'a str,
    has_password: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    keyspace: Option<&'a str>,
    roles: BTreeSet<String>,
    grants: Vec<GrantRow>,
}

/// Grants for all users, which Kafka's tools can give, are listed under the name `*`.
pub(super) async fn print_users(context: &CommandContext, users: &Users) -> Outcome {
    let policy = users.read(|it| it.policy().clone()).await?;
    let named = policy.users().iter().map(|(name, user)| PrintedUser {
        name,
        has_password: !user.password.is_empty(),
        keyspace: policy.keyspace_of(name),
        roles: user.roles.clone(),
        grants: merge_grants(&user.grants),
    });
    let common = policy
        .grants_of(&Grantee::AllUsers)
        .filter(|it| !it.all().is_empty())
        .map(|it| PrintedUser {
            name: "*",
            has_password: false,
            keyspace: None,
            roles: BTreeSet::new(),
            grants: merge_grants(it),
        });

    if !policy.requires_login() {
        notice(
            "note: ports without TLS and --require-login serve anonymous clients; `milonga user require-login` ends that",
        );
    }

    let all: Vec<_> = named.chain(common).collect();
    context
        .output
        .list(&all, &["user", "password", "roles", "grants"], |user| {
            vec![
                user.name.to_owned()
                    + &user
                        .keyspace
                        .map_or_default(|own| format!(" (keyspace {own})")),
                if user.has_password { "yes" } else { "no" }.to_owned(),
                Vec::from_iter(user.roles.clone()).join(", "),
                format_grants(&user.grants),
            ]
        })
}

pub(super) async fn print_roles(context: &CommandContext, users: &Users) -> Outcome {
    let policy = users.read(|it| it.policy().clone()).await?;
    let all: Vec<_> = policy
        .roles()
        .iter()
        .map(|(name, grants)| printed! { name, grants: merge_grants(grants) })
        .collect();
    context.output.list(&all, &["role", "grants"], |role| {
        vec![role.name.clone(), format_grants(&role.grants)]
    })
}

fn format_grants(grants: &[GrantRow]) -> String {
    let lines = grants.iter().map(|it| {
        let host = it.host.map_or_default(|it| format!(" from {it}"));
        let keyspace = (it.keyspace.as_ref()).map_or_default(|name| format!(" in {name}"));
        format!(
            "{:?} {}{keyspace}{host}: {:?} {:?}",
            it.kind, it.pattern, it.effect, it.operations
        )
    });
    lines.collect::<Vec<_>>().join("\n")
}
