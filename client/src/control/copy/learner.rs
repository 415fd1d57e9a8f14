//! Copies to a removed unit, before its return and while its site is ejected (6.8c).
//!
//! ```text
//! rewind it (`rewind.rs`) ─▶ announce the term ─▶ copy what lies below the watermarks
//! ```
//! Such a unit is a *learner*: no layout lists it, so no append waits for it and no reader asks it.
//! It is compared with the log again in each term, and before it is listed.
//!
//! - REWIND-2 Before the seals, a learner gets only entries that all answering units of their chain
//!   hold. It keeps them only below the first term in which no unit of some chain has kept running.
//!
//! Source: the learners of etcd, and Kafka's followers outside the in-sync replicas.

use std::collections::BTreeSet;
use std::time::Duration;

use milonga_host::join_all;
use milonga_wire::{
    Chain, Layout, Position, Refusal, ServerDescription, ServerEntry, ServerKind, Stripes, Symptom,
    UnitRequest, WriteMode,
};

use crate::cluster::calls::ServerFailure;
use crate::cluster::retry::{Interruption, Unavailable};
use crate::control::change::catch_up::{
    CATCH_UP_STEPS_MAX, ChainName, LearnerCopy, SingleUnit, unless_passing,
};
use crate::control::copy::heal::successor_of;
use crate::control::copy::rewind::{ReturnError, RewoundUnit, compare_and_rewind};
use crate::control::copy::sources::Sources;
use crate::control::copy::step::BUSY_PAUSE;
use crate::control::health::other_histories::is_on_other_history;
use crate::log::Log;

/// Timeout of a call. The disk or the link of a learner is slow.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause once a learner is up to date.
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// Pause after another caretaker has copied, and after a first failure.
const YIELD_PAUSE: Duration = Duration::from_secs(3);
/// The longest pause after failures in a row. A comparison may read much.
const FAILURE_PAUSE_MAX: Duration = Duration::from_secs(60);
/// A learner leaves one part in this many of its space free: a full unit cannot return.
const FREE_PARTS: u64 = 4;

/// Keeps the removed units of all ejected sites up to date. Never ends; failures are logged.
pub(crate) async fn copy_to_ejected(log: &Log) {
    let log = &log.with_options(log.options().clone().with_call(CALL_TIMEOUT));
    loop {
        let adopted = log.shared.layouts.adopted.notified();
        let copies = async {
            if let Some(known) = log.shared.layouts.known() {
                let layout = &known.layout;
                let learners = layout.removed.iter().filter(|it| is_due(log, layout, it));
                let copies: Vec<_> = learners
                    .map(|it| keep_up_to_date(log, layout, it))
                    .collect();
                join_all(copies).await;
            }
            std::future::pending::<()>().await;
        };

        tokio::select! {
            biased;
            () = adopted => {}
            () = copies => {}
        }
    }
}

/// False also while appends wait for the `removed` unit: the announcement would prevent its reset.
fn is_due(log: &Log, layout: &Layout, removed: &ServerEntry) -> bool {
    layout
        .ejection_of(&removed.name)
        .is_some_and(|it| it.symptom != Symptom::FullDisk)
        && layout.ejection_of(&log.caller().name).is_none()
        && layout.replica_shortfall() == 0
}

/// Ends if the `removed` unit can return only empty, or the term of `layout` is over.
async fn keep_up_to_date(log: &Log, layout: &Layout, removed: &ServerEntry) {
    // The term first resolves its last holes, at which a rewind would cut.
    log.pause(IDLE_PAUSE).await;

    let mut pause = YIELD_PAUSE;
    loop {
        let began = log.host().clock.now();
        let Err(error) = follow(log, layout, removed).await else {
            return;
        };
        if log.host().clock.now().since(began) > FAILURE_PAUSE_MAX {
            pause = YIELD_PAUSE;
        }

        tracing::debug!(%error, unit = %removed.name, "an ejected unit gets no copies for now");
        log.pause(pause).await;
        pause = FAILURE_PAUSE_MAX.min(pause * 2);
    }
}

/// Copies to the `removed` unit until something fails, unless another caretaker does. `Ok` if it
/// can keep no copies.
async fn follow(log: &Log, layout: &Layout, removed: &ServerEntry) -> Result<(), ReturnError> {
    let Some(sources) = Sources::all(log, layout).await else {
        let why = "a listed unit does not serve".to_owned();
        return Err(Interruption::from(Unavailable::Protocol(why)).into());
    };
    let Some(learner) = Learner::begin(log, &sources, removed).await? else {
        return Ok(());
    };

    let mut last_end = None;
    loop {
        log.pause(learner.take_turn(&mut last_end).await?).await;
    }
}

/// A rewound unit that takes copies in one term.
pub(super) struct Learner<'a> {
    log: &'a Log,
    sources: &'a Sources,
    pub(super) rewound: RewoundUnit,
    target: SingleUnit,
}

