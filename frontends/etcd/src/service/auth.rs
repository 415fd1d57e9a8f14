//! etcd's `Auth` service, on the users that all front ends of a cluster share.

use std::collections::BTreeSet;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use milonga_frontend_server::login::passwords::{hash_password, parse_bcrypt};
use milonga_frontend_server::login::{Logins, ManageError, Rights};
use milonga_objects::users::{Grantee, PasswordHash, PolicyChange, ROOT, UsersError};
use milonga_store::keys::error::EtcdError;
use milonga_store::keys::keyspace::Keyspace;
use tokio::sync::oneshot;

use super::access::{Access, anonymous, check_privacy, login_error};
use super::replica::{Answer, Replica, outcome, unavailable};
use crate::protocol::{
    AuthStatusResponse, AuthenticateRequest, AuthenticateResponse, EmptyRequest, HeaderResponse,
    NameRequest, Permission, PermissionType, ResponseHeader, RoleGetResponse,
    RoleGrantPermissionRequest, RoleRequest, RoleRevokePermissionRequest, RolesResponse,
    UserAddRequest, UserChangePasswordRequest, UserGrantRoleRequest, UserListResponse,
    UserRevokeRoleRequest,
};
use crate::state::permissions::{OPEN_END, all_grants, grants_of, permissions_of};
use crate::state::rules::Requirement;

/// Serves logins, and the management of users and roles.
pub(super) struct Auth {
    replica: Arc<Replica>,
    logins: Arc<Logins>,
}

