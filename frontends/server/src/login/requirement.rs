//! The requirement to log in, as a fact of the cluster.
//!
//! - AUTH-43 The first port that is started with the requirement stores it with the users. It then
//!   holds at every port, whatever its flags are, until an admin allows anonymous clients.

use std::sync::{Arc, OnceLock};

use milonga_objects::users::{PolicyChange, Users, UsersState};
use milonga_objects::{DecideError, PlayError};
use milonga_wire::FeatureLevel;
use tokio::sync::Mutex;

/// The link between the ports of a front end and its copy of the users, which is opened later.
#[derive(Clone, Default)]
pub struct LoginRequirement(Arc<Shared>);

#[derive(Default)]
struct Shared {
    users: OnceLock<Users>,
    /// True from the start of a port that asks for logins until the cluster has that fact.
    is_unstored: Mutex<bool>,
}

/// The reason why the requirement is not known to be stored. A later attempt may succeed.
#[derive(Debug, thiserror::Error)]
enum NotStored {
    #[error(transparent)]
    Read(#[from] PlayError),
    #[error(transparent)]
    Write(#[from] DecideError),
}

impl LoginRequirement {
    /// The requirement at a front end whose flags ask for it, or do not.
    pub fn new(is_asked: bool) -> Self {
        Self(Arc::new(Shared {
            users: OnceLock::new(),
            is_unstored: Mutex::new(is_asked),
        }))
    }

    pub(super) fn follow(&self, users: &Users) {
        self.0.users.get_or_init(|| users.clone());
    }

    /// Stores the requirement, unless this front end did not ask for it, or has done so. After a
    /// failure, its own ports still refuse anonymous clients.
    pub(super) async fn store(&self) {
        let mut is_unstored = self.0.is_unstored.lock().await;
        let Some(users) = self.0.users.get().filter(|_| *is_unstored) else {
            return;
        };

        match store_in(users).await {
            Ok(is_stored) => *is_unstored = !is_stored,
            Err(error) => tracing::warn!(%error, "other ports may not require logins yet"),
        }
    }

    /// True if a port has stored the requirement. Clients of TLS ports then need no certificate,
    /// since they can log in.
    pub(crate) async fn is_stored(&self) -> bool {
        let Some(users) = self.0.users.get() else {
            return false;
        };
        match users.read_local(is_required) {
            Ok(is_required) => is_required,
            Err(_) => users.read(is_required).await.unwrap_or(false),
        }
    }
}

/// Returns false if the cluster cannot store the requirement yet.
async fn store_in(users: &Users) -> Result<bool, NotStored> {
    if users.read(is_required).await? {
        return Ok(true);
    }

    let log = users.log();
    let level = log.layout().await.map_err(PlayError::from)?.layout.level;
    if level < FeatureLevel::STORED_LOGIN_REQUIREMENT || log.is_mirror() {
        return Ok(false);
    }

    let (_, outcome) = users.change(PolicyChange::RequireLoginForPort).await?;
    tracing::info!("all ports of the cluster now require logins");
    Ok(outcome.is_ok())
}

fn is_required(users: &UsersState) -> bool {
    users.policy().has_port_required_login()
}
