//! A machine's part in the trust record: it applies the record, reports its key, and takes the
//! steps of a replacement of the authority. No machine leads a replacement, so any may fail.
//!
//! - TRUST-8 A machine reports an authority only once its disk has the record, the key and its new
//!   certificates. It lists what it has issued only after that, so the list misses nothing.
//! - TRUST-9 A machine gives the keys of authorities only to a member that proves its pinned key,
//!   or to the holder of a token while no replacement is in progress. It first reads the layout
//!   from a majority, since its own record may be outdated.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use milonga_client::control::membership::MembershipError;
use milonga_client::control::trust::{change_trust, fetch_authority_keys, is_caller_revoked};
use milonga_client::{Log, Unavailable};
use milonga_host::Distrust;
use milonga_host::sync::Mutex;
use milonga_wire::{
    Address, AuthorityEntry, Caller, DecidedLayout, FeatureLevel, KeyDigest, Layout, PinnedKey,
    Refusal, Role, TrustRecord,
};

use super::servers::MachineServers;
use crate::error::PlatformError;
use crate::platform::MachineTrust;

/// Steps in one poll: enough to report a key, add an authority, report that, and take the next key.
const STEPS_MAX: usize = 5;
/// Failures in a row that need no warning: the machines compete for terms.
const FAILURES_UNREPORTED: u32 = 3;
/// Failures from one warning to the next.
const WARN_EVERY: u32 = 60;
/// Time after which a machine that reads the layout asks whether its key is revoked.
const SLOW_READ: Duration = Duration::from_millis(500);

/// The next thing that a machine does for the trust record.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum TrustStep {
    Report,
    AddAuthority,
    FetchKeys,
}

/// The pin that a machine asks for, which shows the key in `shown`, and has made a `next` one. That
/// must wait for the first pin, and for an authority that can still vouch for it (TRUST-10).
fn wanted_pin(record: &TrustRecord, shown: PinnedKey, next: Option<KeyDigest>) -> PinnedKey {
    let may_change = record.pin_of(&shown.machine).is_some()
        && shown.authority.is_some_and(|key| !record.is_retired(key));
    let key = next.filter(|_| may_change).unwrap_or(shown.key);
    PinnedKey { key, ..shown }
}

/// The step of the machine with `own` key. The report comes first: others check its pin.
fn next_step(record: &TrustRecord, own: &PinnedKey) -> Option<TrustStep> {
    if record.pin_of(&own.machine) != Some(own) {
        return Some(TrustStep::Report);
    }

    let held = own.authority?;
    if record.is_replacement_due {
        return Some(TrustStep::AddAuthority);
    }
    (record.current()?.key != held).then_some(TrustStep::FetchKeys)
}

/// Checks that `caller` may get a key of the authorities, or a token (TRUST-9). Its connection was
/// accepted by the record `applied`, and a majority has confirmed `newest` since.
pub(super) fn check_recipient(
    caller: &Caller,
    applied: &TrustRecord,
    newest: &TrustRecord,
) -> Result<(), Refusal> {
    if caller.key.is_some_and(|key| newest.is_revoked(key)) {
        let why = format!("this certificate {}", Distrust::Revoked);
        return Err(Refusal::declined(why));
    }

    if caller.role == Role::Machine {
        let pin = newest.pin_of(&caller.name);
        let is_pinned = pin.is_some_and(|it| Some(it.key) == caller.key && it.authority.is_some());
        let why = "the cluster has pinned another key for this machine, or none";
        return is_pinned
            .then_some(())
            .ok_or_else(|| Refusal::declined(why));
    }

    if newest.is_replacing() {
        return Err(Refusal::declined(
            "the cluster is replacing its authority, which ends all tokens; get a new one with `milonga node token` once `milonga cluster status` no longer reports that",
        ));
    }
    if newest.retired != applied.retired {
        return Err(Refusal::busy("changes of the trust record"));
    }
    Ok(())
}

/// Follows the trust record of the machine's newest layout.
pub(super) struct TrustFollower {
    log: Log,
    servers: Arc<MachineServers>,
    trust: Arc<dyn MachineTrust>,
    /// The record that the directory matches.
    stored: Mutex<Option<Arc<TrustRecord>>>,
    /// The authority that this machine has made for a version of the record, after its own.
    proposed: Mutex<Option<(u64, [AuthorityEntry; 2])>>,
    /// Calls of [`TrustFollower::follow`] in a row that have failed.
    failures: AtomicU32,
}

