//! Types of objects with faults in their own code.

use milonga_wire::{Position, StreamId};
use serde::{Deserialize, Serialize};

use crate::testing::Cluster;
use crate::transaction::commit::tests::{move_one, process};
use crate::{
    IdempotencyKey, ImageError, ImageReader, ImageWriter, Object, PlayError, View, snapshot,
};

/// Cannot be decoded without a note.
#[derive(Default, Serialize, Deserialize)]
struct OptionalNote {
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<u8>,
}

/// Restores no state without a note, and panics at a note of 0.
impl Object for OptionalNote {
    const KIND: &'static str = "note";
    type Update = Self;
    type Outcome = ();

    fn apply(&mut self, _: Position, update: Self) {
        *self = update;
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        to.write(self);
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let state: Self = from.read()?.unwrap_or_default();
        assert_ne!(state.note, Some(0));
        Ok(state)
    }
}

/// Regression: such an update stopped the object everywhere, and such a snapshot let a trim destroy
/// it.
#[tokio::test(start_paused = true)]
async fn updates_and_snapshots_that_cannot_be_decoded_are_refused() {
    let cluster = Cluster::new(1, 1, 1);
    let (objects, []) = process(&cluster, []);
    let view: View<OptionalNote> = objects.host(StreamId::of_name("n"));
    let none = OptionalNote::default();
    let key = "key".into();
    let lifetime = 9;

    assert!(view.append(&none).await.is_err());
    assert!(
        view.update_once(IdempotencyKey { key, lifetime }, &none)
            .await
            .is_err()
    );
    let transaction = objects.transact(|txn| {
        txn.update(&view, &none);
        Ok::<_, PlayError>(())
    });
    assert!(transaction.await.is_err());
    assert!(view.snapshot().await.is_err());

    assert_eq!(objects.log().end().await.unwrap().counter, Position::FIRST);
    view.update(&OptionalNote { note: Some(1) }).await.unwrap();
    view.snapshot().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_roll_back_to_a_state_that_cannot_be_decoded_is_refused() {
    let (objects, []) = process(&Cluster::new(1, 1, 1), []);
    let view: View<OptionalNote> = objects.open("n").await.unwrap();
    let before = objects.log().append("before").await.unwrap();
    view.update(&OptionalNote { note: Some(1) }).await.unwrap();

    assert!(objects.roll_back(&["n"], before).await.is_err());

    assert_eq!(view.read(|state| state.note).await.unwrap(), Some(1));
}

/// Regression: every transaction of the process panicked.
#[tokio::test(start_paused = true)]
async fn a_panic_in_a_restore_stops_no_other_object() {
    let cluster = Cluster::new(1, 1, 1);
    let (first, []) = process(&cluster, []);
    let view: View<OptionalNote> = first.host(StreamId::of_name("n"));
    let (at, ()) = view.update(&OptionalNote { note: Some(0) }).await.unwrap();
    let image = first
        .replay_state()
        .object(view.named())
        .unwrap()
        .snapshot();
    let written = snapshot::write(
        first.log(),
        view.named().clone(),
        at.next(),
        false,
        image,
        None,
    );
    written.await.unwrap();
    let (objects, [a, b]) = process(&cluster, ["a", "b"]);

    let _faulty: View<OptionalNote> = objects.host(view.stream());

    move_one(&objects, [&a, &b], "k").await;
}
