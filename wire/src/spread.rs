//! The setting that says over how many places each chain is spread. `place.rs` applies it.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::InvalidName;

/// The places that the units of each chain must cover: a number of regions, and of zones in each of
/// them. One region with one zone is no constraint.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Spread {
    /// Least number of regions.
    pub regions: u8,
    /// Least number of zones in each of these regions.
    pub zones: u8,
}

impl Default for Spread {
    fn default() -> Self {
        Self {
            regions: 1,
            zones: 1,
        }
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "region={}", self.regions)?;
        if self.zones > 1 {
            write!(f, ",zone={}", self.zones)?;
        }
        Ok(())
    }
}

impl FromStr for Spread {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let mut spread = Self::default();
        for part in text.split(',') {
            let number = |text: &str| text.parse().ok().filter(|number| (1..=16).contains(number));
            let wanted = part.split_once('=').and_then(|(key, value)| {
                let wanted = match key {
                    "region" => &mut spread.regions,
                    "zone" => &mut spread.zones,
                    _ => return None,
                };
                *wanted = number(value)?;
                Some(())
            });
            let expected = "`region=N`, `zone=N` or `region=N,zone=M`, with numbers from 1 to 16";
            wanted.ok_or_else(|| InvalidName::new(text, "spread", expected))?;
        }
        Ok(spread)
    }
}
