//! `milonga topic consume`.

use std::io::IsTerminal;
use std::time::Duration;

use bytes::Bytes;
use milonga_schemas::RecordPart;
use milonga_store::namespace::{PartitionRecords, TopicReader};
use milonga_store::{StoreError, TopicRecord};
use serde::Serialize;

use super::decoding::{PartDecoder, PrintedPart};
use crate::cli::context::CommandContext;
use crate::cli::encoding::{ByteEncoding, encode};
use crate::cli::namespace::{CommandSubject, NamespaceFlag, OffsetArgument};
use crate::failure::{Failure, FailureKind, Outcome};
use crate::output::{OutputFormat, counted, json, notice, printed, raw, sanitize, stdout_closed};
use crate::serve::schema_registry::RegistryFlag;

/// Time between two searches for new records.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Bytes of lines that are printed together. Small records may have long JSON.
const PRINT_BYTES: usize = 1 << 20;

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  milonga topic consume orders                        # all that is there now
  milonga topic consume orders --offset -10 --follow
  milonga topic consume orders --count 1 -o json      # with key, headers, offset and time
  milonga topic consume orders --schema-registry http://registry:8081")]
pub(super) struct ConsumeArguments {
    /// Name of the topic.
    name: String,
    /// The first record of each partition: `start`, `end`, an offset, `-N` for the last N offsets,
    /// an age like `2h`, or a time like `2027-01-03T09:00:00Z`.
    #[arg(long, value_name = "PLACE", default_value = "start", allow_negative_numbers = true, value_parser = OffsetArgument::parse)]
    offset: OffsetArgument,
    /// Reads only these partitions.
    #[arg(short, long = "partition", value_name = "N", value_delimiter = ',')]
    partitions: Vec<i32>,
    /// Ends after N records, and waits until there are so many.
    #[arg(short = 'n', long, value_name = "N")]
    count: Option<usize>,
    /// Waits for new records at the end.
    #[arg(short, long)]
    follow: bool,
    /// Prints each key and this text before the value.
    #[arg(short = 'K', long, value_name = "TEXT")]
    key_delimiter: Option<String>,
    #[command(flatten)]
    registry: RegistryFlag,
}

impl ConsumeArguments {
    pub(super) async fn run(self, context: &CommandContext, flag: &NamespaceFlag) -> Outcome {
        let namespace = flag
            .open(context, CommandSubject::topic(&self.name))
            .await?;
        let from = self.offset.resolve(namespace.clock());
        let mut reader =
            TopicReader::open(&namespace, &self.name, self.partitions.clone(), from).await?;
        let mut decoder = PartDecoder::new(self.registry.decoder(namespace.clock()), &self.name);

        let mut closed = Box::pin(stdout_closed());
        let mut left = self.count.unwrap_or(usize::MAX);
        let mut expects_wait = self.follow;
        while left > 0 {
            if let Some(mut read) = self.ride_out(reader.read_next().await)? {
                read.records.truncate(left);
                left -= read.records.len();
                self.print(context.output, &read, &mut decoder).await?;
                continue;
            }
            if !self.follow && self.count.is_none() {
                break;
            }

            if !std::mem::replace(&mut expects_wait, true) {
                notice(format_args!("waiting for {}", counted(left, "more record")));
            }
            if namespace
                .clock()
                .within(POLL_INTERVAL, &mut closed)
                .await
                .is_ok()
            {
                break;
            }
            self.ride_out(reader.refresh().await)?;
        }
        Ok(())
    }

    /// A follower outlasts an outage, as Kafka's consumers do.
    fn ride_out<T: Default>(&self, result: Result<T, StoreError>) -> Outcome<T> {
        match result.map_err(Failure::from) {
            Err(why) if self.follow && why.code == FailureKind::Unavailable => {
                notice(format_args!("warning: retrying: {why}"));
                Ok(T::default())
            }
            other => other,
        }
    }

    async fn print(
        &self,
        format: OutputFormat,
        read: &PartitionRecords,
        decoder: &mut PartDecoder,
    ) -> Outcome {
        let PartitionRecords {
            partition,
            missed,
            records,
        } = read;
        if !missed.is_empty() {
            notice(format_args!(
                "warning: the offsets {missed:?} of partition {partition} were deleted before they were read"
            ));
        }

        let mut lines = vec![];
        for (offset, record) in records {
            let mut decoded = DecodedParts::default();
            if format.is_json() || self.key_delimiter.is_some() {
                decoded.decoded_key = decoder.decode(record, RecordPart::Key).await;
            }
            decoded.decoded_value = decoder.decode(record, RecordPart::Value).await;

            if format.is_json() {
                lines.extend_from_slice(
                    self.in_json(*partition, *offset, record, decoded)
                        .as_bytes(),
                );
            } else {
                if let Some(delimiter) = &self.key_delimiter {
                    lines.extend_from_slice(as_text(
                        decoded.decoded_key.as_ref(),
                        record.key.as_ref(),
                    ));
                    lines.extend_from_slice(delimiter.as_bytes());
                }
                lines.extend_from_slice(as_text(
                    decoded.decoded_value.as_ref(),
                    record.value.as_ref(),
                ));
            }
            lines.push(b'\n');

            if lines.len() >= PRINT_BYTES {
                print_lines(&std::mem::take(&mut lines))?;
            }
        }
        print_lines(&lines)
    }

    fn in_json(
        &self,
        partition: i32,
        offset: i64,
        record: &TopicRecord,
        decoded: DecodedParts,
    ) -> String {
        let (key, key_encoding) = encode_optional(record.key.as_ref());
        let (value, encoding) = encode_optional(record.value.as_ref());
        let headers = record.headers.iter().map(|(name, value)| {
            let (value, encoding) = encode(value);
            printed! { name, value, encoding }
        });

        let stored = printed! {
            topic: &self.name,
            partition,
            offset,
            time_ms: record.time_ms,
            key,
            key_encoding,
            value,
            encoding,
            headers: headers.collect::<Vec<_>>(),
        };
        json(&PrintedRecord { stored, decoded })
    }
}

#[derive(Serialize)]
struct PrintedRecord<T> {
    #[serde(flatten)]
    stored: T,
    #[serde(flatten)]
    decoded: DecodedParts,
}

#[derive(Default, Serialize)]
struct DecodedParts {
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded_key: Option<PrintedPart>,
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded_value: Option<PrintedPart>,
}

fn print_lines(lines: &[u8]) -> Outcome {
    if std::io::stdout().is_terminal() {
        return raw(sanitize(&String::from_utf8_lossy(lines)).as_bytes());
    }
    raw(lines)
}

/// The JSON of a key or a value if it was decoded, or else its bytes.
fn as_text<'a>(decoded: Option<&'a PrintedPart>, bytes: Option<&'a Bytes>) -> &'a [u8] {
    let json = decoded.and_then(PrintedPart::json);
    json.or(bytes.map(|it| &it[..])).unwrap_or_default()
}

fn encode_optional(bytes: Option<&Bytes>) -> (Option<String>, Option<ByteEncoding>) {
    let (text, encoding) = bytes.map(|it| encode(it)).unzip();
    (text, encoding.flatten())
}
