//! The users with their grants. Pure.
//!
//! The list needs the right that Kafka's list of ACLs needs. As in etcd, each user may see itself.

use milonga_frontend_server::login::Rights;
use milonga_frontend_server::login::grant_rows::merge_grants;
use milonga_objects::users::Operation::Describe;
use milonga_objects::users::{Grantee, Resource};

use crate::api::error::{Answer, ExploreError};
use crate::api::users::{UserRow, UsersPage, UsersQuery};
use crate::paging::{decode_cursor, limit_of, matches_filter, take_page};

pub(crate) fn list_users(rights: &Rights, query: &UsersQuery) -> Answer<UsersPage> {
    let shows_all = rights.may_see_users() && rights.allows(Describe, Resource::CLUSTER);
    if !rights.is_admitted() || !shows_all && rights.user().is_none() {
        return Err(ExploreError::Forbidden);
    }

    let policy = rights.policy();
    let first: String = decode_cursor(query.cursor.as_deref())?.unwrap_or_default();
    let visible = policy.users().range(first..).filter(|(name, _)| {
        (shows_all || rights.user() == Some(name)) && matches_filter(name, query.filter.as_deref())
    });
    let users =
        take_page(visible, limit_of(query.limit), |(name, _)| name).map(|(name, user)| UserRow {
            name: name.clone(),
            has_password: !user.password.is_empty(),
            roles: user.roles.clone(),
            grants: merge_grants(&user.grants),
        });

    let is_held = |role: &str| users.items.iter().any(|it| it.roles.contains(role));
    let roles = policy.roles().iter().filter(|(name, _)| is_held(name));
    let common = policy.grants_of(&Grantee::AllUsers);
    Ok(UsersPage {
        roles: roles
            .map(|(name, grants)| (name.clone(), merge_grants(grants)))
            .collect(),
        common: common.map_or_default(|it| merge_grants(it)),
        users,
        shows_all,
    })
}