impl TrustFollower {
    pub(super) fn new(
        log: &Log,
        servers: &Arc<MachineServers>,
        trust: Arc<dyn MachineTrust>,
    ) -> Self {
        Self {
            log: log.clone(),
            servers: Arc::clone(servers),
            trust,
            stored: Mutex::default(),
            proposed: Mutex::default(),
            failures: 0.into(),
        }
    }

    /// True if `layout` has the machine's present key.
    pub(super) fn is_pinned(&self, layout: &Layout) -> bool {
        let own = self.trust.pin();
        layout.trust.is_key_of(&own.machine, own.key)
    }

    /// Reads the layout from a majority, unless a machine at `peers` refuses this one's key as
    /// revoked. They are asked only if the read is refused or slow, and do not delay it.
    pub(super) async fn read_layout_unless_revoked(
        &self,
        peers: &[Address],
    ) -> Result<Arc<DecidedLayout>, MembershipError> {
        let log = &self.log;
        let revoked = async {
            log.host().clock.sleep(SLOW_READ).await;
            if !is_caller_revoked(log, peers).await {
                std::future::pending::<()>().await;
            }
        };

        let removed = Err(MembershipError::Removed(log.caller().name.clone()));
        tokio::select! {
            biased;
            read = log.newest_layout() => match read {
                Err(Unavailable::Protocol(_)) if is_caller_revoked(log, peers).await => removed,
                read => Ok(read?),
            },
            () = revoked => removed,
        }
    }

    /// Takes the steps that are due. After a failure the next call tries again.
    pub(super) async fn follow(&self) {
        let Err(error) = self.take_steps().await else {
            return self.failures.store(0, Ordering::Relaxed);
        };
        if self.failures.fetch_add(1, Ordering::Relaxed) % WARN_EVERY == FAILURES_UNREPORTED {
            tracing::warn!(%error, "the machine lags behind the cluster's trust record");
        }
    }

    async fn take_steps(&self) -> Result<(), PlatformError> {
        for _ in 0..STEPS_MAX {
            let newest = self.servers.layout().expect("it entered with a layout");
            let layout = &newest.layout;
            let stored = self.apply(layout).await;

            let own = wanted_pin(&layout.trust, self.trust.pin(), self.trust.next_key());
            match next_step(&layout.trust, &own) {
                Some(TrustStep::Report) => self.report(&own).await?,
                // The other steps need the disk.
                Some(TrustStep::AddAuthority) if stored.is_ok() => {
                    self.add_authority(&layout.trust).await?;
                }
                Some(TrustStep::FetchKeys) if stored.is_ok() => self.fetch_keys(layout).await?,
                Some(_) => return stored,
                None => return stored.and(self.list_issued(layout).await),
            }
        }
        Ok(())
    }

    /// Applies the record of `layout` to all connections, and stores it.
    pub(super) async fn apply(&self, layout: &Layout) -> Result<(), PlatformError> {
        if self.stored.lock().as_ref() == Some(&layout.trust) {
            return Ok(());
        }

        *self.stored.lock() = None;
        let record = Arc::clone(&layout.trust);
        self.on_disk(move |trust| trust.apply(&record)).await?;
        *self.stored.lock() = Some(Arc::clone(&layout.trust));
        Ok(())
    }

    /// TRUST-8.
    async fn report(&self, own: &PinnedKey) -> Result<(), PlatformError> {
        let issued = self.on_disk(MachineTrust::issued).await?;

        let why = format!("{} reports its key", own.machine);
        let edit = |record: &mut TrustRecord, layout: &Layout| {
            record.report(own, &issued, &layout.machines);
            Ok(())
        };
        self.servers
            .note_layout(change_trust(&self.log, &why, &edit).await?);
        Ok(())
    }

    /// Tells the cluster of new certificates of clients, so that they outlive this machine
    /// (TRUST-11).
    async fn list_issued(&self, layout: &Layout) -> Result<(), PlatformError> {
        if layout.level < FeatureLevel::ISSUED_CERTIFICATES {
            return Ok(());
        }
        let issued = self.on_disk(MachineTrust::client_certificates).await?;
        let now = (self.log.host().clock.wall_ms() / 1_000).cast_signed();
        let unlisted = layout.trust.unlisted(&issued, now);
        if unlisted.is_empty() {
            return Ok(());
        }

        let why = format!("{} has issued certificates", self.log.caller().name);
        let listed = change_trust(&self.log, &why, &|record, layout| {
            record.list_issued(&unlisted, now, &layout.machines);
            Ok(())
        })
        .await?;
        self.servers.note_layout(listed);
        Ok(())
    }

