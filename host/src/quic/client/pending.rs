//! Pending calls of one connection: their deadlines, their replies, and the bytes they hold.
//!
//! - Ids are never reused, so a reply reaches only the call it answers (N1).
//! - [`CallOutcome::NotSent`] is only for a frame that no writer has taken (N2).
//! - FLOW-1 Bytes of queued or unanswered requests stay below the limit of the stream; callers wait
//!   for room in turn.
//!
//! Independent of connections: other tasks read and write the stream.

use std::collections::BTreeMap;
use std::future::Future;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use milonga_wire::RequestHead;
use serde::{Serialize, Serializer};
use tokio::sync::{Notify, Semaphore};

use crate::Moment;
use crate::net::{NetworkRequest, NetworkResponse, timeout_min};
use crate::quic::lanes::{ByLane, Lane};
use crate::quic::queue::FrameQueue;
use crate::sync::Mutex;

/// Bits of an id that hold the slot number; the others count the calls of that slot.
const SLOT_BITS: u32 = 20;
/// Maximum calls in flight on one stream.
pub(crate) const CALLS_MAX: usize = 1 << SLOT_BITS;
/// Further timeouts that a call gets while its reply is arriving (QUIC-7).
const EXTENSIONS_MAX: u8 = 8;

#[derive(Debug)]
pub(crate) enum CallOutcome {
    Reply(NetworkResponse),
    NotSent(Arc<str>),
    Lost(Arc<str>),
    /// No reply within this timeout.
    Deadline(Duration),
    Protocol(String),
}

/// Calls of one connection, and the frames that wait to be written to it.
#[derive(Debug)]
pub(crate) struct PendingCalls {
    state: Mutex<PendingState>,
    /// Notified when there is something to write, or the stream has failed.
    ready: ByLane<Notify>,
    /// Notified when a new deadline is the soonest, or the stream has failed.
    sooner: Notify,
    /// Free bytes (FLOW-1).
    room: Semaphore,
    limit: u32,
}

/// The frames of one stream.
#[derive(Debug, Default)]
struct RequestLane {
    queue: FrameQueue,
    /// True while the writer is idle, or has been woken and not run yet.
    writer_waits: bool,
    /// Time when the writer was woken. Calls that arrive before it runs share this timestamp:
    /// reading the clock for each would cost more than the rest of their queueing.
    woken: Option<Moment>,
    /// Total bytes written.
    written: u64,
    /// Bytes held by abandoned calls, by the end of their frames: FLOW-1 counts them until they are
    /// written.
    abandoned: BTreeMap<u64, u32>,
}

#[derive(Debug, Default)]
struct PendingState {
    lanes: ByLane<RequestLane>,
    slots: Vec<PendingSlot>,
    free: Vec<u32>,
    waiting: usize,
    /// Total number of calls.
    calls: u64,
    /// Soonest deadline known to the task that expires calls.
    soonest: Option<Moment>,
    /// Shortest timeout of a call.
    timeout_min: Duration,
    failed: Option<Arc<str>>,
}

#[derive(Debug)]
struct PendingSlot {
    count: u64,
    charge: u32,
    lane: Lane,
    end: u64,
    timeout: Duration,
    deadline: Option<Moment>,
    /// True if a part of the reply has arrived within the present timeout.
    is_arriving: bool,
    extensions: u8,
    phase: CallPhase,
}

#[derive(Debug)]
#[allow(clippy::large_enum_variant)] // Slots are few and reused: a box per reply would cost more.
enum CallPhase {
    Free,
    Waiting(Waker),
    Finished(CallOutcome),
}

impl PendingCalls {
    pub(crate) fn new(limit: u32) -> Self {
        Self {
            state: Mutex::default(),
            ready: ByLane::default(),
            sooner: Notify::new(),
            room: Semaphore::new(limit as usize),
            limit,
        }
    }

