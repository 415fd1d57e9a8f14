//! `milonga user`: the users of the front ends, with their roles and grants.

mod grants;
mod limits;
mod list;

use std::io::Read;
use std::path::Path;

use clap::Subcommand;
use milonga_frontend_server::login::passwords::hash_password;
use milonga_objects::users::{Grantee, PasswordHash, PolicyChange, Users};
use milonga_objects::{Object, Objects};
use milonga_store::keys::keyspace::Keyspace;

use self::grants::{GrantArguments, parse_keyspace};
use self::limits::{LimitArguments, UsageArguments};
use super::context::CommandContext;
use super::input::open;
use super::settings::require_level;
use crate::failure::{Failure, Outcome};
use crate::output::{notice, printed};

const PASSWORD_BYTES_MAX: usize = 1_024;

#[derive(Debug, Subcommand)]
pub(super) enum UserCommand {
    /// Adds a user without any rights. Exits 4 if it exists.
    #[command(after_help = "Example:
  milonga user add shop --password-stdin < password.txt
  milonga user add kube-apiserver-etcd-client --no-password
  milonga user add team-a --keyspace team-a --no-password")]
    Add {
        #[command(flatten)]
        user: PasswordArguments,
        /// The keyspace that its etcd clients get at every port. It is created by its first use.
        /// Other users reach it only by grants that name it [default: that of the port].
        #[arg(long, value_name = "NAME", value_parser = parse_keyspace)]
        keyspace: Option<String>,
    },
    /// Changes or removes the password of a user, and ends its tokens.
    #[command(after_help = "Example:
  milonga user password shop --password-stdin < password.txt")]
    Password(PasswordArguments),
    /// Gives rights to a user.
    #[command(after_help = "Example:
  milonga user grant shop write --topic 'shop-*' --group 'shop-*' --key '/shop/*'
  milonga user grant team-a admin --keyspace team-a
  milonga user grant ann admin")]
    Grant(GrantArguments),
    /// Takes back all that `grant` gives with the same arguments. Exits 5 if that was not granted.
    #[command(after_help = "Example:
  milonga user revoke shop write --topic 'shop-*'")]
    Revoke(GrantArguments),
    /// Lists the users with their roles and grants.
    #[command(after_help = "Example:
  milonga user list -o json")]
    List,
    /// Sets limits of a user, in place of its fair share of what all users have together.
    #[command(after_help = "Example:
  milonga user limit shop stored-bytes=50GiB partitions=2000
  milonga user limit '*' connections=500
  milonga user limit shop partitions=default")]
    Limit(LimitArguments),
    /// Shows the limits of a user, and what it has of each.
    #[command(after_help = "Example:
  milonga user usage shop")]
    Usage(UsageArguments),
    /// Removes a user with its grants, and ends its connections.
    #[command(after_help = "Example:
  milonga user remove shop")]
    Remove {
        /// Name of the user.
        name: String,
    },
    /// Manages roles: grants that several users share.
    #[command(
        subcommand,
        after_help = "Example:
  milonga user role add auditors
  milonga user role assign auditors ann"
    )]
    Role(RoleCommand),
    /// Makes all front ends refuse anonymous clients, like `etcdctl auth enable`.
    #[command(after_help = "Example:
  milonga user require-login")]
    RequireLogin,
    /// Ends the requirement to log in. Ports with TLS still refuse anonymous clients. So does one
    /// with `--require-login`, and its next start requires logins at all ports again.
    #[command(after_help = "Example:
  milonga user allow-anonymous")]
    AllowAnonymous,
}

#[derive(Debug, Subcommand)]
pub(super) enum RoleCommand {
    /// Adds a role without grants.
    #[command(after_help = "Example:
  milonga user role add auditors")]
    Add {
        /// Name of the role.
        role: String,
    },
    /// Gives rights to a role.
    #[command(after_help = "Example:
  milonga user role grant auditors read --topic '*'")]
    Grant(GrantArguments),
    /// Takes back all that `grant` gives with the same arguments.
    #[command(after_help = "Example:
  milonga user role revoke auditors read --topic '*'")]
    Revoke(GrantArguments),
    /// Gives a role to a user.
    #[command(after_help = "Example:
  milonga user role assign auditors ann")]
    Assign(RoleAssignment),
    /// Takes a role from a user.
    #[command(after_help = "Example:
  milonga user role unassign auditors ann")]
    Unassign(RoleAssignment),
    /// Lists the roles with their grants.
    #[command(after_help = "Example:
  milonga user role list")]
    List,
    /// Removes a role, also from its users.
    #[command(after_help = "Example:
  milonga user role remove auditors")]
    Remove {
        /// Name of the role.
        role: String,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct RoleAssignment {
    /// Name of the role.
    role: String,
    /// Name of the user.
    user: String,
}

#[derive(Debug, clap::Args)]
pub(super) struct PasswordArguments {
    /// Name of the user.
    name: String,
    /// Reads the password from standard input, as one line.
    #[arg(long, required_unless_present = "no_password")]
    password_stdin: bool,
    /// Sets no password, for a user that a certificate or an OAuth token proves.
    #[arg(long, conflicts_with = "password_stdin")]
    no_password: bool,
}

/// The users, and the output of the command that changes them.
struct UserEditor<'a> {
    context: &'a CommandContext,
    users: Users,
}

impl UserCommand {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let users = Users::of(&Objects::new(&context.cluster.connect()?));
        let editor = UserEditor { context, users };
        let users = &editor.users;
        let (done, change) = match self {
            Self::Add { user, keyspace } => {
                let (name, hashes) = (user.name.clone(), user.read_hashes(users)?);
                let change = match keyspace {
                    Some(keyspace) => {
                        check_keyspace(users, &keyspace).await?;
                        PolicyChange::AddUserIn(name, hashes, keyspace)
                    }
                    None => PolicyChange::AddUser(name, hashes),
                };
                (format!("added {}", user.name), change)
            }
            Self::Password(it) => (
                format!("changed the password of {}", it.name),
                PolicyChange::SetPassword(it.name.clone(), it.read_hashes(users)?),
            ),
            Self::Grant(it) => (format!("granted to {}", it.name), it.grant(Grantee::User)?),
            Self::Revoke(it) => return editor.revoke(&it, Grantee::User).await,
            Self::List => return list::print_users(context, users).await,
            Self::Limit(it) => it.into_change(),
            Self::Usage(it) => return it.print(context, users).await,
            Self::Remove { name } => (format!("removed {name}"), PolicyChange::RemoveUser(name)),
            Self::Role(command) => return command.run(&editor).await,
            Self::RequireLogin => (
                "all front ends require a login".to_owned(),
                PolicyChange::RequireLogin(true),
            ),
            Self::AllowAnonymous => (
                "only ports with TLS or --require-login require a login; the next start with that flag requires it at all ports again".to_owned(),
                PolicyChange::RequireLogin(false),
            ),
        };
        editor.apply(change, &done).await
    }
}

