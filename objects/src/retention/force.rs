//! Forced trims: they delete records that are still needed, and remove the objects that are lost.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use milonga_client::TrimError;
use milonga_host::BoxFuture;
use milonga_wire::{Position, StreamId};

use super::needs::RUNTIME;
use super::{RequiredRange, RetentionError, RetentionPolicy};
use crate::error::PlayError;
use crate::untyped_view::UntypedView;

/// Names that a forced trim removes concurrently, so that they share a batch.
const REMOVED_TOGETHER: usize = 512;

/// Result of a forced trim.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ForcedTrim {
    /// Everything below it is trimmed.
    pub trimmed: Position,
    /// Needs that were violated.
    pub lose: Vec<RequiredRange>,
    /// Names of the objects that were lost.
    pub lost: Vec<String>,
}

impl RetentionPolicy {
    /// Trims up to `to`, even if records there are needed. First writes new snapshots of the
    /// runtime's own objects, above all of the directory. Objects without a remaining start point
    /// lose their names, so opening one later creates a new object.
    ///
    /// # Errors
    /// [`RetentionError`]. Lost objects may still have their names; call it again.
    pub fn trim_by_force(&self, to: Position) -> BoxFuture<'_, Result<ForcedTrim, RetentionError>> {
        Box::pin(async move {
            let end = self.log().end().await.map_err(PlayError::from)?.counter;
            if to > end {
                return Err(TrimError::BeyondEnd { asked: to, end }.into());
            }
            let mut lose = vec![];
            match self.needs().await {
                Ok(needs) => lose.extend(needs.into_iter().filter(|need| need.from < to)),
                // The runtime's own objects are lost already.
                Err(PlayError::Trimmed(_)) => {}
                Err(error) => return Err(error.into()),
            }
            let objects = self.objects();
            for name in RUNTIME {
                let what = format!("object {name}");
                let is_hit = lose.iter().any(|need| need.what == what);
                if let Some(kind) = objects.kind(name).filter(|_| is_hit) {
                    let view = UntypedView::new(objects, StreamId::of_name(name), kind);
                    // A snapshot is as of the last applied record. This one changes nothing, and
                    // lies above all positions that will be trimmed (R6).
                    objects.remove("milonga/none").await?;
                    view.snapshot().await?;
                    lose.retain(|need| need.what != what);
                }
            }
            let trimmed = self.log().trim(to).await?;
            // In this order, an object created meanwhile is not taken for lost.
            let named = objects.all().await?;
            let remaining = self.histories().await?;
            let remaining: BTreeSet<_> = remaining.iter().map(|it| it.object.stream).collect();
            let lost = named.into_iter();
            let lost = lost.filter(|(_, listed)| !remaining.contains(&listed.stream));
            let lost: Vec<_> = lost.map(|(name, _)| name).collect();
            // Until then, clients may write to objects that cannot be read.
            for names in lost.chunks(REMOVED_TOGETHER) {
                try_join_all(names.iter().map(|name| objects.remove(name))).await?;
            }
            Ok(ForcedTrim {
                trimmed,
                lose,
                lost,
            })
        })
    }
}
