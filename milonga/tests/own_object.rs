//! The test that `docs/objects.md` shows, for the object of the example `cinema`.

use std::error::Error;

use milonga::DevCluster;
use milonga_objects::Objects;
use milonga_objects::retention::RetentionTask;

use crate::seats::{SeatUpdate, Seats};

#[tokio::test]
async fn a_seat_stays_taken_after_its_booking_was_trimmed() -> Result<(), Box<dyn Error>> {
    let cluster = DevCluster::start().await?;
    let objects = Objects::new(cluster.log());
    let seats = objects.open::<Seats>("friday").await?;
    let (position, is_booked) = seats.update(&SeatUpdate::Book(7, "ada".into())).await?;
    assert!(is_booked);

    // Writes the snapshots that the trim needs, then deletes the booking from the log.
    let trim = RetentionTask::new(&objects).trim(position.next()).await?;
    assert!(trim.trimmed > position);

    // A second `Objects` has copies of its own, like another process. It must use `restore`.
    let other = Objects::new(cluster.log()).open::<Seats>("friday").await?;
    let (_, is_booked) = other.update(&SeatUpdate::Book(7, "ben".into())).await?;
    assert!(!is_booked);
    assert_eq!(other.read(|state| state.guests[&7].clone()).await?, "ada");

    cluster.stop().await?;
    Ok(())
}
