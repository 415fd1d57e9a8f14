//! The updates of a keyspace, described for people.

use milonga_objects::Object;
use milonga_objects::inspect::{EFFECTS_MAX, Effect, Inspect, Observation, Subject};
use milonga_wire::Position;

use super::browse::NO_KEY_CHANGED;
use super::versions::{Change, VersionId};
use super::{Keyspace, KeyspaceUpdate, LeaseUpdate, UpdateEffect};
use crate::keys::messages::{Operation, TxnRequest};

impl Inspect for Keyspace {
    fn describe(update: KeyspaceUpdate) -> Vec<Effect> {
        let of_lease = |action, id: i64| Effect::new(action, Subject::Lease(format!("{id:016x}")));
        let up_to =
            |action, revision| Effect::whole(action).with_detail(format!("to revision {revision}"));
        vec![match update {
            KeyspaceUpdate::Planned { request, .. } => return describe_txn(request, true),
            KeyspaceUpdate::Txn(request) => {
                return describe_txn(request, false);
            }
            KeyspaceUpdate::Guarded { update, .. } => return Self::describe(update.unguarded()),
            KeyspaceUpdate::Grant { lease, ttl } => {
                of_lease("grant lease", lease).with_detail(format!("{ttl} s"))
            }
            KeyspaceUpdate::Renew { lease } => of_lease("renew lease", lease).heartbeat(),
            KeyspaceUpdate::Revoke { lease } => of_lease("revoke lease", lease),
            KeyspaceUpdate::Expire { lease, .. } => of_lease("expire lease", lease),
            KeyspaceUpdate::Compact { revision } => up_to("compact", revision),
            KeyspaceUpdate::RaiseRevision { revision } => up_to("jump", revision),
            KeyspaceUpdate::DropHistory { revision } => {
                up_to("drop history", revision).housekeeping()
            }
            KeyspaceUpdate::KeepTimes { .. } => Effect::whole("keep times").housekeeping(),
            KeyspaceUpdate::Configure(update) => update.describe(),
            KeyspaceUpdate::AcceptLosses(_) => Effect::whole("accept losses"),
            KeyspaceUpdate::Import { .. } => Effect::whole("import"),
            KeyspaceUpdate::Join { member, .. } => Effect::whole("heartbeat")
                .with_detail(member.name)
                .heartbeat(),
            KeyspaceUpdate::Retain { .. } => Effect::whole("retain history").housekeeping(),
            KeyspaceUpdate::Release { .. } => Effect::whole("release history").housekeeping(),
        }]
    }

    fn observe(&mut self, position: Position, update: KeyspaceUpdate) -> Observation {
        let before = self.revision;
        let effects = match &update {
            KeyspaceUpdate::Txn(_)
            | KeyspaceUpdate::Planned { .. }
            | KeyspaceUpdate::Guarded {
                update: LeaseUpdate::Txn(_),
                ..
            } => Some(vec![]),
            KeyspaceUpdate::Expire { lease, .. } if self.lease(*lease).is_none() => {
                Some(vec![Effect::whole("remove front end").housekeeping()])
            }
            KeyspaceUpdate::Revoke { .. }
            | KeyspaceUpdate::Expire { .. }
            | KeyspaceUpdate::Guarded { .. } => Some(Self::describe(update.clone())),
            _ => None,
        };
        let is_jump = matches!(update, KeyspaceUpdate::RaiseRevision { .. });

        let result = self.apply(position, update).result;
        let number = (self.revision > before).then_some(self.revision.cast_unsigned());
        let has_failed = matches!(&result, Ok(UpdateEffect::Txn(it)) if !it.succeeded);

        match (result, number) {
            (Err(error), _) => Observation::rejected(error),
            (_, None) if has_failed => Observation::rejected("a comparison failed"),
            (_, None) if is_jump => Observation::rejected("the revision was reached already"),
            (Ok(UpdateEffect::Txn(_)), None) => Observation::rejected(NO_KEY_CHANGED),
            (Ok(_), _) => Observation {
                number,
                effects: effects.map(|it| {
                    it.into_iter()
                        .chain(self.effects_after(before, has_failed))
                        .collect()
                }),
                ..Observation::default()
            },
        }
    }
}

impl Keyspace {
    /// The changes of the revision after `before`, which is the last one if there is any.
    fn effects_after(&self, before: i64, is_else: bool) -> impl Iterator<Item = Effect> {
        let mut changes = (self.versions.changes_from(VersionId::first_of(before + 1))).peekable();
        let last = self.versions.last_change().serial;
        let count = changes.peek().map_or(0, |first| last + 1 - first.id.serial);
        let rest = Effect::rest_of(count as usize);
        let describe = move |Change { id, key, .. }| {
            let revision = id.revision;
            let version_at = |revision| self.versions.existing(&key, revision);
            let value_at = |revision| Some(self.versions.value(&version_at(revision)?));
            let lease = version_at(revision)
                .and_then(|version| version.content().lease)
                .map_or_default(|id| format!(", lease {id:016x}"));
            let branch = if is_else { ", else branch" } else { "" };
            Effect {
                previous: value_at(before),
                detail: Some(format!("revision {revision}{lease}{branch}")),
                ..Effect::write(key.clone(), value_at(revision))
            }
        };
        changes.take(EFFECTS_MAX).map(describe).chain(rest)
    }
}

/// The writes of both branches.
fn describe_txn(request: TxnRequest, is_part: bool) -> Vec<Effect> {
    let is_conditional = !request.compare.is_empty() || !request.failure.is_empty();
    let mut all = vec![];
    for (branch, operations) in [
        ("then branch", request.success),
        ("else branch", request.failure),
    ] {
        let effects = operations
            .into_iter()
            .filter_map(|it| it.request)
            .flat_map(describe_operation);
        all.extend(effects.map(|it| {
            if is_conditional {
                it.with_detail(branch)
            } else {
                it
            }
        }));
    }

    if all.is_empty() && !is_part {
        all.push(Effect::whole("read").housekeeping());
    }
    all
}

fn describe_operation(operation: Operation) -> Vec<Effect> {
    vec![match operation {
        Operation::Range(_) => return vec![],
        Operation::Txn(nested) => return describe_txn(nested, true),
        Operation::Put(put) if put.ignore_value => {
            Effect::new("put", Subject::Key(put.key)).with_detail("the same value")
        }
        Operation::Put(put) => Effect::write(put.key, Some(put.value)),
        Operation::DeleteRange(it) if it.range_end.is_empty() => Effect::write(it.key, None),
        Operation::DeleteRange(it) => {
            let end = Some(it.range_end).filter(|end| end[..] != [0]);
            let detail = end.as_ref().map_or_else(
                || "to the end".to_owned(),
                |end| format!("up to {}", end.escape_ascii()),
            );
            Effect::new("delete range", Subject::Keys(it.key, end)).with_detail(detail)
        }
    }]
}
