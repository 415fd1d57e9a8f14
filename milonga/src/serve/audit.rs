//! The audit log: requests that change the cluster or may lose data, with caller and result.
//!
//! ```text
//! {"time":"…","server":"unit-1","name":"alice","role":"admin","does":"trim","term":4,"refused":null}
//! ```
//! One line per request that needs a control or admin certificate, after its answer. Refused
//! requests are included up to a limit per second, so that they cannot fill the disk; the next line
//! has the number of omitted ones. Failed logins, denials and changes of users come through a sink,
//! in the same form.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel, sync_channel};

use milonga_archive::times::format_seconds;
use milonga_frontend_server::login::audit::{AuditEvent, AuditSink};
use milonga_host::net::NetworkRequest;
use milonga_host::{Clock, Responder, Service, Tasks};
use milonga_wire::{Caller, Payload, Refusal, Reply, RequiredRole, ServerName, Term};
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::threads::spawn_essential;
use crate::failure::{Failure, Outcome};
use crate::output::{json, printed};

const REFUSALS_MAX: u64 = 100;
/// Requests that may wait for their answers and the file.
const WAITING_MAX: usize = 4_096;

#[derive(Serialize)]
struct AuditRecord<'a, E> {
    time: String,
    server: &'a str,
    #[serde(flatten)]
    event: E,
    /// Refusals omitted since the previous line.
    #[serde(skip_serializing_if = "is_none")]
    left_out: u64,
}

#[allow(clippy::trivially_copy_pass_by_ref)] // As serde wants it.
fn is_none(count: &u64) -> bool {
    *count == 0
}

pub(crate) struct AuditedService {
    service: Arc<dyn Service>,
    answered: Sender<UnloggedAnswer>,
    /// One permit for each request that is not logged yet.
    room: Arc<Semaphore>,
}

/// An answer that is sent once its line is written.
struct UnloggedAnswer {
    who: Caller,
    does: &'static str,
    term: Term,
    reply: Result<Reply, Refusal>,
    payload: Payload,
    respond: Responder,
    _room: OwnedSemaphorePermit,
}

struct AuditLog {
    server: ServerName,
    path: PathBuf,
    clock: Clock,
    file: File,
    /// The second in which `refusals` were counted.
    second: u64,
    refusals: u64,
    left_out: u64,
}

impl AuditedService {
    /// Opens the audit log at `path`; new lines are appended.
    pub(crate) fn open(
        service: Arc<dyn Service>,
        server: ServerName,
        path: &Path,
        clock: Clock,
        tasks: &Tasks,
    ) -> Outcome<Self> {
        let mut log = AuditLog::open(server, path, clock)?;
        // A slow file holds up audited answers only, not the thread that serves the network.
        let (answered, all) = channel();
        spawn_essential("audit", tasks, move || log.run(&all))?;

        let room = Arc::new(Semaphore::new(WAITING_MAX));
        Ok(Self {
            service,
            answered,
            room,
        })
    }
}

impl Service for AuditedService {
    fn serve(&self, caller: &Caller, request: NetworkRequest, respond: Responder) {
        if !RequiredRole::is_audited(&request.head.request) {
            return self.service.serve(caller, request, respond);
        }
        // Nothing is carried out that could not be logged.
        let Ok(room) = Arc::clone(&self.room).try_acquire_owned() else {
            return respond.send(Err(Refusal::busy("requests that wait for the audit log")));
        };
        let answered = self.answered.clone();
        let who = caller.clone();
        let does = request.head.request.verb();
        let term = request.head.term;
        let noted = Responder::new(request.head.id, move |head, payload| {
            // Fails only after a panic of the thread.
            let _ = answered.send(UnloggedAnswer {
                who,
                does,
                term,
                reply: head.reply,
                payload,
                respond,
                _room: room,
            });
        });
        self.service.serve(caller, request, noted);
    }
}

/// Opens the audit log for the events of an auditor. Clients do not wait for the file: events for
/// which the queue has no room are counted as left out.
pub(crate) fn open_sink(
    server: ServerName,
    path: &Path,
    clock: Clock,
    tasks: &Tasks,
) -> Outcome<AuditSink> {
    let mut log = AuditLog::open(server, path, clock)?;
    let (sender, events) = sync_channel::<AuditEvent>(WAITING_MAX);
    let dropped = Arc::new(AtomicU64::new(0));
    let unreported = dropped.clone();
    let run = move || {
        for event in events {
            log.left_out += unreported.swap(0, Ordering::Relaxed);
            // A limit for all clients would let one hide the denials of another (AUTH-38).
            let is_limited = event.refused.is_some() && !event.is_denial();
            if let Some(line) = log.line(is_limited, event) {
                log.write(&line);
            }
        }
    };
    spawn_essential("audit", tasks, run)?;

    Ok(Arc::new(move |event| {
        if sender.try_send(event).is_err() {
            dropped.fetch_add(1, Ordering::Relaxed);
        }
    }))
}

impl AuditLog {
    fn open(server: ServerName, path: &Path, clock: Clock) -> Outcome<Self> {
        let file = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(path)
            .map_err(|why| Failure::file(path, why).about("the audit log"))?;
        Ok(Self {
            server,
            path: path.to_owned(),
            clock,
            file,
            second: 0,
            refusals: 0,
            left_out: 0,
        })
    }

