//! Types for the fields of settings. Each checks a flag and a key of a file in the same way.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};

/// A setting that is a number from `MIN` to `MAX`, both included. Parsing refuses any other.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize)]
pub struct InRange<const MIN: u64, const MAX: u64 = { u64::MAX }>(pub u64);

impl<const MIN: u64, const MAX: u64> InRange<MIN, MAX> {
    fn check(number: Option<u64>) -> Result<Self, String> {
        number
            .filter(|number| (MIN..=MAX).contains(number))
            .map(Self)
            .ok_or_else(|| match MAX {
                u64::MAX => format!("expected at least {MIN}"),
                _ => format!("expected {MIN} to {MAX}"),
            })
    }
}

impl<const MIN: u64, const MAX: u64> FromStr for InRange<MIN, MAX> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::check(text.parse().ok())
    }
}

impl<'de, const MIN: u64, const MAX: u64> Deserialize<'de> for InRange<MIN, MAX> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Self::check(u64::deserialize(from).ok()).map_err(D::Error::custom)
    }
}

impl<const MIN: u64, const MAX: u64> fmt::Display for InRange<MIN, MAX> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A setting that is a path. In a file it is relative to the file's folder, and in a flag to the
/// working directory.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct SettingPath(pub PathBuf);

impl SettingPath {
    /// The name by which serde asks for this type.
    pub(super) const NAME: &str = "SettingPath";
}

impl FromStr for SettingPath {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "" => Err("expected a path"),
            path => Ok(Self(path.into())),
        }
    }
}
