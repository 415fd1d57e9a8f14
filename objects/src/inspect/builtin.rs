//! The updates of this crate's types, described. The users have no inspector (AUTH-32). Pure.

use bytes::Bytes;
use milonga_wire::Position;

use super::copy::Inspector;
use super::effect::{EFFECTS_MAX, Effect, Inspect, Observation, Subject};
use crate::Object;
use crate::counter::{CounterState, CounterUpdate};
use crate::cursors::{CursorOutcome, CursorUpdate, CursorsState};
use crate::directory::{DirectoryState, DirectoryUpdate, INTERNAL_PREFIX};
use crate::lock::{LockOutcome, LockState, LockUpdate};
use crate::map::{MapOutcome, MapState, MapUpdate};
use crate::queue::{QueueState, QueueUpdate};
use crate::register::{RegisterState, RegisterUpdate};
use crate::set::{SetState, SetUpdate};

const CONDITION_FAILED: &str = "its condition did not hold";

/// The inspectors of this crate's types.
pub fn builtin_inspectors() -> Vec<Inspector> {
    vec![
        Inspector::of::<CounterState>(),
        Inspector::of::<CursorsState>(),
        Inspector::of::<DirectoryState>(),
        Inspector::of::<LockState>(),
        Inspector::of::<MapState>(),
        Inspector::of::<QueueState>(),
        Inspector::of::<RegisterState>(),
        Inspector::of::<SetState>(),
    ]
}

impl Inspect for MapState {
    fn describe(update: MapUpdate) -> Vec<Effect> {
        let of_lease = |action, id: Position| Effect::new(action, Subject::Lease(id.to_string()));
        vec![match update {
            MapUpdate::Put { key, value } => Effect::write(key, Some(value)),
            MapUpdate::Delete(key) => Effect::write(key, None),
            MapUpdate::Cas { key, value, .. } => {
                Effect::write(key, value).with_detail("conditional")
            }
            MapUpdate::PutLeased {
                key, value, lease, ..
            } => Effect::write(key, Some(value)).with_detail(format!("lease {lease}")),
            MapUpdate::Grant { ttl_ms } => {
                Effect::whole("grant lease").with_detail(format!("{ttl_ms} ms"))
            }
            MapUpdate::Renew(lease) => of_lease("renew lease", lease).heartbeat(),
            MapUpdate::Revoke(lease) => of_lease("revoke lease", lease),
            MapUpdate::Expire { lease, .. } => of_lease("expire lease", lease),
            MapUpdate::KeepInLog { .. } => Effect::whole("configure"),
            MapUpdate::Moved(_) => Effect::whole("move values").housekeeping(),
            MapUpdate::Remark(_) => Effect::whole("remark").housekeeping(),
        }]
    }

    fn observe(&mut self, position: Position, update: MapUpdate) -> Observation {
        let value_of = |key: &Bytes| Some(self.get(key)?.here()?.value);
        let mut effects = Self::describe(update.clone());
        effects[0].previous = update.written().and_then(|(key, _)| value_of(key));

        if let MapUpdate::Revoke(lease) | MapUpdate::Expire { lease, .. } = update
            && let Some(lease) = self.lease(lease)
        {
            let keys = lease.keys.iter().take(EFFECTS_MAX);
            effects.extend(keys.map(|key| Effect {
                previous: value_of(key),
                ..Effect::write(key.clone(), None)
            }));
            effects.extend(Effect::rest_of(lease.keys.len()));
        }

        let is_expiry = matches!(update, MapUpdate::Expire { .. });
        match self.apply(position, update) {
            MapOutcome::Conflict(_) => Observation::rejected(CONDITION_FAILED),
            MapOutcome::Deleted { existed: false } => {
                Observation::rejected("there was no such key")
            }
            MapOutcome::NoLease(_) => Observation::rejected("there was no such lease"),
            MapOutcome::LeaseAlive { .. } if is_expiry => {
                Observation::rejected("the lease was renewed")
            }
            MapOutcome::Put
            | MapOutcome::Deleted { .. }
            | MapOutcome::LeaseAlive { .. }
            | MapOutcome::Ended { .. }
            | MapOutcome::Kept => Observation::of(effects),
        }
    }
}

impl Inspect for LockState {
    const IS_SMALL: bool = true;

    fn describe(update: LockUpdate) -> Vec<Effect> {
        let of_fence = |action, fence| Effect::whole(action).with_detail(format!("fence {fence}"));
        vec![match update {
            LockUpdate::Acquire { owner, .. } => Effect::whole("acquire").with_value(owner),
            LockUpdate::Renew(fence) => of_fence("renew", fence).heartbeat(),
            LockUpdate::Release(fence) => of_fence("release", fence),
            LockUpdate::Expire { fence, .. } => of_fence("expire", fence),
        }]
    }

    fn observe(&mut self, position: Position, update: LockUpdate) -> Observation {
        let mut effects = Self::describe(update.clone());
        let acquires = matches!(update, LockUpdate::Acquire { .. });
        let before = self.holder().map(|it| it.fence);
        let outcome = self.apply(position, update);
        let has_passed = self.holder().map(|it| it.fence) != before;

        match outcome {
            LockOutcome::NotHeld(_) if !has_passed => {
                return Observation::rejected(CONDITION_FAILED);
            }
            LockOutcome::Waits(_) => {
                effects[0].action = if acquires { "wait" } else { "stop waiting" }
            }
            LockOutcome::NotHeld(_) | LockOutcome::Held(_) => {}
        }

        let next = self.holder().filter(|_| has_passed && !acquires);
        effects.extend(next.map(|it| Effect::whole("acquire").with_value(it.owner.clone())));
        Observation::of(effects)
    }
}

