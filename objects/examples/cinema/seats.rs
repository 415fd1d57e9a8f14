//! The seats of one show, as a replicated object.

use std::collections::BTreeMap;

use milonga_client::Position;
use milonga_objects::{ImageError, ImageReader, ImageWriter, Object};
use serde::{Deserialize, Serialize};

/// The state. Its default is the state before the first update.
#[derive(Default)]
pub(crate) struct Seats {
    pub(crate) guests: BTreeMap<u32, String>,
}

/// A change, as it is stored in the log. New variants go at the end.
#[derive(Serialize, Deserialize)]
pub(crate) enum SeatUpdate {
    Book(u32, String),
    Cancel(u32),
}

impl Object for Seats {
    const KIND: &'static str = "cinema-seats";
    type Update = SeatUpdate;
    /// True if the update has changed the seat.
    type Outcome = bool;

    fn apply(&mut self, _position: Position, update: SeatUpdate) -> bool {
        match update {
            SeatUpdate::Book(seat, _) if self.guests.contains_key(&seat) => false,
            SeatUpdate::Book(seat, guest) => {
                self.guests.insert(seat, guest);
                true
            }
            SeatUpdate::Cancel(seat) => self.guests.remove(&seat).is_some(),
        }
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        for booking in &self.guests {
            to.write(&booking);
        }
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let guests = from.read_rest::<(u32, String), _>()?;
        Ok(Self { guests })
    }
}
