//! Lines of a file or of standard input, in batches that fit into an append.

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use milonga_wire::limits::ENTRY_BYTES_MAX;
use tokio::sync::mpsc;

use super::input::open;
use crate::failure::{Failure, Outcome};

const BATCH_LINES: usize = 4_096;
const BATCH_BYTES: usize = 1 << 20;
/// Batches read ahead of the current append.
const BATCHES_AHEAD: usize = 2;

struct LineReader {
    file: PathBuf,
    reader: BufReader<Box<dyn Read + Send>>,
    /// More lines may take long to arrive, so batches are not held back until they are full.
    slow: bool,
    /// Lines already in the log.
    skip: u64,
    read: u64,
    /// Error after the last batch.
    error: Option<Failure>,
}

/// Reads batches on a separate thread, a few ahead of the current append.
pub(super) fn read_ahead(file: &Path, skip: u64) -> Outcome<mpsc::Receiver<Outcome<Vec<Bytes>>>> {
    let mut lines = LineReader::open(file, skip)?;
    let (send, batches) = mpsc::channel(BATCHES_AHEAD);
    std::thread::spawn(move || {
        loop {
            let batch = lines.batch();
            let ended = matches!(&batch, Ok(batch) if batch.is_empty());
            let failed = batch.is_err();
            if ended || send.blocking_send(batch).is_err() || failed {
                return;
            }
        }
    });
    Ok(batches)
}

impl LineReader {
    fn open(file: &Path, skip: u64) -> Outcome<Self> {
        Ok(Self {
            file: file.to_owned(),
            reader: BufReader::with_capacity(1 << 18, open(file)?),
            slow: file == Path::new("-") || !file.is_file(),
            skip,
            read: 0,
            error: None,
        })
    }

    /// The next lines, without line ends; empty at the end of the input. Lines before an error form
    /// a batch.
    fn batch(&mut self) -> Outcome<Vec<Bytes>> {
        let mut batch = vec![];
        let mut bytes = 0;
        while batch.len() < BATCH_LINES && bytes < BATCH_BYTES {
            let line = match self.line() {
                Ok(Some(line)) => line,
                Ok(None) if self.read < self.skip => return Err(short_input(self.skip)),
                Ok(None) => break,
                Err(error) if batch.is_empty() => return Err(error),
                Err(error) => {
                    self.error = Some(error);
                    break;
                }
            };

            if self.read <= self.skip {
                continue;
            }
            bytes += line.len();
            batch.push(line.into());
            if self.slow && !self.reader.buffer().contains(&b'\n') {
                break;
            }
        }
        Ok(batch)
    }

    /// The next line. A line over the limit is not read to its end.
    fn line(&mut self) -> Outcome<Option<Vec<u8>>> {
        if let Some(error) = self.error.take() {
            return Err(error);
        }

        let mut line = vec![];
        let mut bounded = (&mut self.reader).take(ENTRY_BYTES_MAX as u64 + 2);
        let read = bounded.read_until(b'\n', &mut line);
        if read.map_err(|why| Failure::file(&self.file, why))? == 0 {
            return Ok(None);
        }

        self.read += 1;
        if line.pop_if(|last| *last == b'\n').is_some() {
            line.pop_if(|last| *last == b'\r');
        } else if self.read == 1 && line.contains(&b'\r') {
            let why = "its lines end with a carriage return alone; save it with LF or CRLF";
            return Err(Failure::file(&self.file, why));
        }
        if line.len() > ENTRY_BYTES_MAX {
            return Err(Failure::failed(format!(
                "line {} of {} has more than {ENTRY_BYTES_MAX} bytes, the limit of a record; split it",
                self.read,
                self.file.display()
            )));
        }
        Ok(Some(line))
    }
}

/// Says which lines of an input are in the log: the first `before`, and those with the ascending
/// indexes `later`. A count alone would mislead, since a batch may survive with gaps.
pub(super) fn lines_in_log(before: u64, later: impl Iterator<Item = u64>) -> String {
    let mut ranges = Vec::from_iter((before > 0).then_some(0..before));
    for index in later {
        match ranges.last_mut() {
            Some(last) if last.end == index => last.end += 1,
            Some(_) | None => ranges.push(index..index + 1),
        }
    }
    if ranges.is_empty() {
        return "no line is in the log".to_owned();
    }
    let texts = ranges.iter().map(|range| match range.start + 1 {
        only if only == range.end => format!("line {only}"),
        first => format!("lines {first} to {}", range.end),
    });
    format!("the log has {}", texts.collect::<Vec<_>>().join(", "))
}

