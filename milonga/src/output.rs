//! Output of commands: tables for people, JSON for programs. Results go to stdout, notices to
//! stderr.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use comfy_table::{ContentArrangement, Table, presets};
use milonga_frontend_server::terminal::acts_on_terminals;
pub(crate) use milonga_frontend_server::terminal::json;
use rustix::event::{PollFd, PollFlags, poll};
use serde::Serialize;

use crate::failure::{Failure, Outcome};

/// Output formats.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq, clap::ValueEnum)]
pub(crate) enum OutputFormat {
    /// Text for people.
    #[default]
    Table,
    /// One JSON object, or one per line for lists.
    Json,
}

impl OutputFormat {
    pub(crate) fn is_json(self) -> bool {
        self == Self::Json
    }

    /// Prints a result: `object` as JSON, or `text`.
    pub(crate) fn one(self, object: &impl Serialize, text: impl FnOnce() -> String) -> Outcome {
        match self {
            Self::Json => line(&json(object)),
            Self::Table => line(&text()),
        }
    }

    /// Prints the details of a failure: `object` as JSON, or nothing.
    pub(crate) fn detail(self, object: &impl Serialize) {
        if self.is_json() {
            // The failure decides the exit code, also if stdout is closed.
            let _ = write_line(json(object).as_bytes());
        }
    }

    /// Prints a list: `objects` as JSON lines, or `rows` under `head`.
    pub(crate) fn list<T: Serialize>(
        self,
        objects: &[T],
        head: &[&str],
        row: impl Fn(&T) -> Vec<String>,
    ) -> Outcome {
        match self {
            Self::Json => objects.iter().try_for_each(|object| line(&json(object))),
            Self::Table => line(&table(head, objects.iter().map(row))),
        }
    }
}

/// An object to print, with its keys in the given order: `printed! { position, term: end.term }`.
macro_rules! printed {
    ($($key:ident $(: $value:expr)?),* $(,)?) => {{
        // Serde repeats the type parameters, which are named like the keys.
        #[allow(non_camel_case_types)]
        let object = {
            #[derive(serde::Serialize)]
            struct PrintedObject<$($key),*> {
                $($key: $key),*
            }
            PrintedObject { $($key $(: $value)?),* }
        };
        object
    }};
}
pub(crate) use printed;

/// Formats a number with its noun, whose plural must end in `s`: "1 chain", "2 chains".
pub(crate) fn counted(number: impl std::fmt::Display, noun: &str) -> String {
    match number.to_string().as_str() {
        "1" => format!("1 {noun}"),
        number => format!("{number} {noun}s"),
    }
}

/// Formats a table without borders.
pub(crate) fn table(head: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(head.to_vec());
    if let Some(columns) = columns() {
        table
            .set_content_arrangement(ContentArrangement::Dynamic)
            // The blank after the last column is cut off.
            .set_width(columns.saturating_add(1));
    }
    rows.for_each(|row| {
        table.add_row(row);
    });
    table.trim_fmt()
}

/// Width of the terminal, if stdout is one.
fn columns() -> Option<u16> {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok()?;
    Some(size.ws_col).filter(|columns| *columns > 0)
}

/// Escapes terminal control characters in records and names; line feeds stay.
pub(crate) fn sanitize(text: &str) -> Cow<'_, str> {
    if !text.contains(acts_on_terminals) {
        return Cow::Borrowed(text);
    }
    let shown = text.chars().flat_map(|letter| {
        let is_odd = acts_on_terminals(letter);
        let odd = is_odd.then(|| letter.escape_default());
        let plain = (!is_odd).then_some(letter);
        odd.into_iter().flatten().chain(plain)
    });
    Cow::Owned(shown.collect())
}

/// Escapes line feeds and tabs for a terminal; leaves text for programs as it is.
pub(crate) fn one_line(text: &str) -> Cow<'_, str> {
    if !io::stdout().is_terminal() || !text.contains(['\n', '\t']) {
        return Cow::Borrowed(text);
    }
    Cow::Owned(text.replace('\n', "\\n").replace('\t', "\\t"))
}

/// Waits until stdout has no reader, for commands that may write nothing for a long time.
pub(crate) fn stdout_closed() -> impl Future<Output = ()> {
    let (sender, closed) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let out = io::stdout();
        let mut watched = [PollFd::new(&out, PollFlags::empty())];
        loop {
            match poll(&mut watched, None) {
                Ok(_) if watched[0].revents().contains(PollFlags::ERR) => {
                    let _ = sender.send(());
                    return;
                }
                Err(rustix::io::Errno::INTR) => {}
                // The state is unknown.
                Ok(_) | Err(_) => return std::thread::park(),
            }
        }
    });
    async {
        let _ = closed.await;
    }
}

