//! The values of the settings that front ends share, as flags and `milonga cluster set` write them.

use indicatif::BinaryBytes;
use milonga_store::settings::StoreSetting;

use crate::serve::size::parse_size;

/// Parses a value of `setting`. The error says which ones it takes.
pub(crate) fn parse_value(setting: StoreSetting, text: &str) -> Result<u64, String> {
    let value = match setting {
        StoreSetting::AutoCreateTopics => {
            let switch = text.parse::<bool>().map(u64::from);
            return switch.map_err(|_| "expected `true` or `false`".to_owned());
        }
        StoreSetting::QuotaBytes | StoreSetting::RequestBytesMax => Some(parse_size(text)?),
        StoreSetting::Partitions
        | StoreSetting::TxnOperationsMax
        | StoreSetting::OffsetsRetentionMinutes => text.parse().ok(),
    };

    let range = setting.range();
    value.filter(|it| range.contains(it)).ok_or_else(|| {
        let [least, most] = [range.start(), range.end()].map(|it| show_value(setting, *it));
        format!("expected a value from {least} to {most}")
    })
}

/// A value of `setting`, for people.
pub(crate) fn show_value(setting: StoreSetting, value: u64) -> String {
    match setting {
        StoreSetting::AutoCreateTopics => (value == 1).to_string(),
        StoreSetting::QuotaBytes | StoreSetting::RequestBytesMax => BinaryBytes(value).to_string(),
        StoreSetting::Partitions
        | StoreSetting::TxnOperationsMax
        | StoreSetting::OffsetsRetentionMinutes => value.to_string(),
    }
}

/// The flag of a front end for `setting`.
#[cfg(any(feature = "etcd", feature = "kafka"))]
pub(super) fn value_of(setting: StoreSetting) -> clap::builder::ValueParser {
    (move |text: &str| parse_value(setting, text).map(|value| (setting, value))).into()
}
