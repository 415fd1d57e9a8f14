//! Control requests of `milonga dev restart` and `stop` to a running `milonga dev`: a line of JSON
//! each way, over a socket in its directory.

use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream as Blocking;
use std::path::{Path, PathBuf};

use futures_util::stream::{self, BoxStream, StreamExt};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};

use super::folder::{plan_file, socket_file};
use crate::failure::{Failure, FailureKind, Outcome};
use crate::output::json;

/// Length limit of Unix socket paths.
const PATH_BYTES_MAX: usize = 100;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ControlRequest {
    pub(crate) verb: ControlVerb,
    pub(crate) name: String,
    /// Kill the server instead of draining it.
    pub(crate) kill: bool,
    /// Other build to run the server with.
    #[serde(default)]
    pub(crate) program: Option<PathBuf>,
}

#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ControlVerb {
    Restart,
    Stop,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum ControlReply {
    Done { pid: Option<u32> },
    Refused { text: String, not_found: bool },
}

impl From<Outcome<Option<u32>>> for ControlReply {
    fn from(outcome: Outcome<Option<u32>>) -> Self {
        match outcome {
            Ok(pid) => Self::Done { pid },
            Err(failure) => Self::Refused {
                text: failure.to_string(),
                not_found: failure.code == FailureKind::NotFound,
            },
        }
    }
}

/// The supervisor's end of the socket.
pub(super) struct ControlSocket {
    /// Never ends. Owns the connection whose request is being read.
    requests: BoxStream<'static, ReceivedRequest>,
}

/// A request whose sender waits for the answer.
pub(super) struct ReceivedRequest {
    pub(super) asked: ControlRequest,
    stream: UnixStream,
}

impl ControlSocket {
    /// Listens in `dir`. The caller holds the directory's lock, so an existing socket is stale.
    pub(super) fn open(dir: &Path) -> Outcome<Self> {
        let path = socket_file(dir);
        match std::fs::remove_file(&path) {
            Err(why) if why.kind() != std::io::ErrorKind::NotFound => {
                return Err(Failure::file(&path, why));
            }
            Ok(()) | Err(_) => {}
        }

        let listener = with_short_path(&path, |path| UnixListener::bind(path))?;
        let requests = stream::unfold(listener, |listener| async {
            Some((ReceivedRequest::accept(&listener).await, listener))
        });
        Ok(Self {
            requests: requests.boxed(),
        })
    }

    /// Waits for a request. Cancelling the wait loses none: the next call continues to read it.
    pub(super) async fn next(&mut self) -> ReceivedRequest {
        self.requests.next().await.expect("the stream never ends")
    }
}

impl ReceivedRequest {
    async fn accept(listener: &UnixListener) -> Self {
        loop {
            let Ok((mut stream, _)) = listener.accept().await else {
                continue;
            };
            let mut line = String::new();
            let read = BufReader::new(&mut stream).read_line(&mut line).await;
            if let (Ok(_), Ok(asked)) = (read, serde_json::from_str(&line)) {
                return Self { asked, stream };
            }
        }
    }

    /// Ignores a sender that has disconnected.
    pub(super) async fn answer(mut self, answer: &ControlReply) {
        let line = json(answer) + "\n";
        let _ = self.stream.write_all(line.as_bytes()).await;
    }
}

/// Tells whether a `milonga dev` runs in `dir`.
fn is_open(dir: &Path) -> bool {
    with_short_path(&socket_file(dir), |path| Blocking::connect(path)).is_ok()
}

/// Tells whether `dir` holds a dev cluster whose `milonga dev` does not run.
pub(crate) fn is_stopped(dir: &Path) -> bool {
    plan_file(dir).exists() && !is_open(dir)
}

/// Sends a request to the `milonga dev` that runs in `dir`. Returns the id of the server's new
/// process.
pub(crate) fn ask(dir: &Path, asked: &ControlRequest) -> Outcome<Option<u32>> {
    use std::io::{BufRead, BufReader, Write};
    let not_running = |why: &dyn std::fmt::Display| {
        Failure::failed(format!(
            "no `milonga dev` runs in {} ({why}); start it with `milonga dev --dir {}`",
            dir.display(),
            dir.display()
        ))
    };
    let mut stream = with_short_path(&socket_file(dir), |path| Blocking::connect(path))
        .map_err(|failure| not_running(&failure))?;

    let mut line = json(asked) + "\n";
    stream
        .write_all(line.as_bytes())
        .map_err(|why| not_running(&why))?;

    line.clear();
    BufReader::new(stream)
        .read_line(&mut line)
        .map_err(|why| not_running(&why))?;

    match serde_json::from_str(&line) {
        Ok(ControlReply::Done { pid }) => Ok(pid),
        Ok(ControlReply::Refused {
            text,
            not_found: true,
        }) => Err(Failure::not_found(text)),
        Ok(ControlReply::Refused { text, .. }) => Err(Failure::failed(text)),
        Err(_) => Err(not_running(&"it ended before it answered")),
    }
}

/// Replaces a path too long for a socket by one through its folder's descriptor.
fn with_short_path<T>(path: &Path, act: impl FnOnce(&Path) -> std::io::Result<T>) -> Outcome<T> {
    let failed = |why| Failure::file(path, why);
    if path.as_os_str().len() <= PATH_BYTES_MAX {
        return act(path).map_err(failed);
    }
    let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else {
        return act(path).map_err(failed);
    };

    let folder = std::fs::File::open(folder).map_err(failed)?;
    let through = PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd()));
    act(&through.join(name)).map_err(failed)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use futures_util::FutureExt;

    use super::*;

    /// The end of a server interrupts the supervisor's wait, as with a restart right after a kill.
    #[tokio::test]
    async fn a_request_survives_a_cancelled_wait() {
        let dir = tempfile::tempdir().unwrap();
        let mut socket = ControlSocket::open(dir.path()).unwrap();
        let path = socket_file(dir.path());
        let mut client = with_short_path(&path, |path| Blocking::connect(path)).unwrap();
        write!(client, r#"{{"verb":"restart","#).unwrap();
        // One turn of the runtime reports the connection, and another its bytes.
        for _ in 0..2 {
            tokio::task::yield_now().await;
            assert!(socket.next().now_or_never().is_none());
        }

        writeln!(client, r#""name":"unit-2","kill":false}}"#).unwrap();

        assert_eq!(socket.next().await.asked.name, "unit-2");
    }
}