impl<'a> Learner<'a> {
    /// Prepares the `removed` unit for copies from `sources`, if it can keep any.
    pub(super) async fn begin(
        log: &'a Log,
        sources: &'a Sources,
        removed: &ServerEntry,
    ) -> Result<Option<Self>, ReturnError> {
        // This client's history may be the wrong one. Its seal would take a unit that serves the
        // other into a term which that one never reaches (H78).
        let layout = &sources.layout;
        if is_on_other_history(log, layout, removed).await? {
            let refusal = Refusal::declined("its machine has another history");
            return Err(ServerFailure::Refused(removed.name.to_string(), refusal).into());
        }
        let Some(rewound) = Box::pin(compare_and_rewind(log, sources, removed)).await? else {
            return Ok(None);
        };

        // In this mode it takes junk without a fence. Its new incarnation needs a seal first (U6).
        let announce = UnitRequest::Announce {
            start: layout.open_segment().start,
            writes: WriteMode::Chain,
        };
        if !rewound.is_sealed {
            for request in [UnitRequest::Seal, announce] {
                log.calls.unit(&rewound.unit, layout.term, request).await?;
            }
        }
        Ok(Some(Self {
            log,
            sources,
            target: SingleUnit::new(layout, &rewound.unit, layout.term),
            rewound,
        }))
    }

    /// Copies what it lacks, without a pause. Returns the chains for which the next term can list
    /// it: none if it lacks too much, or cannot get all of it.
    pub(super) async fn catch_up(&self) -> Result<BTreeSet<ChainName>, Interruption> {
        let mut steps = CATCH_UP_STEPS_MAX;
        let has_room = |unit: &ServerDescription| unit.refused_space.is_none();
        let mut chains = self.short_chains();
        if !self.rewound.is_sealed && !unless_passing(self.copy(&mut steps, has_room).await)? {
            chains.clear();
        }

        let names = chains.iter().map(|(_, stripes)| stripes);
        let names = names.map(|stripes| (stripes.span.start, usize::from(stripes.index)));
        Ok(names.collect())
    }

    /// Makes a step if the learner still has its `last_end`. Returns the pause before the next.
    async fn take_turn(&self, last_end: &mut Option<Position>) -> Result<Duration, Interruption> {
        let before = self.describe().await?;
        let is_claimed = last_end
            .replace(before.end)
            .is_some_and(|last| last != before.end);
        if is_claimed {
            return Ok(YIELD_PAUSE);
        }

        let clock = &self.log.host().clock;
        let began = clock.now();
        let is_behind = self.step().await?;
        *last_end = Some(self.describe().await?.end);

        // Also without appends, since a probation needs times without copies.
        let pause = clock.now().since(began) * BUSY_PAUSE;
        Ok(if is_behind {
            pause
        } else {
            pause.max(IDLE_PAUSE)
        })
    }

    /// Copies the next entries that the learner lacks. True if it lacks further ones.
    pub(super) async fn step(&self) -> Result<bool, Interruption> {
        let open = &self.sources.answering.open_segment().chains;
        self.copy_from(&open[self.rewound.chain])
            .relay_trims()
            .await?;

        let mut steps = 1;
        Ok(!self.copy(&mut steps, has_room).await? && steps == 0)
    }

    /// The chains that go on in its open one, and lack a unit: one of each segment, oldest first.
    fn short_chains(&self) -> Vec<(&'a Chain, Stripes)> {
        let layout = &self.sources.answering;
        let open = &layout.open_segment().chains;
        let is_beside = |unit: &ServerEntry| unit.shares_machine(&self.rewound.unit);
        let short = layout.chains().filter(|(chain, stripes)| {
            (1..layout.settings.replicas.into()).contains(&chain.units.len())
                && *successor_of(open, chain, stripes.index.into()) == open[self.rewound.chain]
                && !layout.units_of(chain).any(is_beside)
        });
        let mut short: Vec<_> = short.collect();
        short.dedup_by_key(|(_, stripes)| stripes.span.start);
        short
    }

    fn copy_from(&self, chain: &Chain) -> LearnerCopy<'_> {
        let layout = &self.sources.answering;
        let source = SingleUnit::new(layout, self.log.chain(layout, chain).tail(), layout.term);
        LearnerCopy::new(self.log, source, &self.target)
    }

    /// Copies what lies below the watermarks (REWIND-2), while `steps` are left and the learner
    /// `has_room`. True if that was all.
    async fn copy(
        &self,
        steps: &mut u32,
        has_room: fn(&ServerDescription) -> bool,
    ) -> Result<bool, Interruption> {
        for (chain, mut stripes) in self.short_chains() {
            let mut copy = self.copy_from(chain);
            let mut from = copy.find_start(stripes).await?;
            let listed = self.log.chain(&self.sources.answering, chain);
            let end = stripes.span.end;

            // Appends go on meanwhile, so it ends once a single step reaches the watermark.
            let mut is_behind = true;
            while std::mem::take(&mut is_behind) {
                stripes.span.end = end;
                stripes.span.end = end.min(listed.watermark(stripes).await?);
                while stripes.run_from(from).is_some() {
                    if *steps == 0 || !has_room(&self.describe().await?) {
                        return Ok(false);
                    }
                    *steps -= 1;
                    from = copy.step(stripes, from).await?;
                    is_behind |= stripes.run_from(from).is_some();
                }
            }
        }
        Ok(true)
    }

    async fn describe(&self) -> Result<ServerDescription, Interruption> {
        Ok(self
            .log
            .calls
            .describe(&self.rewound.unit, ServerKind::LogUnit)
            .await?)
    }
}

fn has_room(unit: &ServerDescription) -> bool {
    unit.refused_space.is_none() && unit.free_bytes >= unit.bytes / (FREE_PARTS - 1)
}