    /// Waits for room for a frame of about `bytes` (FLOW-1). None if the stream fails meanwhile.
    pub(crate) async fn reserve(self: &Arc<Self>, bytes: usize) -> Option<ByteReservation> {
        let bytes = self.charge(bytes);
        let permit = self.room.acquire_many(bytes).await.ok()?;
        permit.forget();
        Some(ByteReservation(self.clone(), bytes))
    }

    /// Like [`PendingCalls::reserve`], without waiting.
    pub(crate) fn try_reserve(self: &Arc<Self>, bytes: usize) -> Option<ByteReservation> {
        let bytes = self.charge(bytes);
        let permit = self.room.try_acquire_many(bytes).ok()?;
        permit.forget();
        Some(ByteReservation(self.clone(), bytes))
    }

    /// A frame larger than the limit is sent when it is alone.
    fn charge(&self, bytes: usize) -> u32 {
        u32::try_from(bytes).map_or(self.limit, |bytes| bytes.min(self.limit))
    }

    /// Waits for frames and moves them to `parts`; none once the stream has failed. Call
    /// [`PendingCalls::written`] next.
    pub(crate) async fn take(&self, lane: Lane, parts: &mut Vec<Bytes>) -> Option<u64> {
        loop {
            {
                let mut state = self.state.lock();
                if state.failed.is_some() {
                    return None;
                }
                let state = &mut state.lanes[lane];
                state.writer_waits = state.queue.is_empty();
                state.woken = None;
                if !state.writer_waits {
                    return Some(state.queue.take(parts));
                }
            }
            self.ready[lane].notified().await;
        }
    }

    /// Records that `bytes` more have been written.
    pub(crate) fn written(&self, lane: Lane, bytes: u64) {
        let mut released = 0;
        {
            let state = &mut self.state.lock().lanes[lane];
            state.written += bytes;
            let written = state.written;
            while let Some(entry) = state.abandoned.first_entry() {
                if *entry.key() > written {
                    break;
                }
                released += entry.remove() as usize;
            }
        }
        self.release(released);
    }

    /// Delivers outcomes to their calls. Empties `outcomes`; `wakers` is scratch space.
    pub(crate) fn deliver(&self, outcomes: &mut Vec<(u64, CallOutcome)>, wakers: &mut Vec<Waker>) {
        let mut released = 0;
        {
            let mut state = self.state.lock();
            for (id, outcome) in outcomes.drain(..) {
                let Some(slot) = state.slot(id) else { continue };
                if !matches!(slot.phase, CallPhase::Waiting(_)) {
                    continue;
                }
                if let CallPhase::Waiting(waker) =
                    mem::replace(&mut slot.phase, CallPhase::Finished(outcome))
                {
                    released += mem::take(&mut slot.charge) as usize;
                    wakers.push(waker);
                    state.waiting -= 1;
                }
            }
        }
        self.release(released);
        wakers.drain(..).for_each(Waker::wake);
    }

    /// Records that a part of the reply to the call `id` has arrived (QUIC-7).
    pub(crate) fn note_arriving(&self, id: u64) {
        if let Some(slot) = self.state.lock().slot(id) {
            slot.is_arriving = true;
        }
    }

    /// Ends the calls whose deadline has passed. Returns their number, and the next deadline.
    pub(crate) fn expire(&self, now: Moment) -> (usize, Option<Moment>) {
        let mut wakers = vec![];
        let mut released = 0;
        let soonest;
        {
            let mut state = self.state.lock();
            let state = &mut *state;
            state.soonest = None;
            for slot in &mut state.slots {
                let (CallPhase::Waiting(_), Some(mut deadline)) = (&slot.phase, slot.deadline)
                else {
                    continue;
                };
                if deadline <= now && slot.is_arriving && slot.extensions < EXTENSIONS_MAX {
                    deadline = now.plus(slot.timeout);
                    slot.deadline = Some(deadline);
                    slot.is_arriving = false;
                    slot.extensions += 1;
                }

                if deadline > now {
                    let soonest = state.soonest.get_or_insert(deadline);
                    *soonest = deadline.min(*soonest);
                    continue;
                }
                let over = CallPhase::Finished(CallOutcome::Deadline(slot.timeout));
                if let CallPhase::Waiting(waker) = mem::replace(&mut slot.phase, over) {
                    wakers.push(waker);
                }
                state.waiting -= 1;
                released += abandon_slot(slot, &mut state.lanes);
            }
            soonest = state.soonest;
        }
        self.release(released);
        let expired = wakers.len();
        wakers.into_iter().for_each(Waker::wake);
        (expired, soonest)
    }

