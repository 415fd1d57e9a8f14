//! The valid values of settings, for the tables of topics and of groups. Pure.

use std::collections::BTreeSet;

use self::Support::{Harmless, Limited, Works};
use self::ValueKind::{Boolean, GzipLevel, ListOf, Names, Number, OneOf, Ratio, Replicas, Text};
use crate::topics::config::setting_codes::{
    TYPE_BOOLEAN, TYPE_DOUBLE, TYPE_INT, TYPE_LIST, TYPE_LONG, TYPE_STRING,
};
use crate::topics::error::{AdminError, KafkaError};

pub(crate) const INT: i64 = i32::MAX as i64;
pub(crate) const LONG: i64 = i64::MAX;

/// Name, default, valid values and support of a setting.
pub(crate) type SettingRow = (&'static str, &'static str, ValueKind, Support);

/// The meaning of a setting here.
#[derive(Clone, Copy)]
pub(crate) enum Support {
    Works,
    /// It is stored and shown, and has no effect.
    Harmless,
    /// Only these values work. Others are refused, with this reason.
    Limited(ValueKind, &'static str),
}

/// A set of valid values.
#[derive(Clone, Copy)]
pub(crate) enum ValueKind {
    /// Whole numbers from the first to the second, inclusive.
    Number(i64, i64),
    GzipLevel,
    Ratio,
    Boolean,
    OneOf(&'static [&'static str]),
    ListOf(&'static [&'static str]),
    Replicas,
    /// A list of any words.
    Names,
    /// Texts that pass a check, and their description.
    Text(fn(&str) -> bool, &'static str),
}

/// A change of one setting.
#[derive(Clone, Debug)]
pub enum SettingChange {
    /// Replaces the value.
    Set(String),
    /// Restores the default.
    Reset,
    /// Adds items to a list.
    Append(String),
    /// Removes items from a list.
    Subtract(String),
}

impl SettingChange {
    /// The value, not yet checked, of a setting that had `own`. `None` stands for the default.
    pub(crate) fn applied_to(
        self,
        table: &[SettingRow],
        name: &str,
        own: Option<&str>,
    ) -> Result<Option<String>, AdminError> {
        let before = || match find_row(table, name) {
            Some((_, default, ListOf(_) | Replicas | Names, _)) => {
                Ok(items(own.unwrap_or(default)))
            }
            Some(_) | None => Err(refuse(name, "is not a list")),
        };

        Ok(match self {
            Self::Reset => None,
            Self::Set(value) => Some(value),
            Self::Append(added) => {
                let mut list: Vec<_> = before()?.collect();
                list.extend(items(&added));
                Some(list.join(","))
            }
            Self::Subtract(removed) => {
                let removed: BTreeSet<_> = items(&removed).collect();
                let list: Vec<_> = before()?.filter(|it| !removed.contains(it)).collect();
                Some(list.join(","))
            }
        })
    }
}

pub(crate) fn find_row(table: &[SettingRow], name: &str) -> Option<SettingRow> {
    table.iter().find(|(known, ..)| *known == name).copied()
}

/// Checks one value, and returns it in the form in which Kafka shows it.
pub(crate) fn check_row(
    (name, _, kind, support): SettingRow,
    value: &str,
) -> Result<String, AdminError> {
    let Some(value) = kind.parse(value.trim()) else {
        return Err(refuse(name, &format!("must be {}", kind.describe())));
    };
    match support {
        Limited(kind, why) if kind.parse(&value).is_none() => Err(refuse(
            name,
            &format!("must be {} here: {why}", kind.describe()),
        )),
        Works | Harmless | Limited(..) => Ok(value),
    }
}

/// The type of a setting, and sentences about its values and its effect.
pub(crate) fn explain_row((.., kind, support): SettingRow) -> (i8, String) {
    let (valid, effect) = match support {
        Works => (kind, "It works as in Kafka.".to_owned()),
        Harmless => (kind, "It has no effect here.".to_owned()),
        Limited(valid, why) => (valid, format!("Others are refused: {why}.")),
    };
    let value_type = match kind {
        Number(_, LONG) => TYPE_LONG,
        Number(..) | GzipLevel => TYPE_INT,
        Ratio => TYPE_DOUBLE,
        Boolean => TYPE_BOOLEAN,
        OneOf(_) | Text(..) => TYPE_STRING,
        ListOf(_) | Replicas | Names => TYPE_LIST,
    };

    let valid = valid.describe();
    (value_type, format!("The value is {valid}. {effect}"))
}

/// The refusal of a setting. `why` continues a sentence that begins with its name.
pub fn refuse(name: &str, why: &str) -> AdminError {
    KafkaError::InvalidConfig.because(format!("`{name:.100}` {why}"))
}

/// The items of a list with commas. An empty text has none.
pub(crate) fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|_| !list.is_empty())
}

impl ValueKind {
    /// The usual form of a value, if it is valid.
    fn parse(self, value: &str) -> Option<String> {
        match self {
            Number(least, most) => {
                let number: i64 = value.parse().ok()?;
                (least..=most).contains(&number).then(|| number.to_string())
            }
            GzipLevel => Number(-1, 9).parse(value).filter(|level| level != "0"),
            Ratio => {
                let ratio: f64 = value.parse().ok()?;
                (0.0..=1.0).contains(&ratio).then(|| format!("{ratio:?}"))
            }
            Boolean => OneOf(&["true", "false"]).parse(&value.to_ascii_lowercase()),
            OneOf(words) => words.contains(&value).then(|| value.to_owned()),
            ListOf(words) => parse_list(value, |item| words.contains(&item)),
            Replicas => parse_list(value, |item| value == "*" || is_replica(item)),
            Names => parse_list(value, |item| !item.is_empty()),
            Text(is_valid, _) => is_valid(value).then(|| value.to_owned()),
        }
    }

    fn describe(self) -> String {
        match self {
            Number(i64::MIN, LONG) => "a whole number".to_owned(),
            Number(least, LONG) => format!("a whole number, at least {least}"),
            Number(least, most) => format!("a whole number from {least} to {most}"),
            GzipLevel => "a whole number from 1 to 9, or -1".to_owned(),
            Ratio => "a number from 0 to 1".to_owned(),
            Boolean => "`true` or `false`".to_owned(),
            OneOf(words) => format!("`{}`", words.join("` or `")),
            ListOf(words) => format!("a list of `{}`", words.join("` and `")),
            Replicas => "`*`, or a list of `PARTITION:BROKER`".to_owned(),
            Names => "a list of names".to_owned(),
            Text(_, description) => description.to_owned(),
        }
    }
}

/// A list without blanks and repetitions, if its items are valid and it fits into a response.
fn parse_list(list: &str, is_valid: impl Fn(&str) -> bool) -> Option<String> {
    let mut seen = BTreeSet::new();
    let distinct: Vec<_> = items(list).filter(|item| seen.insert(*item)).collect();
    let joined = distinct.join(",");
    let fits = i16::try_from(joined.len()).is_ok();
    (fits && distinct.into_iter().all(is_valid)).then_some(joined)
}

fn is_replica(item: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_digit());
    let numbers = item.split_once(':');
    item.is_empty()
        || numbers.is_some_and(|(partition, broker)| is_number(partition) && is_number(broker))
}