/// The error for an input with fewer lines than the log has of it already.
pub(super) fn short_input(lines: u64) -> Failure {
    Failure::failed(format!(
        "{lines} lines are in the log already, but the input has fewer; expected the input of the interrupted append"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_cut_into_batches_without_their_ends() {
        let text: String = (0..5_000).fold(String::new(), |text, n| text + &format!("line {n}\n"));
        let mut lines = of(text.into_bytes(), 1);
        let [first, second, third] = [(); 3].map(|()| lines.batch().unwrap());

        assert_eq!(first[0], Bytes::from("line 1"));
        assert_eq!(first.len(), BATCH_LINES);
        assert_eq!(first.len() + second.len(), 4_999);
        assert!(third.is_empty());
    }

    #[test]
    fn gaps_in_a_batch_are_named() {
        let text = lines_in_log(2, [2, 4, 6, 7].into_iter());
        assert_eq!(text, "the log has lines 1 to 3, line 5, lines 7 to 8");
    }

    fn of(text: Vec<u8>, skip: u64) -> LineReader {
        let input: Box<dyn Read + Send> = Box::new(std::io::Cursor::new(text));
        LineReader {
            file: PathBuf::from("f"),
            reader: BufReader::new(input),
            slow: false,
            skip,
            read: 0,
            error: None,
        }
    }

    /// Only the line's end is removed, and the last line needs none.
    #[test]
    fn a_line_may_hold_any_bytes_up_to_the_limit() {
        let longest = vec![b'x'; ENTRY_BYTES_MAX];
        let text = [b"a\r\r\n\n\xff\0\n", &longest[..], b"\r\nlast"].concat();
        let mut lines = of(text, 0);
        let first = lines.batch().unwrap();
        let second = lines.batch().unwrap();

        assert_eq!(first[..3], [&b"a\r"[..], b"", b"\xff\0"].map(Bytes::from));
        assert_eq!((first[3].len(), first.len()), (ENTRY_BYTES_MAX, 4));
        assert_eq!(second, [Bytes::from("last")]);
    }

    #[test]
    fn a_file_gives_the_same_lines_however_an_editor_has_saved_it() {
        let plain = "ann:schön\nbob:\n";
        let windows = format!("\u{feff}{}", plain.replace('\n', "\r\n"));
        let utf16 = |order: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(order).collect();

        for saved in [
            plain.into(),
            windows.clone().into(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write::<_, Vec<u8>>(&file, saved).unwrap();

            let lines = LineReader::open(file.path(), 0).unwrap().batch().unwrap();

            assert_eq!(lines, ["ann:schön", "bob:"]);
        }
    }

    #[test]
    fn lines_that_end_with_a_carriage_return_alone_do_not_become_one_record() {
        let error = of(b"one\rtwo\r".to_vec(), 0).batch().unwrap_err();
        assert!(error.to_string().contains("carriage return"), "{error}");
    }

    /// Lines before it are appended, the error names its number, and its length costs no memory.
    #[test]
    fn a_line_over_the_limit_comes_behind_the_lines_before_it() {
        let endless = vec![b'x'; 3 * ENTRY_BYTES_MAX];
        let mut lines = of([b"one\ntwo\n", &endless[..]].concat(), 0);

        assert_eq!(lines.batch().unwrap(), ["one", "two"].map(Bytes::from));
        let error = lines.batch().err().unwrap();
        assert!(error.to_string().starts_with("line 3 of f "), "{error}");
    }

    #[test]
    fn an_input_without_the_lines_that_are_in_the_log_is_another_one() {
        let error = of(b"one\n".to_vec(), 2).batch().unwrap_err();
        assert!(error.to_string().starts_with("2 lines are in the log"));
        assert!(of(b"one\ntwo\n".to_vec(), 2).batch().unwrap().is_empty());
    }
}
