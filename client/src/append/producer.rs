//! Ordered appends.

use bytes::Bytes;
use milonga_wire::limits::{BATCH_RECORDS_MAX, SLICE_BYTES_MAX};
use milonga_wire::{Position, Stamp, StreamId};

use crate::append::append_as;
use crate::append::outcome::AppendError;
use crate::cluster::retry::Unavailable;
use crate::log::Log;

impl Log {
    /// A handle for ordered appends: each record gets a higher position than the one before it.
    pub fn producer(&self, streams: &[StreamId]) -> Producer {
        Producer {
            log: self.clone(),
            streams: streams.to_vec(),
            broken: None,
        }
    }
}

/// Appends records in order. One slice is undecided at a time, so throughput comes from large
/// batches, not from concurrency.
///
/// After an error, all earlier slices are in the log and no later one is. Of the failed slice
/// itself any records may be, if a unit failed while a reader had completed only those.
/// [`Log::resume_input`] continues correctly in every case.
#[derive(Clone)]
pub struct Producer {
    log: Log,
    streams: Vec<StreamId>,
    /// The reason why further appends are refused.
    broken: Option<String>,
}

impl Producer {
    /// Appends `records` after everything that this producer appended before, in as many batches as
    /// needed. After this future was dropped, the outcome is unknown and the producer refuses
    /// further appends.
    ///
    /// # Errors
    /// [`AppendError`], whose `positions` begin with the first of these records. After an unknown
    /// outcome the producer refuses further appends, because it could not keep their order. Resume
    /// the saved append, then create a new producer.
    pub async fn append(&mut self, records: &[Bytes]) -> Result<Vec<Position>, AppendError> {
        self.append_stamped(records, None).await
    }

    /// [`Producer::append`]. With `first`, each batch has that stamp, its request number raised by
    /// the number of records before it.
    pub(crate) async fn append_stamped(
        &mut self,
        records: &[Bytes],
        first: Option<Stamp>,
    ) -> Result<Vec<Position>, AppendError> {
        if let Some(saved) = &self.broken {
            let why = format!("an earlier append of this producer {saved}; create a new one");
            return Err(AppendError::NotAppended {
                why: Unavailable::Protocol(why),
            });
        }

        // If this future is dropped, the outcome of a slice may stay unknown.
        self.broken = Some("was cancelled".to_owned());
        let records_max = match self.batch_records_max().await {
            Ok(records_max) => records_max,
            Err(why) => {
                self.broken = None;
                return Err(AppendError::NotAppended { why });
            }
        };

        let mut positions = Vec::with_capacity(records.len());
        let mut rest = records;
        while !rest.is_empty() {
            let count = batch_length(rest, records_max);
            let (batch, behind) = rest.split_at(count);
            let appended = match first {
                None => self.log.append_in_order(batch, &self.streams).await,
                Some(first) => {
                    let request = first.request + positions.len() as u64;
                    let stamp = Stamp { request, ..first };
                    append_as(&self.log, stamp, batch, &self.streams).await
                }
            };
            match appended {
                Ok(appended) => positions.extend(appended.positions),
                Err(error) => return Err(self.extend_error(&positions, records.len(), error)),
            }
            rest = behind;
        }
        self.broken = None;
        Ok(positions)
    }

    /// Records in one batch. With several chains it is the stripe width: later slices of a batch
    /// wait for the earlier ones, and readers take positions that wait too long for holes.
    async fn batch_records_max(&self) -> Result<usize, Unavailable> {
        let all = BATCH_RECORDS_MAX as usize;
        let decided = self.log.layout().await?;
        let open = decided.layout.open_segment();
        Ok(if open.chains.len() > 1 {
            all.min(open.stripe_width as usize)
        } else {
            all
        })
    }

    /// Turns the error of one batch into the error of the whole call.
    fn extend_error(&mut self, before: &[Position], all: usize, error: AppendError) -> AppendError {
        let whole = |of_batch: Vec<Option<Position>>| {
            let mut positions: Vec<Option<Position>> = before.iter().copied().map(Some).collect();
            positions.extend(of_batch);
            positions.resize(all, None);
            positions
        };

        self.broken = None;
        match error {
            AppendError::NotAppended { why } if before.is_empty() => {
                AppendError::NotAppended { why }
            }
            AppendError::NotAppended { why } => AppendError::Partly {
                positions: whole(vec![]),
                why,
            },
            AppendError::Partly { positions, why } => AppendError::Partly {
                positions: whole(positions),
                why,
            },
            AppendError::Unknown {
                mut saved,
                positions,
                why,
            } => {
                saved.before += before.len() as u64;
                self.broken = Some(format!("has no known outcome (resume {saved})"));
                AppendError::Unknown {
                    saved,
                    positions: whole(positions),
                    why,
                }
            }
        }
    }
}

/// Number of `records` that fit in one batch. At least one, so that a record over the limit gets
/// its own error.
fn batch_length(records: &[Bytes], records_max: usize) -> usize {
    let mut bytes = 0;
    let fits = records.iter().take(records_max).take_while(|record| {
        bytes += record.len();
        bytes <= SLICE_BYTES_MAX
    });
    fits.count().max(1)
}