impl RoleCommand {
    async fn run(self, editor: &UserEditor<'_>) -> Outcome {
        let (done, change) = match self {
            Self::Add { role } => (format!("added {role}"), PolicyChange::AddRole(role)),
            Self::Grant(it) => (format!("granted to {}", it.name), it.grant(Grantee::Role)?),
            Self::Revoke(it) => return editor.revoke(&it, Grantee::Role).await,
            Self::Assign(RoleAssignment { role, user }) => (
                format!("gave {role} to {user}"),
                PolicyChange::AssignRole(user, role),
            ),
            Self::Unassign(RoleAssignment { role, user }) => (
                format!("took {role} from {user}"),
                PolicyChange::UnassignRole(user, role),
            ),
            Self::List => return list::print_roles(editor.context, &editor.users).await,
            Self::Remove { role } => (format!("removed {role}"), PolicyChange::RemoveRole(role)),
        };
        editor.apply(change, &done).await
    }
}

impl UserEditor<'_> {
    async fn apply(&self, change: PolicyChange, done: &str) -> Outcome {
        require_level(self.users.log(), change.level()).await?;
        let (position, outcome) = self.users.change(change).await?;
        outcome?;
        self.context
            .output
            .one(&printed! { done, position }, || done.to_owned())
    }

    async fn revoke(&self, asked: &GrantArguments, holder: fn(String) -> Grantee) -> Outcome {
        let name = &asked.name;
        let change = self
            .users
            .read(|it| asked.revoke(holder, it.policy()))
            .await??;
        self.apply(change, &format!("revoked from {name}")).await?;

        let is_user = matches!(holder(name.clone()), Grantee::User(_));
        if is_user
            && self
                .users
                .read_stale(|it| asked.is_still_usable(it.policy()))
        {
            notice(format_args!(
                "note: {name} still has access there by another grant or a role; see `milonga user list`"
            ));
        }
        Ok(())
    }
}

impl PasswordArguments {
    fn read_hashes(&self, users: &Users) -> Outcome<Vec<PasswordHash>> {
        if self.no_password || !self.password_stdin {
            return Ok(vec![]);
        }

        let (file, mut input) = (Path::new("-"), vec![]);
        milonga_host::fs::check_private(std::io::stdin())
            .map_err(|why| Failure::failed(format!("the file on standard input: {why}")))?;
        // One byte more than the longest line, which is refused below.
        let read = open(file)?
            .take(PASSWORD_BYTES_MAX as u64 + 3)
            .read_to_end(&mut input);
        read.map_err(|why| Failure::file(file, why))?;
        let Some(password) = parse_password(&input) else {
            return Err(Failure::usage(format!(
                "expected a password on standard input: one line of text, with 1 to {PASSWORD_BYTES_MAX} bytes"
            )));
        };
        let random = &users.log().host().random;
        Ok(hash_password(password.as_bytes(), random))
    }
}

/// Refuses a name that another kind of object has.
async fn check_keyspace(users: &Users, name: &str) -> Outcome {
    match users.objects().look_up(name).await? {
        Some(entry) if entry.kind != Keyspace::KIND => Err(Failure::conflict(format!(
            "`{name}` is a {}, not a keyspace; choose another name",
            entry.kind
        ))),
        Some(_) | None => Ok(()),
    }
}

/// The first line of `input`, if that is a valid password and all later lines are blank.
fn parse_password(input: &[u8]) -> Option<&str> {
    let mut lines = str::from_utf8(input).ok()?.split(['\r', '\n']);
    let password = lines.next()?;
    let is_valid = (1..=PASSWORD_BYTES_MAX).contains(&password.len())
        && !password.contains(char::is_control)
        && lines.all(|line| line.trim().is_empty());
    is_valid.then_some(password)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_one_line_whatever_blank_ones_follow() {
        for saved in ["a b ", "a b \n", "a b \r\n\r\n", "a b \n  \n"] {
            assert_eq!(parse_password(saved.as_bytes()), Some("a b "), "{saved:?}");
        }
        for other in ["", "\na", "a\nb\n", "a\tb"] {
            assert_eq!(parse_password(other.as_bytes()), None, "{other:?}");
        }
    }
}
