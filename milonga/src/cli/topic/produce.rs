//! `milonga topic produce`.

use std::path::Path;

use bytes::Bytes;
use clap::builder::NonEmptyStringValueParser;
use milonga_store::TopicRecord;
use milonga_store::namespace::{TopicWriter, WriteFailure};

use crate::cli::context::CommandContext;
use crate::cli::lines::read_ahead;
use crate::cli::namespace::{CommandSubject, NamespaceFlag, parse_pair};
use crate::failure::{Failure, FailureKind, Outcome};
use crate::output::{counted, printed};

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  milonga topic produce orders < orders.jsonl
  echo 'ann:shoes' | milonga topic produce orders -K : -H shop=berlin

An error says how many lines are in the topic. With exit code 6, some later ones may be there, too.")]
pub(super) struct ProduceArguments {
    /// Name of the topic.
    name: String,
    /// The key of all records.
    #[arg(short, long)]
    key: Option<String>,
    /// Takes the part of each line before this text as its key. A line without it has no key.
    #[arg(short = 'K', long, value_name = "TEXT", conflicts_with = "key", value_parser = NonEmptyStringValueParser::new())]
    key_delimiter: Option<String>,
    /// A header of all records. May be repeated.
    #[arg(short = 'H', long = "header", value_name = "NAME=VALUE", value_parser = parse_pair)]
    headers: Vec<(String, String)>,
    /// The partition of all records. Without it, a key decides as with Kafka's Java client.
    #[arg(short, long, value_name = "N")]
    partition: Option<i32>,
    /// Writes no value in place of an empty one, which deletes its key in a compacted topic.
    #[arg(short = 'Z', long)]
    tombstones: bool,
}

impl ProduceArguments {
    pub(super) async fn run(self, context: &CommandContext, flag: &NamespaceFlag) -> Outcome {
        let namespace = flag
            .open(context, CommandSubject::topic(&self.name))
            .await?;
        let mut writer = TopicWriter::open(&namespace, &self.name, self.partition).await?;

        let mut records = 0;
        let mut input = read_ahead(Path::new("-"), 0)?;
        while let Some(lines) = input.recv().await {
            records += self.write(&mut writer, lines).await.map_err(|why| {
                context
                    .output
                    .detail(&printed! { topic: &self.name, records });
                why.about(format_args!("after {}", counted(records, "line")))
            })?;
        }

        context
            .output
            .one(&printed! { topic: &self.name, records }, || {
                format!("wrote {} to {}", counted(records, "record"), self.name)
            })
    }

    async fn write(
        &self,
        writer: &mut TopicWriter<'_>,
        lines: Outcome<Vec<Bytes>>,
    ) -> Outcome<usize> {
        let records: Vec<_> = lines?.into_iter().map(|it| self.record_of(it)).collect();
        let count = records.len();
        let packed = writer.pack(records).await.map_err(|why| {
            Failure::from(why).about(format_args!("the next {count} were not written"))
        })?;

        match writer.write(packed).await {
            Ok(()) => Ok(count),
            Err(WriteFailure::NotWritten(why)) => Err(why.into()),
            Err(WriteFailure::Partial(why)) => Err(Failure::new(
                FailureKind::Unknown,
                format!(
                    "up to {count} more may be in the topic; read it before you repeat them: {why}"
                ),
            )),
        }
    }

    fn record_of(&self, line: Bytes) -> TopicRecord {
        let split = self.key_delimiter.as_ref().and_then(|delimiter| {
            let at = line
                .windows(delimiter.len())
                .position(|it| it == delimiter.as_bytes())?;
            Some((Some(line.slice(..at)), line.slice(at + delimiter.len()..)))
        });
        let (key, value) = split.unwrap_or_else(|| (self.key.clone().map(Bytes::from), line));

        TopicRecord {
            key,
            value: Some(value).filter(|it| !(self.tombstones && it.is_empty())),
            headers: self
                .headers
                .iter()
                .map(|(name, value)| (name.clone(), value.clone().into()))
                .collect(),
            time_ms: 0,
        }
    }
}