impl Auth {
    pub(super) fn new(replica: &Arc<Replica>, logins: &Arc<Logins>) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            logins: Arc::clone(logins),
        })
    }

    pub(super) async fn authenticate(
        self: Arc<Self>,
        access: Access,
        request: AuthenticateRequest,
    ) -> Answer<AuthenticateResponse> {
        let newest = self.newest(&access).await?;
        if !newest.requires_login() {
            // AUTH-45: after the usual error, clients go on without a login.
            return Err(match newest.policy().keyspace_of(&request.name) {
                Some(_) => EtcdError::KeyspaceNeedsLogin,
                None => EtcdError::AuthNotEnabled,
            });
        }

        let peer = access.peer();
        check_privacy(peer)?;
        let failed = |error| login_error(error, EtcdError::AuthFailed);
        let checked =
            self.logins
                .check_password(&request.name, request.password.as_bytes(), peer.address);
        let user = checked.await.map_err(failed)?;
        access.note_login();

        let token = self.logins.issue_token(&user).await.map_err(failed)?;
        Ok(AuthenticateResponse {
            header: Some(self.header()),
            token,
        })
    }

    pub(super) async fn status(
        self: Arc<Self>,
        access: Access,
        _: EmptyRequest,
    ) -> Answer<AuthStatusResponse> {
        let newest = self.newest(&access).await?;
        Ok(AuthStatusResponse {
            header: Some(self.header()),
            enabled: newest.requires_login(),
            auth_revision: newest.policy().revision() + 1,
        })
    }

    pub(super) async fn enable(
        self: Arc<Self>,
        access: Access,
        _: EmptyRequest,
    ) -> Answer<HeaderResponse> {
        let newest = self.newest(&access).await?;
        if !newest.policy().has_admin_required_login() {
            let root = newest
                .policy()
                .users()
                .get(ROOT)
                .ok_or(EtcdError::NoRootUser)?;
            if !root.roles.contains(ROOT) {
                return Err(EtcdError::NoRootRole);
            }
        }
        self.change(&access, PolicyChange::RequireLogin(true)).await
    }

    pub(super) async fn disable(
        self: Arc<Self>,
        access: Access,
        _: EmptyRequest,
    ) -> Answer<HeaderResponse> {
        let newest = self.newest(&access).await?;
        let policy = newest.policy();
        if policy.has_port_required_login() || newest.requires_login() && !policy.requires_login() {
            return Err(EtcdError::LoginsRequiredByPort);
        }
        self.change(&access, PolicyChange::RequireLogin(false))
            .await
    }

    pub(super) async fn add_user(
        self: Arc<Self>,
        access: Access,
        request: UserAddRequest,
    ) -> Answer<HeaderResponse> {
        if request.name.is_empty() {
            return Err(EtcdError::UserNameEmpty);
        }
        let hashes = if request.options.is_some_and(|it| it.no_password) {
            vec![]
        } else {
            self.hash(&access, request.password, &request.hashed_password)
                .await?
        };
        self.change(&access, PolicyChange::AddUser(request.name, hashes))
            .await
    }

    pub(super) async fn change_password(
        self: Arc<Self>,
        access: Access,
        request: UserChangePasswordRequest,
    ) -> Answer<HeaderResponse> {
        let hashes = self
            .hash(&access, request.password, &request.hashed_password)
            .await?;
        self.change(&access, PolicyChange::SetPassword(request.name, hashes))
            .await
    }

    pub(super) async fn delete_user(
        self: Arc<Self>,
        access: Access,
        request: NameRequest,
    ) -> Answer<HeaderResponse> {
        self.change(&access, PolicyChange::RemoveUser(request.name))
            .await
    }

    pub(super) async fn show_user(
        self: Arc<Self>,
        access: Access,
        request: NameRequest,
    ) -> Answer<RolesResponse> {
        let newest = self.newest(&access).await?;
        let user = newest
            .policy()
            .users()
            .get(&request.name)
            .ok_or(EtcdError::UserNotFound)?;
        Ok(RolesResponse {
            header: Some(self.header()),
            roles: user.roles.iter().cloned().collect(),
        })
    }

    pub(super) async fn list_users(
        self: Arc<Self>,
        access: Access,
        _: EmptyRequest,
    ) -> Answer<UserListResponse> {
        let newest = self.newest(&access).await?;
        Ok(UserListResponse {
            header: Some(self.header()),
            users: newest.policy().users().keys().cloned().collect(),
        })
    }

    pub(super) async fn grant_role(
        self: Arc<Self>,
        access: Access,
        request: UserGrantRoleRequest,
    ) -> Answer<HeaderResponse> {
        self.change(
            &access,
            PolicyChange::AssignRole(request.user, request.role),
        )
        .await
    }

    pub(super) async fn revoke_role(
        self: Arc<Self>,
        access: Access,
        request: UserRevokeRoleRequest,
    ) -> Answer<HeaderResponse> {
        self.change(
            &access,
            PolicyChange::UnassignRole(request.name, request.role),
        )
        .await
    }

    pub(super) async fn add_role(
        self: Arc<Self>,
        access: Access,
        request: NameRequest,
    ) -> Answer<HeaderResponse> {
        if request.name.is_empty() {
            return Err(EtcdError::RoleNameEmpty);
        }
        self.change(&access, PolicyChange::AddRole(request.name))
            .await
    }

    pub(super) async fn delete_role(
        self: Arc<Self>,
        access: Access,
        request: RoleRequest,
    ) -> Answer<HeaderResponse> {
        self.change(&access, PolicyChange::RemoveRole(request.role))
            .await
    }

    pub(super) async fn show_role(
        self: Arc<Self>,
        access: Access,
        request: RoleRequest,
    ) -> Answer<RoleGetResponse> {
        let newest = self.newest(&access).await?;
        let grants = newest
            .policy()
            .roles()
            .get(&request.role)
            .ok_or(EtcdError::RoleNotFound)?;
        let perm = if request.role == ROOT {
            vec![Permission {
                perm_type: PermissionType::Readwrite as i32,
                range_end: OPEN_END.into(),
                ..Permission::default()
            }]
        } else {
            permissions_of(grants)
        };
        Ok(RoleGetResponse {
            header: Some(self.header()),
            perm,
        })
    }

    pub(super) async fn list_roles(
        self: Arc<Self>,
        access: Access,
        _: EmptyRequest,
    ) -> Answer<RolesResponse> {
        let newest = self.newest(&access).await?;
        Ok(RolesResponse {
            header: Some(self.header()),
            roles: newest.policy().roles().keys().cloned().collect(),
        })
    }

    /// Replaces the permission for the same range.
    pub(super) async fn grant_permission(
        self: Arc<Self>,
        access: Access,
        request: RoleGrantPermissionRequest,
    ) -> Answer<HeaderResponse> {
        let permission = request.perm.ok_or(EtcdError::PermissionNotGiven)?;
        let granted = grants_of(&permission).filter(|_| !permission.key.is_empty());
        let change = PolicyChange::ChangeGrants {
            grantee: Grantee::Role(request.name),
            revoked: all_grants(&permission.key, &permission.range_end),
            granted: granted.ok_or(EtcdError::InvalidAuthManagement)?,
        };
        self.change(&access, change).await
    }

    pub(super) async fn revoke_permission(
        self: Arc<Self>,
        access: Access,
        request: RoleRevokePermissionRequest,
    ) -> Answer<HeaderResponse> {
        let change = PolicyChange::ChangeGrants {
            grantee: Grantee::Role(request.role),
            revoked: all_grants(&request.key, &request.range_end),
            granted: BTreeSet::new(),
        };
        self.change(&access, change).await
    }

    async fn change(&self, access: &Access, change: PolicyChange) -> Answer<HeaderResponse> {
        let admission = access.admit(&Requirement::Admin).await?;
        let rights = admission.rights().ok_or(EtcdError::PermissionDenied)?;
        if rights.requires_login() && demotes_root(&change) {
            return Err(EtcdError::InvalidAuthManagement);
        }

        match self.logins.change(rights, change.clone()).await {
            Ok(()) => Ok(HeaderResponse {
                header: Some(self.header()),
            }),
            Err(ManageError::Denied) => Err(EtcdError::PermissionDenied),
            Err(ManageError::Refused(error)) => Err(refusal(error, &change)),
            Err(ManageError::Decide(error)) => Err(outcome(error)),
        }
    }

    /// The hashes of a password, or else the one that the client has made. There may be neither.
    async fn hash(
        &self,
        access: &Access,
        password: String,
        hashed: &str,
    ) -> Answer<Vec<PasswordHash>> {
        if password.is_empty() && hashed.is_empty() {
            return Ok(vec![]);
        }
        check_privacy(access.peer())?;
        if password.is_empty() {
            let hash = BASE64_STANDARD
                .decode(hashed)
                .ok()
                .and_then(|it| parse_bcrypt(&it));
            return Ok(vec![hash.ok_or(EtcdError::InvalidAuthManagement)?]);
        }

        let host = self.replica.host();
        let random = host.random.clone();
        let (reply, done) = oneshot::channel();
        let work = move || drop(reply.send(hash_password(password.as_bytes(), &random)));
        milonga_host::run_blocking(&host.clock, work).await;
        done.await.or(Err(EtcdError::TimedOut))
    }

    /// The newest users, with this front end's own demand for logins.
    async fn newest(&self, access: &Access) -> Answer<Rights> {
        self.logins
            .current_rights(&anonymous(access.peer()))
            .await
            .map_err(|it| unavailable(&it))
    }

    fn header(&self) -> ResponseHeader {
        self.replica
            .header(self.replica.view().read_stale(Keyspace::revision))
    }
}

/// etcd protects the user and the role of this name, even if there are other admins.
fn demotes_root(change: &PolicyChange) -> bool {
    matches!(change, PolicyChange::RemoveUser(name) | PolicyChange::RemoveRole(name) if name == ROOT)
        || matches!(change, PolicyChange::UnassignRole(user, role) if user == ROOT && role == ROOT)
}

fn refusal(error: UsersError, change: &PolicyChange) -> EtcdError {
    match error {
        UsersError::UserExists => EtcdError::UserExists,
        UsersError::UnknownUser => EtcdError::UserNotFound,
        UsersError::RoleExists => EtcdError::RoleExists,
        UsersError::UnknownRole => EtcdError::RoleNotFound,
        UsersError::NotGranted if matches!(change, PolicyChange::UnassignRole(..)) => {
            EtcdError::RoleNotGranted
        }
        UsersError::NotGranted => EtcdError::PermissionNotGranted,
        UsersError::EmptyRange | UsersError::NoRoot => EtcdError::InvalidAuthManagement,
        UsersError::InvalidName | UsersError::TooLarge => EtcdError::UsersLimit(error.to_string()),
    }
}