    /// Waits until a deadline is sooner than the one that [`PendingCalls::expire`] returned, or the
    /// stream has failed.
    pub(crate) async fn sooner(&self) {
        self.sooner.notified().await;
    }

    /// Fails all calls, as lost or as not sent, depending on whether the writer took their frames
    /// (N2).
    pub(crate) fn fail(&self, why: &Arc<str>) {
        let mut wakers = vec![];
        {
            let mut state = self.state.lock();
            if state.failed.is_some() {
                return;
            }
            state.failed = Some(why.clone());
            let lanes = mem::take(&mut state.lanes);
            for slot in &mut state.slots {
                if !matches!(slot.phase, CallPhase::Waiting(_)) {
                    continue;
                }
                let outcome = if slot.end > lanes[slot.lane].queue.taken() {
                    CallOutcome::NotSent(why.clone())
                } else {
                    CallOutcome::Lost(why.clone())
                };
                if let CallPhase::Waiting(waker) =
                    mem::replace(&mut slot.phase, CallPhase::Finished(outcome))
                {
                    wakers.push(waker);
                }
            }
            state.waiting = 0;
        }
        self.room.close();
        for lane in Lane::ALL {
            self.ready[lane].notify_one();
        }
        self.sooner.notify_one();
        wakers.into_iter().for_each(Waker::wake);
    }

    pub(crate) fn failed(&self) -> Option<Arc<str>> {
        self.state.lock().failed.clone()
    }

    /// Gives later calls at least the time that a reply may take if `round_trip` is long.
    pub(crate) fn set_round_trip(&self, round_trip: Duration) {
        self.state.lock().timeout_min = timeout_min(round_trip);
    }

    /// Number of pending calls, and the total number of calls.
    pub(crate) fn usage(&self) -> (usize, u64) {
        let state = self.state.lock();
        (state.waiting, state.calls)
    }

    fn release(&self, bytes: usize) {
        if bytes > 0 {
            self.room.add_permits(bytes);
        }
    }
}

/// Bytes reserved for one frame (FLOW-1), until it is queued or dropped.
#[derive(Debug)]
pub(crate) struct ByteReservation(Arc<PendingCalls>, u32);

impl ByteReservation {
    /// Queues `request`. Its deadline is `within` after `now`.
    ///
    /// # Errors
    /// The outcome, if it cannot be queued.
    pub(crate) fn send(
        mut self,
        request: &NetworkRequest,
        now: impl FnOnce() -> Moment,
        within: Duration,
    ) -> Result<PendingCall, CallOutcome> {
        let charge = mem::take(&mut self.1);
        match self.0.queue(request, charge, now, within) {
            Ok(id) => Ok(PendingCall(self.0.clone(), id)),
            Err(outcome) => {
                self.0.release(charge as usize);
                Err(outcome)
            }
        }
    }
}

impl Drop for ByteReservation {
    fn drop(&mut self) {
        self.0.release(self.1 as usize);
    }
}

/// A call that waits for its reply. Dropping it abandons the call.
#[derive(Debug)]
pub(crate) struct PendingCall(Arc<PendingCalls>, u64);

/// Id of a finished call.
const FINISHED: u64 = u64::MAX;

