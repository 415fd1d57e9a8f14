//! Arguments that several commands take: streams, cursor names and start positions.

use std::str::FromStr;

use milonga_objects::cursors::NAME_BYTES_MAX;
use milonga_wire::StreamId;

pub(super) fn parse_cursor_name(text: &str) -> Result<String, String> {
    if text.is_empty() || text.len() > NAME_BYTES_MAX || text.contains(char::is_control) {
        return Err(format!(
            "expected a name of 1 to {NAME_BYTES_MAX} bytes without control characters"
        ));
    }
    Ok(text.to_owned())
}

/// A stream, given by its name or its id.
#[derive(Clone, Debug)]
pub(super) struct StreamArgument(pub(super) StreamId, String);

impl StreamArgument {
    /// The stream's name, unless it was given by its id.
    pub(super) fn name(&self) -> Option<String> {
        (StreamId::of_name(&self.1) == self.0).then(|| self.1.clone())
    }

    /// The flag that names this stream, to be appended to a command for a shell.
    pub(super) fn flag(&self) -> String {
        format!(" --stream='{}'", self.1.replace('\'', r"'\''"))
    }
}

impl FromStr for StreamArgument {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.is_empty() {
            return Err("expected the name of a stream, or its id of 32 hexadecimal digits");
        }
        Ok(Self(StreamId::of_text(text), text.to_owned()))
    }
}

pub(super) fn parse_position(text: &str) -> Result<u64, &'static str> {
    text.parse().map_err(|_| "expected a position, e.g. `4711`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_short_and_can_be_printed() {
        assert!(parse_cursor_name("billing/eu").is_ok());
        for bad in ["", "a\nb", &"x".repeat(NAME_BYTES_MAX + 1)] {
            assert!(parse_cursor_name(bad).is_err(), "{bad:?}");
        }
    }
}
