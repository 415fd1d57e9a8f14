//! The rights that each request needs. The table of methods names these functions. Pure.
//!
//! Source: the answers of etcd 3.7.4.

use bytes::Bytes;
use milonga_frontend_server::login::{Principal, Rights};
use milonga_objects::users::Operation::{self as Action, Alter, Read, Write};
use milonga_objects::users::{Resource, ResourceKind};
use milonga_store::keys::check::is_step;
use milonga_store::transaction::steps::{names_offset, names_step};

use crate::protocol::{
    AlarmAction, AlarmRequest, CampaignRequest, DeleteRangeRequest, LeaderKey, LeaderRequest,
    LockRequest, NameRequest, Operation, ProclaimRequest, PutRequest, RangeRequest, ResignRequest,
    RoleRequest, TxnRequest, UnlockRequest, WatchCreateRequest,
};

/// No key is empty, so this one is the lowest.
pub(crate) const FIRST_KEY: &[u8] = &[0];
pub(crate) const ALL_KEYS: Resource<'static> = Resource::Range(ResourceKind::Key, FIRST_KEY, None);

/// The rule of a method.
pub(crate) type Rule<Q> = fn(&Q) -> Requirement;

/// The rights for one request. The keys of leases are checked apart, since they change (AUTH-22).
#[derive(Clone, Debug)]
pub(crate) enum Requirement {
    /// Not even a login.
    Nothing,
    Login,
    /// Any user, or a certificate of the cluster that may write keys.
    LeaseHolder,
    Keys(Vec<KeyUse>),
    /// An admin of the cluster or of the keyspace, or a certificate of the cluster; each must be
    /// allowed this for all keys.
    Operator(Action),
    /// A client that may alter the cluster, as those with the role `root` may.
    Admin,
    AdminOrUser(String),
    AdminOrRole(String),
}

/// An action on a key and a range's end, as etcd's API names them.
#[derive(Clone, Debug)]
pub(crate) struct KeyUse(Action, Bytes, Bytes);

impl KeyUse {
    fn new(action: Action, key: &Bytes, end: &Bytes) -> Self {
        Self(action, key.clone(), end.clone())
    }

    fn single(action: Action, key: &Bytes) -> Self {
        Self(action, key.clone(), Bytes::new())
    }

    /// All keys of a lock or an election.
    fn queue(action: Action, name: &[u8]) -> Self {
        Self(
            action,
            [name, b"/"].concat().into(),
            [name, b"0"].concat().into(),
        )
    }

    fn is_allowed(&self, rights: &Rights) -> bool {
        let Self(action, key, end) = self;
        let key = if key.is_empty() { FIRST_KEY } else { &key[..] };
        let keys = match &end[..] {
            [] => Resource::Named(ResourceKind::Key, key),
            [0] => Resource::Range(ResourceKind::Key, key, None),
            end => Resource::Range(ResourceKind::Key, key, Some(end)),
        };
        rights.allows(*action, keys)
    }
}

impl Requirement {
    pub(crate) fn is_met(&self, rights: &Rights) -> bool {
        let principal = &rights.client().principal;
        let is_member = matches!(principal, Principal::Member(_));
        let user = principal.name().filter(|_| !is_member);
        let is_admin = || rights.allows(Alter, Resource::CLUSTER);
        if !rights.is_admitted() {
            return matches!(self, Self::Nothing);
        }

        match self {
            Self::Nothing | Self::Login => true,
            Self::LeaseHolder => !is_member || rights.allows(Write, ALL_KEYS),
            Self::Keys(uses) => uses.iter().all(|it| it.is_allowed(rights)),
            Self::Operator(action) => {
                (is_member || rights.administers_keyspace() || is_admin())
                    && rights.allows(*action, ALL_KEYS)
            }
            Self::Admin => is_admin(),
            Self::AdminOrUser(name) => is_admin() || user == Some(name.as_str()),
            Self::AdminOrRole(role) => {
                let user = user.and_then(|it| rights.policy().users().get(it));
                is_admin() || user.is_some_and(|it| it.roles.contains(role))
            }
        }
    }

    /// True for rare requests, which can afford to read the newest users first.
    pub(crate) fn is_administrative(&self) -> bool {
        match self {
            Self::Nothing | Self::Login | Self::LeaseHolder | Self::Keys(_) => false,
            Self::Operator(_) | Self::Admin | Self::AdminOrUser(_) | Self::AdminOrRole(_) => true,
        }
    }

    /// True if the request reads or changes keys that it names.
    pub(crate) fn names_keys(&self) -> bool {
        matches!(self, Self::Keys(_))
    }

    /// True if the request names a key for that action.
    pub(crate) fn includes(&self, action: Action) -> bool {
        matches!(self, Self::Keys(uses) if uses.iter().any(|it| it.0 == action))
    }
}

/// True if the client may read each of these keys.
pub(crate) fn may_read<'a>(rights: &Rights, keys: impl IntoIterator<Item = &'a Bytes>) -> bool {
    let is_readable = |key: &Bytes| rights.allows(Read, Resource::Named(ResourceKind::Key, key));
    rights.allows(Read, ALL_KEYS) || keys.into_iter().all(is_readable)
}