impl Future for PendingCall {
    type Output = CallOutcome;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<CallOutcome> {
        let outcome = self.0.poll_outcome(self.1, context.waker());
        if outcome.is_ready() {
            self.1 = FINISHED;
        }
        outcome
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if self.1 != FINISHED {
            self.0.abandon(self.1);
        }
    }
}

impl PendingCalls {
    fn queue(
        &self,
        request: &NetworkRequest,
        charge: u32,
        now: impl FnOnce() -> Moment,
        within: Duration,
    ) -> Result<u64, CallOutcome> {
        let mut state = self.state.lock();
        let state = &mut *state;
        if let Some(why) = &state.failed {
            return Err(CallOutcome::NotSent(why.clone()));
        }
        let index = match state.free.pop() {
            Some(index) => index,
            None if state.slots.len() < CALLS_MAX => {
                state.slots.push(PendingSlot {
                    count: 0,
                    charge: 0,
                    lane: Lane::Main,
                    end: 0,
                    timeout: Duration::ZERO,
                    deadline: None,
                    is_arriving: false,
                    extensions: 0,
                    phase: CallPhase::Free,
                });
                state.slots.len() as u32 - 1
            }
            None => {
                let why = format!("{CALLS_MAX} calls are in flight; wait for replies");
                return Err(CallOutcome::NotSent(why.into()));
            }
        };
        let slot = &mut state.slots[index as usize];
        slot.count += 1;
        let id = (slot.count << SLOT_BITS) | u64::from(index);
        slot.lane = Lane::of(&request.payload);
        let lane = &mut state.lanes[slot.lane];
        let was_empty = lane.queue.is_empty();
        match lane
            .queue
            .push(&NumberedHead(id, &request.head), &request.payload)
        {
            Ok(bytes) => {
                // FLOW-1: reserves the missing bytes if the estimate was too low, as far as there
                // is room.
                let short = bytes.saturating_sub(charge as usize);
                slot.charge = charge + self.room.forget_permits(short) as u32;
            }
            Err(error) => {
                state.free.push(index);
                return Err(CallOutcome::Protocol(error.to_string()));
            }
        }
        let now = match lane.woken {
            Some(woken) if lane.writer_waits => woken,
            _ => *lane.woken.insert(now()),
        };
        slot.timeout = within.max(state.timeout_min);
        let deadline = now.plus(slot.timeout);
        slot.end = lane.queue.queued();
        slot.deadline = Some(deadline);
        (slot.is_arriving, slot.extensions) = (false, 0);
        slot.phase = CallPhase::Waiting(Waker::noop().clone());
        state.waiting += 1;
        state.calls += 1;
        if was_empty {
            self.ready[slot.lane].notify_one();
        }
        if state.soonest.is_none_or(|soonest| deadline < soonest) {
            state.soonest = Some(deadline);
            self.sooner.notify_one();
        }
        Ok(id)
    }

    fn poll_outcome(&self, id: u64, waker: &Waker) -> Poll<CallOutcome> {
        let mut state = self.state.lock();
        let slot = state.slot(id).expect("a slot is freed by its call alone");
        if let CallPhase::Waiting(old) = &mut slot.phase {
            old.clone_from(waker);
            return Poll::Pending;
        }
        match state.free_slot(id) {
            CallPhase::Finished(outcome) => Poll::Ready(outcome),
            CallPhase::Waiting(_) | CallPhase::Free => unreachable!("its phase was just seen"),
        }
    }

    fn abandon(&self, id: u64) {
        let mut released = 0;
        {
            let mut state = self.state.lock();
            let state = &mut *state;
            let Some(slot) = state.slot(id) else { return };
            if matches!(slot.phase, CallPhase::Waiting(_)) {
                state.waiting -= 1;
                let slot = &mut state.slots[index_of(id)];
                released = abandon_slot(slot, &mut state.lanes);
            }
            state.free_slot(id);
        }
        self.release(released);
    }
}

