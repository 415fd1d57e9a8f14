//! Waits until the machines apply a trust record.
//!
//! It asks the machines, and reads no layout: the change may end the command's own access.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_client::Log;
use milonga_client::control::trust::{change_trust, distrust_in, fetch_trust};
use milonga_host::{Distrust, join_all};
use milonga_node::status::describe_overflow;
use milonga_wire::{Layout, PinnedKey, ServerName, TrustRecord};

use crate::failure::{Failure, Outcome};
use crate::output::notice;

/// Pause between two surveys.
pub(super) const POLL_PAUSE: Duration = Duration::from_millis(200);
/// Surveys in a row that a machine must miss to count as down. One that is only busy must not keep
/// the former record when the command returns.
const MISSES_MIN: u32 = 4;

/// The latest answers of the machines that remain in a cluster.
#[derive(Default)]
struct TrustSurvey<'a> {
    records: Vec<(&'a ServerName, TrustRecord)>,
    /// The number of those that have retired the authority of this command's certificate.
    refusing: usize,
    /// The others, with the number of surveys in a row that they have missed.
    misses: BTreeMap<&'a ServerName, u32>,
}

impl<'a> TrustSurvey<'a> {
    /// Asks the machines of `layout` once more.
    async fn repeat(self, log: &Log, layout: &'a Layout) -> Self {
        let mut machines: Vec<_> = layout.machines.members().collect();
        machines.retain(|it| !layout.trust.locked_out.contains(&it.name));
        let answers = join_all(machines.iter().map(|it| fetch_trust(log, it))).await;

        let mut next = Self::default();
        for (name, answer) in machines.into_iter().map(|it| &it.name).zip(answers) {
            match answer {
                Ok(record) => next.records.push((name, record)),
                Err(why) if distrust_in(&why) == Some(Distrust::Retired) => next.refusing += 1,
                Err(_) => {
                    let earlier = self.misses.get(name).unwrap_or(&0);
                    next.misses.insert(name, earlier + 1);
                }
            }
        }
        next
    }

    fn is_down(&self, name: &ServerName) -> bool {
        self.misses.get(name).is_some_and(|it| *it >= MISSES_MIN)
    }

    /// The machines whose record is unknown, or fails `is_enough`. Those that are down are left
    /// out, unless all are.
    fn awaited(&self, is_enough: impl Fn(&TrustRecord) -> bool) -> Vec<&'a ServerName> {
        let is_all_silent = self.records.is_empty() && self.refusing == 0;
        let unknown = self.misses.keys().copied();
        let unknown = unknown.filter(|name| is_all_silent || !self.is_down(name));

        let behind = self.records.iter().filter(|it| !is_enough(&it.1));
        behind.map(|it| it.0).chain(unknown).collect()
    }

    fn warn_of_silent(&self) {
        if !self.misses.is_empty() {
            notice(format_args!(
                "warning: no answer from {}; a machine that is down applies the change once it has reached the others",
                list(&self.misses.keys().copied().collect::<Vec<_>>())
            ));
        }
    }
}

fn list(names: &[&ServerName]) -> String {
    let names: Vec<&str> = names.iter().map(|it| it.as_str()).collect();
    names.join(", ")
}

/// Surveys the machines, for at most `limit`, until all that answer apply the record of `layout`.
/// Also returns those that are still awaited.
async fn survey_record<'a>(
    log: &Log,
    layout: &'a Layout,
    limit: Duration,
) -> (TrustSurvey<'a>, Vec<&'a ServerName>) {
    let clock = &log.host().clock;
    let began = clock.now();
    let mut survey = TrustSurvey::default();
    loop {
        survey = survey.repeat(log, layout).await;
        let awaited = survey.awaited(|record| record.version >= layout.trust.version);
        if awaited.is_empty() || clock.now().since(began) >= limit {
            return (survey, awaited);
        }
        clock.sleep(POLL_PAUSE).await;
    }
}

/// Waits, for at most `limit`, until all machines that answer apply the record of `layout`.
pub(super) async fn await_record(log: &Log, layout: &Layout, limit: Duration) -> Outcome {
    let (survey, awaited) = survey_record(log, layout, limit).await;
    if !awaited.is_empty() {
        return Err(Failure::unavailable(format!(
            "the change is decided, but has not reached {}; see `milonga cluster status`",
            list(&awaited)
        )));
    }

    survey.warn_of_silent();
    Ok(())
}

/// The pin of each machine that answers, as the record that this machine applies has it.
pub(super) async fn collect_confirmed_pins(
    log: &Log,
    layout: &Layout,
    limit: Duration,
) -> Vec<PinnedKey> {
    let (survey, _) = survey_record(log, layout, limit).await;
    let records = survey.records.iter();
    let pins = records.filter_map(|(name, record)| record.pin_of(name));
    pins.cloned().collect()
}

/// Waits until the replacement in `layout`, if it has one, has ended at all machines that answer.
/// Each of its steps may take `limit`. With `skips_late`, it ends without machines that are down,
/// and without certificates for which the record has no room.
pub(super) async fn await_replacement(
    log: &Log,
    layout: &Layout,
    limit: Duration,
    mut skips_late: bool,
) -> Outcome {
    let clock = &log.host().clock;
    let is_forced = skips_late;
    let asked = layout.trust.version;
    let mut newest = TrustRecord::clone(&layout.trust);
    let mut changed = clock.now();
    let mut survey = TrustSurvey::default();
    loop {
        survey = survey.repeat(log, layout).await;
        let awaited = survey.awaited(|record| record.version >= asked && !record.is_replacing());
        if awaited.is_empty() {
            survey.warn_of_silent();
            return Ok(());
        }

        for (_, record) in &survey.records {
            if record.version > newest.version {
                (newest, changed) = (record.clone(), clock.now());
            }
        }
        let lagging = newest.lagging(&layout.machines);
        let is_late = clock.now().since(changed) >= limit;
        // One that runs is never skipped: the certificates that it has issued would be refused.
        let only_silent_lag = lagging.iter().all(|it| survey.is_down(it));
        // If no running machine had the new key, no admin's certificate would be left.
        let has_holder = survey.records.iter().any(|it| !lagging.contains(&it.0));

        if skips_late && !newest.is_replacement_due && has_holder && only_silent_lag {
            let surveyed = newest.current().map(|it| it.key);
            let edit = |record: &mut TrustRecord, _: &Layout| {
                if record.current().map(|it| it.key) == surveyed {
                    record.retire_former();
                }
                Ok(())
            };
            change_trust(log, "the former authority is retired", &edit).await?;
            (skips_late, changed) = (false, clock.now());
        } else if let Some(why) = describe_overflow(&newest).filter(|_| !is_forced) {
            return Err(Failure::conflict(format!(
                "the replacement of the authority cannot end: {why}"
            )));
        } else if is_late {
            // A machine that runs may lag because only one that is down has the new key.
            let advice = if survey.misses.keys().any(|it| survey.is_down(it)) {
                "ends by itself once each machine runs or is removed; to end it at once, run `milonga certs replace --now`"
            } else {
                "goes on by itself; if `milonga cluster status` keeps reporting it, read the logs of those machines"
            };
            let names = if lagging.is_empty() { awaited } else { lagging };
            return Err(Failure::unavailable(format!(
                "the replacement of the authority waits for {}, and {advice}",
                list(&names)
            )));
        }
        clock.sleep(POLL_PAUSE).await;
    }
}
