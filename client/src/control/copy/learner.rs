//! Copies to the units of an ejected site, so that they lack little at their return (6.8c).
//!
//! ```text
//! rewind it (`rewind.rs`) ─▶ announce the term ─▶ copy what lies below the watermarks, over and over
//! ```
//! Such a unit is a *learner*: no layout lists it, so no append waits for it and no reader asks it.
//! It is compared with the log again in each term, and before it is listed.
//!
//! - REWIND-2 A learner gets only entries that all units of their chain hold. It keeps them only
//!   below the first term in which no unit of some chain has kept running.
//!
//! Source: the learners of etcd, and Kafka's followers outside the in-sync replicas.

use std::time::Duration;

use milonga_host::join_all;
use milonga_wire::{
    ConfirmedEnd, Layout, Position, ServerDescription, ServerEntry, ServerKind, Span, Stripes,
    Symptom, UnitRequest, WriteKind, WriteMode,
};

use crate::chain::ChainClient;
use crate::cluster::retry::Interruption;
use crate::control::change::finish::trim_unit;
use crate::control::copy::heal::successor_of;
use crate::control::copy::rewind::{ReturnError, RewoundUnit, compare_and_rewind};
use crate::control::copy::step::{BUSY_PAUSE, read_step};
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
        let error = match Learner::begin(log, layout, removed).await {
            Ok(None) => return,
            Ok(Some(learner)) => learner.follow().await.into(),
            Err(error) => error,
        };
        if log.host().clock.now().since(began) > FAILURE_PAUSE_MAX {
            pause = YIELD_PAUSE;
        }

        tracing::debug!(%error, unit = %removed.name, "an ejected unit gets no copies for now");
        log.pause(pause).await;
        pause = FAILURE_PAUSE_MAX.min(pause * 2);
    }
}

/// A rewound unit that takes copies in one term.
pub(super) struct Learner<'a> {
    log: &'a Log,
    rewound: RewoundUnit,
}

impl<'a> Learner<'a> {
    /// Prepares the `removed` unit for copies in the term of `layout`, if it can keep any.
    pub(super) async fn begin(
        log: &'a Log,
        layout: &Layout,
        removed: &ServerEntry,
    ) -> Result<Option<Self>, ReturnError> {
        // H78.
        if is_on_other_history(log, layout, removed).await? {
            return Ok(None);
        }
        let rewound = Box::pin(compare_and_rewind(log, removed)).await?;
        let Some(rewound) = rewound.filter(|it| it.layout.term == layout.term) else {
            return Ok(None);
        };

        // In this mode it takes junk without a fence. Its new incarnation needs a seal first (U6).
        let announce = UnitRequest::Announce {
            start: layout.open_segment().start,
            writes: WriteMode::Chain,
        };
        for request in [UnitRequest::Seal, announce] {
            log.calls.unit(&rewound.unit, layout.term, request).await?;
        }
        Ok(Some(Self { log, rewound }))
    }

    /// Copies until something fails, unless another caretaker does.
    async fn follow(&self) -> Interruption {
        let mut last_end = None;
        loop {
            match self.take_turn(&mut last_end).await {
                Ok(pause) => self.log.pause(pause).await,
                Err(error) => return error,
            }
        }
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
        let RewoundUnit {
            layout,
            unit,
            vacancy,
        } = &self.rewound;
        let open = &layout.open_segment().chains;
        let own = self.log.chain(layout, &open[vacancy.chain]);

        own.relay_trims(own.tail(), unit).await?;
        let now = self.describe().await?;
        let trimmed = self.adopt_trim_point(&own, &now).await?;
        if !has_room(&now) {
            return Ok(false);
        }

        for (chain, stripes) in layout.chains() {
            let span = stripes
                .span
                .intersect(Span::new(trimmed, vacancy.copies_below));
            let is_wanted = chain.units.len() < layout.settings.replicas.into()
                && successor_of(open, chain, stripes.index.into()) == own.chain;
            if is_wanted
                && !span.is_empty()
                && self
                    .copy_front(&self.log.chain(layout, chain), Stripes { span, ..stripes })
                    .await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Trims the learner like the tail of `chain`, as far as U8 allows. Returns the tail's point.
    async fn adopt_trim_point(
        &self,
        chain: &ChainClient<'_>,
        own: &ServerDescription,
    ) -> Result<Position, Interruption> {
        let RewoundUnit { layout, unit, .. } = &self.rewound;
        let tail = self
            .log
            .calls
            .describe(chain.tail(), ServerKind::LogUnit)
            .await?;

        let to = tail.trimmed.min(own.end);
        if to > own.trimmed {
            trim_unit(self.log, layout, unit, to, to).await?;
        }
        Ok(tail.trimmed)
    }

    /// Copies one step of `stripes` below their watermark (REWIND-2). True if more is left there.
    async fn copy_front(
        &self,
        chain: &ChainClient<'_>,
        mut stripes: Stripes,
    ) -> Result<bool, Interruption> {
        let RewoundUnit { layout, unit, .. } = &self.rewound;
        let lacking = chain.watermark_of(unit, stripes).await?;
        if stripes.run_from(lacking).is_none() {
            return Ok(false);
        }

        stripes.span.end = stripes.span.end.min(chain.watermark(stripes).await?);
        let step = read_step(chain, stripes, lacking, &[]).await?;
        let Some(last) = step.last() else {
            return Ok(false);
        };

        // Copies end at the open segment (U7).
        let kind = if stripes.span.start < layout.open_segment().start {
            WriteKind::Copy
        } else {
            WriteKind::Follow
        };
        let end = ConfirmedEnd {
            end: stripes.span.end,
            term: layout.term,
        };
        chain.copy(&[chain.tail()], unit, kind, &step, end).await?;
        Ok(stripes.run_from(last.span().end).is_some())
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