impl PendingState {
    /// N1: the slot of exactly this call, while it is in use.
    fn slot(&mut self, id: u64) -> Option<&mut PendingSlot> {
        let slot = self.slots.get_mut(index_of(id))?;
        let same = slot.count == id >> SLOT_BITS && !matches!(slot.phase, CallPhase::Free);
        same.then_some(slot)
    }

    fn free_slot(&mut self, id: u64) -> CallPhase {
        let index = index_of(id);
        self.free.push(index as u32);
        mem::replace(&mut self.slots[index].phase, CallPhase::Free)
    }
}

fn index_of(id: u64) -> usize {
    (id & ((1 << SLOT_BITS) - 1)) as usize
}

/// Request head with the id of its call.
struct NumberedHead<'a>(u64, &'a RequestHead);

impl Serialize for NumberedHead<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let Self(id, head) = self;
        let RequestHead {
            id: _,
            cluster,
            to,
            term,
            request,
        } = head;
        (id, cluster, to, term, request).serialize(out)
    }
}

/// Ends a call without a reply. Returns the bytes that are free at once; the others follow when its
/// frame is written.
fn abandon_slot(slot: &mut PendingSlot, lanes: &mut ByLane<RequestLane>) -> usize {
    let lane = &mut lanes[slot.lane];
    let charge = mem::take(&mut slot.charge);
    if slot.end <= lane.written {
        return charge as usize;
    }
    lane.abandoned.insert(slot.end, charge);
    0
}

#[cfg(test)]
mod tests {
    use milonga_wire::{ClusterId, Frame, Payload, Refusal, Request, Term};
    use tokio::task::JoinHandle;

    use super::*;
    use crate::Clock;

    fn request(payload_bytes: usize) -> NetworkRequest {
        NetworkRequest {
            head: RequestHead {
                id: 0,
                cluster: ClusterId([1; 16]),
                to: None,
                term: Term(0),
                request: Request::Describe,
            },
            payload: vec![0; payload_bytes].into(),
        }
    }

    fn answer(id: u64) -> (u64, CallOutcome) {
        let reply = Err(Refusal::DiskFull);
        let payload = id.to_le_bytes().to_vec().into();
        (id, CallOutcome::Reply(NetworkResponse { reply, payload }))
    }

    fn start(calls: &Arc<PendingCalls>, bytes: usize, within_ms: u64) -> JoinHandle<CallOutcome> {
        let room = calls.try_reserve(bytes).unwrap();
        let within = Duration::from_millis(within_ms);
        let send = room.send(&request(bytes), || Clock::real().now(), within);
        tokio::spawn(send.unwrap())
    }

    async fn ids(calls: &PendingCalls) -> Vec<u64> {
        let mut parts = vec![];
        calls.take(Lane::Main, &mut parts).await.unwrap();
        let mut arrived = Payload::new();
        for part in parts {
            arrived.push(part);
        }
        let mut ids = vec![];
        while let Some(frame) = Frame::take_from(&mut arrived).unwrap() {
            ids.push(frame.decode::<RequestHead>().unwrap().id);
        }
        ids
    }

    fn deliver(calls: &PendingCalls, answers: impl IntoIterator<Item = (u64, CallOutcome)>) {
        calls.deliver(&mut answers.into_iter().collect(), &mut vec![]);
    }

    /// N1: a reply to an abandoned call must not reach the next call in the same slot.
    #[tokio::test(start_paused = true)]
    async fn a_late_reply_is_dropped() {
        let calls = Arc::new(PendingCalls::new(1 << 20));
        let first = start(&calls, 10, 1_000);
        let old = ids(&calls).await[0];
        first.abort();
        assert!(first.await.unwrap_err().is_cancelled());

        let second = start(&calls, 10, 1_000);
        let right = ids(&calls).await[0];
        assert_eq!(old & 0xfffff, right & 0xfffff);
        deliver(&calls, [answer(old), answer(77)]);
        deliver(&calls, [answer(right)]);
        let CallOutcome::Reply(response) = second.await.unwrap() else {
            panic!("no reply");
        };
        assert_eq!(response.payload, right.to_le_bytes().to_vec().into());
        assert_eq!(calls.usage(), (0, 2));
    }