    async fn add_authority(&self, record: &TrustRecord) -> Result<(), PlatformError> {
        let earlier = self.proposed.lock().clone();
        let [own, new] = match earlier {
            Some((version, both)) if version == record.version => both,
            Some(_) | None => self.on_disk(MachineTrust::propose_authority).await?,
        };
        *self.proposed.lock() = Some((record.version, [own.clone(), new.clone()]));

        let edit = |record: &mut TrustRecord, _: &Layout| {
            record.add_authority(&self.log.caller().name, &own, &new);
            Ok(())
        };
        self.servers
            .note_layout(change_trust(&self.log, "a new authority", &edit).await?);
        Ok(())
    }

    /// Gets the key of the current authority from a machine that has reported it, or else from the
    /// one that has made it.
    async fn fetch_keys(&self, layout: &Layout) -> Result<(), PlatformError> {
        let current = layout.trust.current().map(|it| it.key);
        let lagging = layout.trust.lagging(&layout.machines);
        let own = &self.log.caller().name;
        let mut others: Vec<_> = layout.machines.members().collect();
        others.retain(|it| it.name != *own);
        others.sort_by_key(|it| lagging.contains(&&it.name));

        for machine in others {
            self.trust.reconnect(machine);
            let Ok(keys) = fetch_authority_keys(&self.log, machine).await else {
                continue;
            };
            self.on_disk(move |trust| trust.store_keys(&keys)).await?;

            *self.stored.lock() = None;
            self.apply(layout).await?;
            if self.trust.pin().authority == current {
                return Ok(());
            }
        }
        Err("no machine that answers has the key of the new authority; start the one that has made it, or run `milonga certs replace` again".into())
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn MachineTrust) -> T + Send + 'static,
    ) -> T {
        let trust = Arc::clone(&self.trust);
        self.servers.on_disk(move || work(&*trust)).await
    }
}

#[cfg(test)]
mod tests {
    use milonga_wire::ClusterId;

    use super::*;

    /// A record in which the authority 2 has replaced the authority 1, and `m` has the key 7.
    fn record(is_retired: bool) -> TrustRecord {
        let authority = |number| AuthorityEntry {
            certificate: vec![],
            key: KeyDigest([number; 32]),
            kept: vec![],
        };
        TrustRecord {
            authorities: vec![authority(1), authority(2)],
            retired: Vec::from_iter(is_retired.then_some(KeyDigest([1; 32]))),
            pins: vec![PinnedKey {
                machine: "m".parse().unwrap(),
                key: KeyDigest([7; 32]),
                not_after: 0,
                authority: Some(KeyDigest([1; 32])),
            }],
            ..TrustRecord::default()
        }
    }

    fn caller(role: Role, key: u8) -> Caller {
        Caller {
            key: Some(KeyDigest([key; 32])),
            ..Caller::new(ClusterId([1; 16]), role, "m".parse().unwrap())
        }
    }

    /// TRUST-9: until it is retired, the former authority can still give any name to any key.
    #[test]
    fn during_a_replacement_only_a_pinned_key_gets_the_new_authority() {
        let open = record(false);
        let is_given = |role, key| check_recipient(&caller(role, key), &open, &open).is_ok();

        assert!(is_given(Role::Machine, 7));
        assert!(!is_given(Role::Machine, 8));
        assert!(!is_given(Role::Admin, 8) && !is_given(Role::Token, 8));
    }

    /// TRUST-10
    #[test]
    fn a_machine_asks_for_its_next_key_only_with_a_pin_and_an_authority_that_is_not_retired() {
        let shown = record(false).pins.remove(0);
        let next = KeyDigest([8; 32]);
        let wanted = |record| wanted_pin(&record, shown.clone(), Some(next)).key;

        assert_eq!(wanted(record(false)), next);
        assert_eq!(wanted(record(true)), shown.key);
        assert_eq!(wanted(TrustRecord::default()), shown.key);
    }

    /// TRUST-9: it may have accepted a certificate that the others refuse.
    #[test]
    fn a_machine_that_has_missed_a_retirement_gives_out_no_token() {
        let admin = caller(Role::Admin, 8);

        assert!(check_recipient(&admin, &record(false), &record(true)).is_err());
        assert!(check_recipient(&admin, &record(true), &record(true)).is_ok());
    }
}