    /// Logs all waiting answers with one write, then sends them.
    fn run(&mut self, answered: &Receiver<UnloggedAnswer>) {
        while let Ok(first) = answered.recv() {
            let all: Vec<_> = std::iter::once(first).chain(answered.try_iter()).collect();
            let lines: String = all.iter().filter_map(|it| self.line_of(it)).collect();
            self.write(&lines);
            for answer in all {
                answer.respond.send_with(answer.reply, answer.payload);
            }
        }
    }

    fn write(&mut self, lines: &str) {
        if let Err(error) = self.file.write_all(lines.as_bytes()) {
            let path = self.path.display();
            tracing::error!(%path, %error, "the audit log cannot be written");
        }
    }

    fn line_of(&mut self, answer: &UnloggedAnswer) -> Option<String> {
        let event = printed! {
            name: answer.who.name.as_str(),
            role: answer.who.role.as_str(),
            does: answer.does,
            term: answer.term,
            refused: answer.reply.as_ref().err().map(ToString::to_string),
        };
        self.line(answer.reply.is_err(), event)
    }

    /// The line for an event; `None` if it counts for the limit of refusals, and is beyond it.
    fn line(&mut self, is_limited: bool, event: impl Serialize) -> Option<String> {
        let now = self.clock.wall_ms();
        if is_limited {
            if self.second != now / 1_000 {
                (self.second, self.refusals) = (now / 1_000, 0);
            }
            self.refusals += 1;
            if self.refusals > REFUSALS_MAX {
                self.left_out += 1;
                return None;
            }
        }
        let line = AuditRecord {
            time: format_seconds(now),
            server: self.server.as_str(),
            event,
            left_out: std::mem::take(&mut self.left_out),
        };
        Some(json(&line) + "\n")
    }
}

#[cfg(test)]
mod tests {
    use milonga_wire::{
        ClusterId, ReplyHead, Request as Wanted, RequestHead, Role, UnitReply, UnitRequest,
    };

    use super::*;

    /// Accepts requests of admins only.
    struct Trims;

    impl Service for Trims {
        fn serve(&self, caller: &Caller, _: NetworkRequest, respond: Responder) {
            respond.send(if caller.role == Role::Admin {
                Ok(Reply::Unit(UnitReply::Probed))
            } else {
                Err(Refusal::Draining)
            });
        }
    }

    /// Answers nothing.
    #[derive(Default)]
    struct StalledService(milonga_host::sync::Mutex<Vec<Responder>>);

    impl Service for StalledService {
        fn serve(&self, _: &Caller, _: NetworkRequest, respond: Responder) {
            self.0.lock().push(respond);
        }
    }

    /// Sends a request, and returns the channel of its answer.
    fn send(audited: &AuditedService, role: Role, request: Wanted) -> Receiver<ReplyHead> {
        let caller = Caller::new(ClusterId([1; 16]), role, "alice".parse().unwrap());
        let head = RequestHead {
            id: 7,
            cluster: caller.cluster,
            to: None,
            term: Term(3),
            request,
        };
        let payload = Payload::new();
        let (sender, answered) = channel();
        let respond = Responder::new(7, move |head, _| drop(sender.send(head)));
        audited.serve(&caller, NetworkRequest { head, payload }, respond);
        answered
    }

    #[test]
    fn a_change_that_finds_the_queue_full_is_refused_and_not_carried_out() {
        let file = Path::new("/dev/null");
        let service = Arc::<StalledService>::default();
        let server = "u-1".parse().unwrap();
        let audited =
            AuditedService::open(service.clone(), server, file, Clock::real(), &Tasks::new())
                .unwrap();
        let seal = || send(&audited, Role::Admin, Wanted::Unit(UnitRequest::Seal));
        (0..WAITING_MAX).for_each(|_| drop(seal()));

        let refused = seal().try_recv().unwrap().reply;

        assert!(matches!(refused, Err(Refusal::Busy { .. })), "{refused:?}");
        assert_eq!(service.0.lock().len(), WAITING_MAX);
    }

    /// Changes are logged with their caller; refusals beyond the limit are only counted.
    #[test]
    fn changes_are_written_with_their_callers_and_floods_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        let clock = Clock::real();
        let server = "u-1".parse().unwrap();
        let audited =
            AuditedService::open(Arc::new(Trims), server, &path, clock, &Tasks::new()).unwrap();
        let ask = |role, request| assert_eq!(send(&audited, role, request).recv().unwrap().id, 7);
        let lines = || {
            let text = std::fs::read_to_string(&path).unwrap();
            text.lines()
                .map(|line| serde_json::from_str(line).unwrap())
                .collect::<Vec<serde_json::Value>>()
        };
        ask(Role::Admin, Wanted::Describe);
        ask(Role::Admin, Wanted::Unit(UnitRequest::Seal));
        let written = lines();
        assert_eq!(written.len(), 1);
        let line = &written[0];
        assert_eq!(
            (&line["name"], &line["does"]),
            (&"alice".into(), &"seal".into())
        );
        assert_eq!(
            (&line["term"], line["refused"].is_null()),
            (&3.into(), true)
        );

        for _ in 0..5_000 {
            ask(Role::Writer, Wanted::Unit(UnitRequest::Seal));
        }
        ask(Role::Admin, Wanted::Unit(UnitRequest::Seal));
        let written = lines();
        let left_out: u64 = written
            .iter()
            .filter_map(|line| line["left_out"].as_u64())
            .sum();
        assert_eq!(written.len() as u64 + left_out, 5_002);
        assert!(left_out > 0);
    }
}