    /// N2: after "not sent", the caller may safely send again.
    #[tokio::test(start_paused = true)]
    async fn only_frames_still_queued_count_as_not_sent() {
        let calls = Arc::new(PendingCalls::new(1 << 20));
        let taken = start(&calls, 10, 1_000);
        ids(&calls).await;
        let queued = start(&calls, 10, 1_000);
        tokio::task::yield_now().await;
        calls.fail(&"gone".into());
        assert!(matches!(taken.await.unwrap(), CallOutcome::Lost(_)));
        assert!(matches!(queued.await.unwrap(), CallOutcome::NotSent(_)));
        assert!(calls.try_reserve(1).is_none() && calls.reserve(1).await.is_none());
        assert_eq!(calls.take(Lane::Main, &mut vec![]).await, None);
    }

    /// FLOW-1: an abandoned request still holds memory until it is written, or callers with short
    /// timeouts could fill it.
    #[tokio::test(start_paused = true)]
    async fn an_abandoned_call_holds_its_bytes_until_they_are_written() {
        let calls = Arc::new(PendingCalls::new(1_000));
        let call = start(&calls, 900, 10);
        tokio::task::yield_now().await;
        let mut parts = vec![];
        let bytes = calls.take(Lane::Main, &mut parts).await.unwrap();

        let later = Clock::real().now().plus(Duration::from_millis(10));
        assert_eq!(calls.expire(later), (1, None));
        assert!(matches!(call.await.unwrap(), CallOutcome::Deadline(_)));
        assert!(calls.try_reserve(900).is_none());
        calls.written(Lane::Main, bytes);
        assert!(calls.try_reserve(900).is_some());
    }

    /// Otherwise a frame larger than the limit would wait forever.
    #[tokio::test(start_paused = true)]
    async fn a_frame_over_the_limit_goes_alone() {
        let calls = Arc::new(PendingCalls::new(1_000));
        let all = calls.try_reserve(5_000).unwrap();
        assert!(calls.try_reserve(1).is_none());
        drop(all);
        assert!(calls.try_reserve(1_000).is_some());
    }

    /// A handshake over a slow path may have used up the caller's timeout.
    #[tokio::test(start_paused = true)]
    async fn a_call_over_a_slow_path_has_time_for_a_reply() {
        let calls = Arc::new(PendingCalls::new(1 << 20));
        calls.set_round_trip(Duration::from_millis(300));
        let now = Clock::real().now();
        let call = start(&calls, 1, 0);
        tokio::task::yield_now().await;
        let at = |ms| now.plus(Duration::from_millis(ms));
        assert_eq!(calls.expire(at(1_799)), (0, Some(at(1_800))));
        assert_eq!(calls.expire(at(1_800)), (1, None));
        assert!(
            matches!(call.await.unwrap(), CallOutcome::Deadline(waited) if waited.as_millis() == 1_800)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn the_soonest_deadline_is_known_and_each_call_ends_at_its_own() {
        let calls = Arc::new(PendingCalls::new(1 << 20));
        let now = Clock::real().now();
        let slow = start(&calls, 1, 500);
        let fast = start(&calls, 1, 100);
        tokio::task::yield_now().await;
        let at = |ms| now.plus(Duration::from_millis(ms));
        assert_eq!(calls.expire(now), (0, Some(at(100))));
        assert_eq!(calls.expire(at(100)), (1, Some(at(500))));
        assert!(matches!(fast.await.unwrap(), CallOutcome::Deadline(_)));
        assert_eq!(calls.expire(at(500)), (1, None));
        assert!(matches!(slow.await.unwrap(), CallOutcome::Deadline(_)));
    }
}
