//! Trust in the disk of a log unit that has restarted (6.3, P3). Pure.
//!
//! A disk that lies about its syncs loses data when its host loses power, and a virtual machine
//! that is rolled back boots again. A process that merely restarts finds all that it has synced.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{FeatureLevel, Identity, Incarnation, Layout};

/// One run of a host's kernel, from its start until it stops or loses its power.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Boot(pub u32);

impl Incarnation {
    /// The incarnation of a log unit: its `boot` in the upper half, and the rest `random`. Without
    /// a boot it is all random, so each restart looks like a reboot.
    pub fn of_unit(boot: Option<Boot>, random: u64) -> Self {
        Self(boot.map_or(random, |boot| {
            u64::from(boot.0) << 32 | u64::from(random as u32)
        }))
    }

    /// The boot in which a log unit with this incarnation runs.
    pub fn boot(self) -> Boot {
        Boot((self.0 >> 32) as u32)
    }
}

/// The restarts after which a unit that shows no sign of a loss may continue its chain without the
/// others. The first two variants are encoded like `false` and `true`, which they replace.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartTrust {
    /// None: the chain waits for all its units.
    Never,
    /// All. That assumes that synced data stays.
    Always,
    /// Those of processes, as long as no unit that answers has been through a reboot. From
    /// [`FeatureLevel::BOOTS`] on.
    SameBoot,
}

impl RestartTrust {
    /// The setting of a cluster that begins at `level`, or is raised to it.
    pub fn default_at(level: FeatureLevel) -> Self {
        if level < FeatureLevel::BOOTS {
            Self::Always
        } else {
            Self::SameBoot
        }
    }

    /// True if restarted units are trusted, while the `answering` servers of `layout` run in these
    /// incarnations.
    ///
    /// One reboot voids the trust in all: that machine's layout server may have forgotten the term
    /// that removed the others.
    pub fn holds(
        self,
        layout: &Layout,
        answering: impl IntoIterator<Item = (Identity, Incarnation)>,
    ) -> bool {
        let has_rebooted = |(unit, now): (Identity, Incarnation)| {
            let mut listed = layout.units.iter().chain(&layout.spares);
            listed.any(|listed| listed.identity == unit && listed.incarnation.boot() != now.boot())
        };
        match self {
            Self::Never => false,
            Self::Always => true,
            Self::SameBoot => !answering.into_iter().any(has_rebooted),
        }
    }
}

impl fmt::Display for RestartTrust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Never => "never",
            Self::Always => "always",
            Self::SameBoot => "same-boot",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// W3: layouts and backups of earlier programs have a `bool` in its place.
    #[test]
    fn the_settings_of_earlier_programs_keep_their_meaning() {
        for (stored, trust) in [(false, RestartTrust::Never), (true, RestartTrust::Always)] {
            let bytes = postcard::to_vec(&stored).unwrap();

            assert_eq!(postcard::from_bytes(&bytes), Ok(trust));
            assert_eq!(postcard::to_vec(&trust).unwrap(), bytes);
        }
    }
}
