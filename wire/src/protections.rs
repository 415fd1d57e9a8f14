//! The protections of a cluster that lie in its layout, and so in no record of its log. A backup
//! carries them to the cluster that is restored from it. Pure.
//!
//! - BACKUP-12 A restored cluster has each protection of its original from its first term on, or
//!   names it as unrestored until an admin has set it again or given it up.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{
    FeatureLevel, Layout, RestartTrust, Revocation, Span, Spread, TrustRecord, UnrestoredProtection,
};

/// The copies that a cluster of machines makes by itself, once it has so many machines.
const USUAL_REPLICAS: u16 = 3;

/// The protections of one layout. Backups store them from [`FeatureLevel::PROTECTIONS`] on.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Protections {
    trust_restarted: RestartTrust,
    min_replicas: Option<u16>,
    rebuild_after_seconds: u32,
    revoked: Vec<Revocation>,
    others: Vec<UnrestoredProtection>,
    /// They keep the alarms of keyspaces raised.
    lost: Vec<Span>,
}

impl UnrestoredProtection {
    /// True if `layout` has this protection.
    pub fn is_met_by(&self, layout: &Layout) -> bool {
        let settings = &layout.settings;
        match *self {
            // An archive whose place is unusable is taken back before it has an identity.
            Self::Archive(_) => layout.archive.iter().any(|own| own.identity.is_some()),
            Self::Spread(spread) => {
                settings.spread.regions >= spread.regions && settings.spread.zones >= spread.zones
            }
            Self::Replicas(replicas) => settings.replicas >= replicas,
        }
    }
}

impl Layout {
    /// The positions that this cluster has lost, or one from which it was restored or mirrored. In
    /// order, and merged.
    pub fn losses(&self) -> Vec<Span> {
        let mut spans = [&self.lost[..], &self.restore.lost].concat();
        spans.sort_unstable_by_key(|span| span.start);
        spans.dedup_by(|later, earlier| {
            let is_joined = later.start <= earlier.end;
            if is_joined {
                earlier.end = earlier.end.max(later.end);
            }
            is_joined
        });
        spans
    }
}

impl Protections {
    /// The protections of `layout`; `None` below [`FeatureLevel::PROTECTIONS`].
    pub fn of(layout: &Layout) -> Option<Self> {
        let settings = &layout.settings;
        let mut others = layout.restore.unrestored.clone();
        if let Some(archive) = &layout.archive {
            others.push(UnrestoredProtection::Archive(archive.url.clone()));
        }
        if settings.spread != Spread::default() {
            others.push(UnrestoredProtection::Spread(settings.spread));
        }
        if settings.replicas > USUAL_REPLICAS {
            others.push(UnrestoredProtection::Replicas(settings.replicas));
        }

        (layout.level >= FeatureLevel::PROTECTIONS).then(|| Self {
            trust_restarted: settings.trust_restarted,
            min_replicas: settings.min_replicas,
            rebuild_after_seconds: settings.rebuild_after_seconds,
            revoked: layout.trust.revoked.clone(),
            others,
            lost: layout.losses(),
        })
    }

    /// Puts them into the first layout of a restored cluster (BACKUP-12).
    pub fn restore_in(&self, layout: &mut Layout) {
        if layout.level < FeatureLevel::PROTECTIONS {
            return;
        }

        layout.settings.trust_restarted = self.trust_restarted;
        layout.settings.min_replicas = self.min_replicas;
        layout.settings.rebuild_after_seconds = self.rebuild_after_seconds;
        layout.trust = Arc::new(TrustRecord {
            version: u64::from(!self.revoked.is_empty()),
            revoked: self.revoked.clone(),
            ..TrustRecord::default()
        });

        let unmet = self.others.iter().filter(|other| !other.is_met_by(layout));
        layout.restore.unrestored = unmet.cloned().collect();
        layout.restore.lost.clone_from(&self.lost);
    }
}
