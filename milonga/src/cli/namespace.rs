//! All that `milonga topic` and `milonga group` share: their namespace, offsets and errors.

use std::fmt;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use milonga_explorer::{ExploreError, NamespaceReport};
use milonga_host::Clock;
use milonga_objects::Objects;
use milonga_store::DEFAULT_NAMESPACE;
use milonga_store::namespace::{Namespace, OffsetChoice};
use milonga_store::topics::error::{AdminError, KafkaError};
use milonga_store::topics::namespace_admin;

use super::context::CommandContext;
use crate::failure::{Failure, FailureKind, Outcome};

#[derive(Debug, clap::Args)]
pub(super) struct NamespaceFlag {
    /// The `--name` of the Kafka front ends that serve the topics.
    #[arg(long, global = true, value_name = "NAME", default_value = DEFAULT_NAMESPACE, value_parser = NonEmptyStringValueParser::new())]
    namespace: String,
}

impl NamespaceFlag {
    /// Opens the namespace of something that must exist.
    pub(super) async fn open(
        &self,
        context: &CommandContext,
        subject: CommandSubject<'_>,
    ) -> Outcome<Namespace> {
        let objects = Objects::new(&context.cluster.connect()?);
        if objects.look_up(&self.namespace).await?.is_none() {
            return Err(subject.not_found());
        }
        self.open_or_create(&objects).await
    }

    pub(super) async fn open_or_create(&self, objects: &Objects) -> Outcome<Namespace> {
        namespace_admin::register(objects);
        Ok(Box::pin(Namespace::open(objects, self.namespace.clone())).await?)
    }

    pub(super) async fn report(&self, context: &CommandContext) -> Outcome<NamespaceReport> {
        let log = context.cluster.connect()?;
        // This error tells a refused certificate from a cluster that is down.
        log.end().await?;
        NamespaceReport::begin(&log, &self.namespace)
            .await
            .map_err(Failure::unavailable)
    }
}

/// Kafka's codes cannot tell a mirror from an outage.
pub(super) fn check_primary(namespace: &Namespace) -> Outcome {
    if namespace.log().is_mirror() {
        return Err(Failure::conflict(
            "the cluster is a mirror; make the change at its source",
        ));
    }
    Ok(())
}

/// The topic or the group that a command names.
#[derive(Clone, Copy)]
pub(super) struct CommandSubject<'a> {
    kind: &'static str,
    name: &'a str,
}

impl<'a> CommandSubject<'a> {
    pub(super) fn topic(name: &'a str) -> Self {
        Self {
            kind: "topic",
            name,
        }
    }

    pub(super) fn group(name: &'a str) -> Self {
        Self {
            kind: "group",
            name,
        }
    }

    pub(super) fn not_found(self) -> Failure {
        let list = if self.kind == "topic" {
            "`milonga topic list`"
        } else {
            "`milonga group list`"
        };
        Failure::not_found(format!("there is no {self}; see {list}"))
    }

    pub(super) fn explain_query(self, error: &ExploreError) -> Failure {
        match error {
            ExploreError::NotFound(_) => self.not_found(),
            _ => Failure::unavailable(error),
        }
    }

    /// Puts one of Kafka's codes into words.
    pub(super) fn explain(self, refusal: impl Into<AdminError>) -> Failure {
        let AdminError { error, message } = refusal.into();
        let (kind, why) = match error {
            KafkaError::UnknownTopic | KafkaError::GroupNotFound => return self.not_found(),
            KafkaError::TopicExists => (FailureKind::Conflict, "exists already"),
            KafkaError::NonEmptyGroup => (
                FailureKind::Conflict,
                "has members; stop its consumers, and let a Kafka front end run until they have left",
            ),
            KafkaError::InvalidGroup => (FailureKind::Usage, "needs a name of 1 to 32,767 bytes"),
            KafkaError::TimedOut => (
                FailureKind::Unknown,
                "may have been changed; show it before you try again",
            ),
            KafkaError::NotReadable | KafkaError::NotWritten => (
                FailureKind::Unavailable,
                "was not changed, since the log is unavailable or closed to this certificate; see `milonga cluster status`",
            ),
            KafkaError::ArchiveFailed | KafkaError::ArchiveLate => (
                FailureKind::Unavailable,
                "has these records only in the archive, which cannot be read now; see `milonga archive status`",
            ),
            KafkaError::DiskFull => (
                FailureKind::Failed,
                "was not changed, since a disk is full; see `milonga stream list`",
            ),
            KafkaError::ClusterForbidden => (
                FailureKind::Failed,
                "was not changed; use a certificate that may write",
            ),
            _ => {
                let why = message
                    .unwrap_or_else(|| format!("Kafka's error {} ({error:?})", error.code()));
                return Failure::failed(why).about(self);
            }
        };
        Failure::new(kind, format!("the {self} {why}"))
    }
}

impl fmt::Display for CommandSubject<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} `{:.300}`", self.kind, self.name)
    }
}

/// A place in each partition, as the user has named it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum OffsetArgument {
    Fixed(OffsetChoice),
    Age(Duration),
}

impl OffsetArgument {
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        let choice = if text == "start" {
            OffsetChoice::At(0)
        } else if text == "end" {
            OffsetChoice::BeforeEnd(0)
        } else if let Ok(offset) = text.parse()
            && !text.starts_with('+')
        {
            OffsetChoice::At(offset)
        } else if let Some(Ok(count)) = text.strip_prefix('-').map(str::parse) {
            OffsetChoice::BeforeEnd(count)
        } else if let Ok(time) = text.parse::<jiff::Timestamp>() {
            OffsetChoice::Since(time.as_millisecond().max(0))
        } else {
            return humantime::parse_duration(text).map(Self::Age).or(Err(
                "expected `start`, `end`, an offset, `-10` for the last ten, an age like `2h`, or a time like `2027-01-03T09:00:00Z`",
            ));
        };
        Ok(Self::Fixed(choice))
    }

    pub(super) fn resolve(self, clock: &Clock) -> OffsetChoice {
        match self {
            Self::Fixed(choice) => choice,
            Self::Age(age) => {
                OffsetChoice::Since((clock.wall_ms().cast_signed() - signed_ms(age)).max(0))
            }
        }
    }
}

fn signed_ms(time: Duration) -> i64 {
    time.as_millis().try_into().unwrap_or(i64::MAX)
}

/// Parses `NAME=VALUE`.
pub(super) fn parse_pair(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Other tools read `+5` as a shift, and a time without a zone as local.
    #[test]
    fn an_offset_that_could_mean_two_things_is_refused() {
        for text in ["", "+5", "-2h", "2027-01-03 09:00:00"] {
            assert!(OffsetArgument::parse(text).is_err(), "{text}");
        }
        assert_eq!(
            OffsetArgument::parse("1970-01-01T01:00:02+01:00"),
            Ok(OffsetArgument::Fixed(OffsetChoice::Since(2_000)))
        );
    }
}