impl Inspect for QueueState {
    fn describe(update: QueueUpdate) -> Vec<Effect> {
        vec![match update {
            QueueUpdate::Push(value) => Effect::whole("push").with_value(value),
            QueueUpdate::Pop | QueueUpdate::PopIf(_) => Effect::whole("pop"),
            QueueUpdate::Claim { .. } => Effect::whole("claim"),
            QueueUpdate::Renew(_) => Effect::whole("renew claim").heartbeat(),
            QueueUpdate::Done(_) => Effect::whole("finish claim"),
            QueueUpdate::Release(_) => Effect::whole("release claim"),
            QueueUpdate::Expire { .. } => Effect::whole("expire claim"),
        }]
    }

    fn observe(&mut self, position: Position, update: QueueUpdate) -> Observation {
        let effect = Self::describe(update.clone()).remove(0);
        let is_push = matches!(update, QueueUpdate::Push(_));
        match self.apply(position, update) {
            Some(element) => Observation::of(vec![effect.with_value(element.value)]),
            None => Observation::applied_if(is_push, "there was no such element"),
        }
    }
}

impl Inspect for SetState {
    fn describe(update: SetUpdate) -> Vec<Effect> {
        vec![match update {
            SetUpdate::Add(element) => Effect::whole("add").with_value(element),
            SetUpdate::Remove(element) => Effect::whole("remove").with_value(element),
        }]
    }

    fn observe(&mut self, position: Position, update: SetUpdate) -> Observation {
        let before = self.len();
        self.apply(position, update);
        Observation::applied_if(self.len() != before, "the set was like that already")
    }
}

impl Inspect for RegisterState {
    fn describe(update: RegisterUpdate) -> Vec<Effect> {
        let (RegisterUpdate::Set(value) | RegisterUpdate::SetIf(_, value)) = update;
        vec![Effect::whole("set").with_value(value)]
    }

    fn observe(&mut self, position: Position, update: RegisterUpdate) -> Observation {
        Observation::applied_if(self.apply(position, update).is_ok(), CONDITION_FAILED)
    }
}

impl Inspect for CounterState {
    const IS_SMALL: bool = true;

    fn describe(update: CounterUpdate) -> Vec<Effect> {
        vec![match update {
            CounterUpdate::Add(by) => Effect::whole("add").with_value(by.to_string()),
            CounterUpdate::Set(to) => Effect::whole("set").with_value(to.to_string()),
        }]
    }

    fn observe(&mut self, position: Position, update: CounterUpdate) -> Observation {
        self.apply(position, update);
        Observation::default()
    }
}

impl Inspect for CursorsState {
    const IS_SMALL: bool = true;

    fn describe(update: CursorUpdate) -> Vec<Effect> {
        let effect = match update {
            CursorUpdate::Move { name, to, .. } | CursorUpdate::MoveIn { name, to, .. } => {
                Effect::whole("move cursor")
                    .with_value(name)
                    .with_detail(format!("to {to}"))
            }
            CursorUpdate::Remove { name, .. } => Effect::whole("delete cursor").with_value(name),
        };
        vec![effect.housekeeping()]
    }

    fn observe(&mut self, position: Position, update: CursorUpdate) -> Observation {
        let is_done = matches!(self.apply(position, update), CursorOutcome::Done);
        Observation::applied_if(is_done, CONDITION_FAILED)
    }
}

impl Inspect for DirectoryState {
    /// A log has only one directory, so its size does not matter.
    const IS_SMALL: bool = true;

    fn describe(update: DirectoryUpdate) -> Vec<Effect> {
        let named = |action, name: String| Effect {
            is_housekeeping: name.starts_with(INTERNAL_PREFIX),
            ..Effect::new(action, Subject::Object(name))
        };
        vec![match update {
            DirectoryUpdate::Open { name, kind } => named("create", name).with_detail(kind),
            DirectoryUpdate::OpenUnder { name, kind, .. } => {
                named("create", name).with_detail(kind).housekeeping()
            }
            DirectoryUpdate::Remove(name) => named("remove", name),
            DirectoryUpdate::Forget(_) => Effect::whole("forget objects").housekeeping(),
        }]
    }

    fn observe(&mut self, position: Position, update: DirectoryUpdate) -> Observation {
        match update {
            DirectoryUpdate::Open { .. } | DirectoryUpdate::OpenUnder { .. } => {
                let is_new = self
                    .apply(position, update)
                    .is_some_and(|it| it.since == position);
                Observation::applied_if(is_new, "the name was taken, or the parent was removed")
            }
            DirectoryUpdate::Remove(_) => Observation::applied_if(
                self.apply(position, update).is_some(),
                "there was no such object",
            ),
            DirectoryUpdate::Forget(_) => {
                self.apply(position, update);
                Observation::default()
            }
        }
    }
}
