//! The client for which things are counted, and the answers that it gets. Pure.

use core::net::IpAddr;
use std::fmt;
use std::sync::Arc;

use super::kinds::{Limit, LimitValue};
use crate::users::{AccessPolicy, Operation, ROOT, Resource};

/// Learns of the refusals of an account, to audit them.
pub trait RefusalObserver: Send + Sync {
    /// Notes a refusal of a client at `address`, without blocking.
    fn observe(self: Arc<Self>, refusal: &LimitError, address: Option<IpAddr>);
}

/// A client that has limits. Pools take `None` for one that has none.
#[derive(Clone)]
pub struct Account {
    name: Arc<str>,
    /// `None` if it is no user.
    policy: Option<Arc<AccessPolicy>>,
    address: Option<IpAddr>,
    observer: Option<Arc<dyn RefusalObserver>>,
}

impl Account {
    /// The account of a user. One with the role `root` has only the limits that were set for
    /// itself, and without any it has no account.
    pub fn of_user(
        name: Arc<str>,
        policy: &Arc<AccessPolicy>,
        address: Option<IpAddr>,
    ) -> Option<Self> {
        if is_root(policy, &name) && policy.limits().of(Some(&name)).is_none() {
            return None;
        }
        Some(Self {
            address,
            ..Self::measuring(name, policy)
        })
    }

    /// The account of a user whose use is to be shown, even if it has no limits.
    pub fn measuring(name: Arc<str>, policy: &Arc<AccessPolicy>) -> Self {
        Self {
            name,
            policy: Some(Arc::clone(policy)),
            address: None,
            observer: None,
        }
    }

    /// The account of a client that is no user, such as an address. It has fair shares.
    pub fn named(name: &str) -> Self {
        Self {
            name: name.into(),
            policy: None,
            address: None,
            observer: None,
        }
    }

    /// The same account, whose refusals are reported to `observer`.
    pub fn observed_by(self, observer: Option<Arc<dyn RefusalObserver>>) -> Self {
        Self { observer, ..self }
    }

    /// The name of the user, or of the other client.
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// The value of a limit: its own, or else the default of all users, or else the fair share.
    pub fn value(&self, limit: Limit) -> LimitValue {
        let Some(policy) = &self.policy else {
            return LimitValue::FairShare;
        };

        let find = |user| policy.limits().of(user)?.get(&limit).copied();
        match find(Some(&self.name)) {
            Some(own) => own,
            None if is_root(policy, &self.name) => LimitValue::Unlimited,
            None => find(None).unwrap_or(LimitValue::FairShare),
        }
    }

    /// True if the user has this right. Meters count things for a user by its rights.
    pub fn allows(&self, operation: Operation, resource: Resource<'_>) -> bool {
        let policy = self.policy.as_ref();
        policy.is_some_and(|it| it.allows((&self.name, self.address), operation, resource))
    }

    /// Like [`Self::allows`], where keys are those of `keyspace`.
    pub fn allows_in(&self, keyspace: &str, operation: Operation, resource: Resource<'_>) -> bool {
        let client = (&*self.name, self.address);
        (self.policy.as_ref())
            .is_some_and(|policy| policy.allows_in(keyspace, client, operation, resource))
    }

    pub(super) fn policy(&self) -> Option<&AccessPolicy> {
        self.policy.as_deref()
    }

    /// Makes a refusal, and reports it.
    pub(super) fn refuse(&self, limit: Limit, used: u64, allowed: u64, asked: u64) -> LimitError {
        let refusal = LimitError {
            name: Arc::clone(&self.name),
            limit,
            used,
            allowed,
            asked,
        };
        if let Some(observer) = self.observer.clone() {
            observer.observe(&refusal, self.address);
        }
        refusal
    }
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Account").field(&self.name).finish()
    }
}

fn is_root(policy: &AccessPolicy, name: &str) -> bool {
    let user = policy.users().get(name);
    user.is_some_and(|it| it.roles.contains(ROOT))
}

/// A request would take a user beyond one of its limits. Nothing was changed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "the limit `{limit}` of {name} is {allowed}, of which {used} are in use, and this needs \
     {asked} more; {}, or ask an admin to raise it with `milonga user limit`",
    .limit.advice()
)]
pub struct LimitError {
    /// The name of the account.
    pub name: Arc<str>,
    /// The limit.
    pub limit: Limit,
    /// The amount that the user has.
    pub used: u64,
    /// The most that it may have at present.
    pub allowed: u64,
    /// The amount that the request would add.
    pub asked: u64,
}

/// The use of one shared thing by one user.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct LimitUsage {
    /// The thing.
    pub limit: Limit,
    /// The amount that the user has.
    pub used: u64,
    /// The most that it may have at present; `None` if there is no limit.
    pub allowed: Option<u64>,
}

#[cfg(test)]
mod tests {
    use milonga_wire::Position;

    use super::*;
    use crate::users::PolicyChange::{self, AssignRole, EnsureUser, RemoveUser, SetLimits};

    fn value_after(changes: &[PolicyChange]) -> Option<LimitValue> {
        let mut policy = AccessPolicy::default();
        for change in [EnsureUser("ann".into())].iter().chain(changes) {
            policy.apply(Position::FIRST, change.clone()).unwrap();
        }
        let account = Account::of_user("ann".into(), &Arc::new(policy), None);
        account.map(|it| it.value(Limit::Leases))
    }

    #[test]
    fn an_own_value_precedes_the_default_which_binds_no_root() {
        let set = |user: Option<&str>, amount: Option<u64>| {
            let values = [(Limit::Leases, amount.map(LimitValue::Amount))];
            SetLimits(user.map(str::to_owned), values.into())
        };
        let (own, default) = (|| set(Some("ann"), Some(1)), || set(None, Some(2)));
        let root = || AssignRole("ann".into(), ROOT.into());
        let amount = |amount| Some(LimitValue::Amount(amount));

        assert_eq!(value_after(&[]), Some(LimitValue::FairShare));
        assert_eq!(value_after(&[own(), default()]), amount(1));
        let unset = set(Some("ann"), None);
        assert_eq!(value_after(&[own(), default(), unset]), amount(2));
        assert_eq!(value_after(&[default(), root()]), None);
        assert_eq!(value_after(&[own(), root()]), amount(1));

        let successor = [own(), RemoveUser("ann".into()), EnsureUser("ann".into())];
        assert_eq!(value_after(&successor), Some(LimitValue::FairShare));
    }
}
