//! The query about users, and its page.

use std::collections::{BTreeMap, BTreeSet};

use milonga_frontend_server::login::grant_rows::GrantRow;
use serde::{Deserialize, Serialize};

use super::page::Page;

/// The users, by name.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct UsersQuery {
    /// A part of the name.
    pub filter: Option<String>,
    /// The cursor from the previous page.
    pub cursor: Option<String>,
    /// The most items to return: 50 by default, and at most 500.
    pub limit: Option<usize>,
}

/// The answer to a [`UsersQuery`].
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct UsersPage {
    /// The users.
    pub users: Page<UserRow>,
    /// The grants of their roles, by name. `root` needs none.
    pub roles: BTreeMap<String, Vec<GrantRow>>,
    /// The grants that hold for all users.
    pub common: Vec<GrantRow>,
    /// False for a viewer who is shown no other user.
    pub shows_all: bool,
}

/// A user. It has no hash (AUTH-4).
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct UserRow {
    /// Its name.
    pub name: String,
    /// False if it needs a certificate or a token to log in.
    pub has_password: bool,
    /// The names of its roles.
    pub roles: BTreeSet<String>,
    /// Its own grants.
    pub grants: Vec<GrantRow>,
}
