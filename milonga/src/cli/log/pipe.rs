//! Tells how far the reader of stdout has got, if that is a pipe.
//!
//! A pipe holds thousands of records, and its reader may take them all in one call and die in the
//! first. So a follower with a cursor prints a record only once the pipe is empty. The pipe is cut
//! to one page: the kernel then calls it writable exactly when it is empty.

use std::io;
use std::os::fd::AsFd;

use milonga_wire::Position;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};
use tokio::net::unix::pipe::Sender;

/// Stdout, as a pipe of one page.
pub(super) struct StdoutPipe {
    /// Only watched: writes go through stdout, which stays blocking.
    out: Sender,
    /// The last record that the reader has taken, and may still work on; at first, the start.
    pub(super) last_taken: Position,
}

impl StdoutPipe {
    /// `None` if stdout is no pipe.
    pub(super) fn open(start: Position) -> io::Result<Option<Self>> {
        let out = io::stdout();
        if !FileType::from_raw_mode(fstat(&out)?.st_mode).is_fifo() {
            return Ok(None);
        }

        rustix::pipe::fcntl_setpipe_size(&out, rustix::param::page_size())?;
        Ok(Some(Self {
            out: Sender::from_owned_fd_unchecked(out.as_fd().try_clone_to_owned()?)?,
            last_taken: start,
        }))
    }

    /// Waits until the reader has taken all that was written. Safe to cancel.
    pub(super) async fn await_empty(&self) -> io::Result<()> {
        loop {
            self.out.writable().await?;
            match self.out.try_io(|| self.check_empty()) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                outcome => return outcome,
            }
        }
    }

    /// True if the pipe has no reader any more.
    pub(super) fn is_closed(&self) -> bool {
        self.state()
            .is_ok_and(|state| state.contains(PollFlags::ERR))
    }

    fn check_empty(&self) -> io::Result<()> {
        let state = self.state()?;
        if state.contains(PollFlags::OUT) {
            Ok(())
        } else if state.contains(PollFlags::ERR) {
            Err(io::ErrorKind::BrokenPipe.into())
        } else {
            Err(io::ErrorKind::WouldBlock.into())
        }
    }

    fn state(&self) -> io::Result<PollFlags> {
        let mut watched = [PollFd::new(&self.out, PollFlags::OUT)];
        rustix::io::retry_on_intr(|| poll(&mut watched, Some(&Timespec::default())))?;
        Ok(watched[0].revents())
    }
}