pub(crate) fn line(text: &str) -> Outcome {
    let text = if io::stdout().is_terminal() {
        sanitize(text)
    } else {
        Cow::Borrowed(text)
    };
    write_line(text.as_bytes()).or_else(ended)
}

/// Writes `bytes` as they are, and a line end.
pub(crate) fn write_line(bytes: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(bytes)?;
    out.write_all(b"\n")?;
    out.flush()
}

/// Keeps other users from reading stdout if that is a file. Call it before a secret is printed.
pub(crate) fn make_stdout_private() -> Outcome {
    milonga_host::fs::make_private(io::stdout()).map_err(|why| {
        Failure::failed(format!(
            "stdout is a file that others can read, and its mode cannot be changed: {why}; use a file of your own, or a pipe"
        ))
    })
}

pub(crate) fn raw(bytes: &[u8]) -> Outcome {
    let mut out = io::stdout().lock();
    let written = out.write_all(bytes).and_then(|()| out.flush());
    written.or_else(ended)
}

static IGNORES_CLOSED_STDOUT: AtomicBool = AtomicBool::new(false);

/// Lets the command finish without a reader of its output: its exit code is a result, too.
pub(crate) fn ignore_closed_stdout() {
    IGNORES_CLOSED_STDOUT.store(true, Ordering::Relaxed);
}

/// Exits successfully if the reader has closed stdout (`| head`), unless [`ignore_closed_stdout`]
/// was called.
#[allow(clippy::needless_pass_by_value)] // Fits `or_else`.
pub(crate) fn ended(error: io::Error) -> Outcome {
    match error.kind() {
        io::ErrorKind::BrokenPipe if IGNORES_CLOSED_STDOUT.load(Ordering::Relaxed) => Ok(()),
        io::ErrorKind::BrokenPipe => std::process::exit(0),
        _ => Err(Failure::failed(format!("cannot write to stdout: {error}"))),
    }
}

pub(crate) fn notice(text: impl std::fmt::Display) {
    let mut out = io::stderr().lock();
    let text = text.to_string();
    let text = if out.is_terminal() {
        sanitize(&text)
    } else {
        Cow::Borrowed(&*text)
    };
    // Nothing can be reported if stderr is closed.
    let _ = writeln!(out, "{text}");
}

/// Creates a progress bar on stderr, hidden unless that is a terminal.
pub(crate) fn progress(total: Option<u64>, unit: &str) -> indicatif::ProgressBar {
    if !io::stderr().is_terminal() {
        return indicatif::ProgressBar::hidden();
    }
    let template = match total {
        Some(_) => format!("{{bar:30}} {{pos}}/{{len}} {unit} ({{per_sec}}, {{eta}} left)"),
        None => format!("{{spinner}} {{pos}} {unit} ({{per_sec}})"),
    };
    let style = indicatif::ProgressStyle::with_template(&template)
        .unwrap_or_else(|_| indicatif::ProgressStyle::default_bar());
    let bar = match total {
        Some(total) => indicatif::ProgressBar::new(total),
        None => indicatif::ProgressBar::no_length(),
    };
    bar.with_style(style)
}

/// Shows the progress of copies on `bar`: positions done, and all.
pub(crate) fn show_on(bar: &indicatif::ProgressBar) -> impl Fn(u64, u64) + Send + Sync + '_ {
    |done, all| {
        bar.set_length(all);
        bar.set_position(done);
    }
}

/// Formats a value that may be missing.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Found by a user: a record changed the title of the terminal and printed lines that were
    /// never appended.
    #[test]
    fn terminal_control_characters_are_escaped() {
        for (text, shown) in [
            ("gr\u{fc}n\n\ttext", "gr\u{fc}n\n\ttext"),
            ("\x1b]0;root\x07", "\\u{1b}]0;root\\u{7}"),
            ("a\rb\u{9b}1m\u{202e}", "a\\rb\\u{9b}1m\\u{202e}"),
        ] {
            assert_eq!(sanitize(text), shown);
        }
        let printed = json(&"a\u{9b}1m\u{202e}\x1b");
        assert_eq!(printed, r#""a\u009b1m\u202e\u001b""#);
        let read: String = serde_json::from_str(&printed).unwrap();
        assert_eq!(read, "a\u{9b}1m\u{202e}\x1b");
    }
}