pub(crate) fn open<Q>(_: &Q) -> Requirement {
    Requirement::Nothing
}

pub(crate) fn login<Q>(_: &Q) -> Requirement {
    Requirement::Login
}

pub(crate) fn lease_holder<Q>(_: &Q) -> Requirement {
    Requirement::LeaseHolder
}

pub(crate) fn reading_operator<Q>(_: &Q) -> Requirement {
    Requirement::Operator(Read)
}

pub(crate) fn writing_operator<Q>(_: &Q) -> Requirement {
    Requirement::Operator(Write)
}

pub(crate) fn admin<Q>(_: &Q) -> Requirement {
    Requirement::Admin
}

pub(crate) fn own_user(request: &NameRequest) -> Requirement {
    Requirement::AdminOrUser(request.name.clone())
}

pub(crate) fn own_role(request: &RoleRequest) -> Requirement {
    Requirement::AdminOrRole(request.role.clone())
}

pub(crate) fn alarm(request: &AlarmRequest) -> Requirement {
    if request.action == AlarmAction::Get as i32 {
        Requirement::Login
    } else {
        Requirement::Operator(Write)
    }
}

pub(crate) fn range(request: &RangeRequest) -> Requirement {
    Requirement::Keys(vec![KeyUse::new(Read, &request.key, &request.range_end)])
}

/// The rights to steps depend on the keyspace, so their handler checks them (AUTH-27).
pub(crate) fn range_or_step(request: &RangeRequest) -> Requirement {
    if names_offset(&request.key, &request.range_end) {
        return Requirement::Login;
    }
    range(request)
}

pub(crate) fn txn_or_steps(request: &TxnRequest) -> Requirement {
    if names_step(request) {
        return Requirement::Login;
    }
    txn(request)
}

pub(crate) fn watch(request: &WatchCreateRequest) -> Requirement {
    Requirement::Keys(vec![KeyUse::new(Read, &request.key, &request.range_end)])
}

pub(crate) fn put(request: &PutRequest) -> Requirement {
    if is_step(&request.key) {
        return Requirement::Login;
    }
    Requirement::Keys(change(&request.key, &Bytes::new(), request.prev_kv).collect())
}

pub(crate) fn delete(request: &DeleteRangeRequest) -> Requirement {
    Requirement::Keys(change(&request.key, &request.range_end, request.prev_kv).collect())
}

/// All branches count, whichever will run.
pub(crate) fn txn(request: &TxnRequest) -> Requirement {
    let mut uses = vec![];
    collect_uses(request, &mut uses);
    Requirement::Keys(uses)
}

pub(crate) fn lock(request: &LockRequest) -> Requirement {
    queue_entry(&request.name, request.lease)
}

pub(crate) fn unlock(request: &UnlockRequest) -> Requirement {
    Requirement::Keys(vec![KeyUse::single(Write, &request.key)])
}

pub(crate) fn campaign(request: &CampaignRequest) -> Requirement {
    queue_entry(&request.name, request.lease)
}

pub(crate) fn proclaim(request: &ProclaimRequest) -> Requirement {
    leadership(request.leader.as_ref())
}

pub(crate) fn resign(request: &ResignRequest) -> Requirement {
    leadership(request.leader.as_ref())
}

pub(crate) fn leader(request: &LeaderRequest) -> Requirement {
    Requirement::Keys(vec![KeyUse::queue(Read, &request.name)])
}

/// A waiter reads its queue, and writes its own key. Without a lease, that may become any key.
pub(crate) fn queue_entry(name: &[u8], lease: i64) -> Requirement {
    let own = match lease {
        0 => KeyUse::queue(Write, name),
        _ => KeyUse::single(Write, &queued_key(name, lease)),
    };
    Requirement::Keys(vec![KeyUse::queue(Read, name), own])
}

/// The key of a lease in the queue of a lock or an election.
pub(crate) fn queued_key(name: &[u8], lease: i64) -> Bytes {
    [name, format!("/{lease:x}").as_bytes()].concat().into()
}

fn leadership(leader: Option<&LeaderKey>) -> Requirement {
    let uses = leader
        .into_iter()
        .flat_map(|it| change(&it.key, &Bytes::new(), true));
    Requirement::Keys(uses.collect())
}

fn change(key: &Bytes, end: &Bytes, also_reads: bool) -> impl Iterator<Item = KeyUse> + use<> {
    let read = also_reads.then(|| KeyUse::new(Read, key, end));
    read.into_iter().chain([KeyUse::new(Write, key, end)])
}

fn collect_uses(request: &TxnRequest, into: &mut Vec<KeyUse>) {
    into.extend(
        request
            .compare
            .iter()
            .map(|it| KeyUse::new(Read, &it.key, &it.range_end)),
    );
    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(Operation::Range(it)) => into.push(KeyUse::new(Read, &it.key, &it.range_end)),
            Some(Operation::Put(it)) => into.extend(change(&it.key, &Bytes::new(), it.prev_kv)),
            Some(Operation::DeleteRange(it)) => {
                into.extend(change(&it.key, &it.range_end, it.prev_kv));
            }
            Some(Operation::Txn(nested)) => collect_uses(nested, into),
            None => {}
        }
    }
}
