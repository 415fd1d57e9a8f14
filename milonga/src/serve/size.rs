//! Sizes in the values of flags.

use bytesize::ByteSize;

/// Parses a number of bytes, e.g. `512MiB`, `1.5GiB` or `10GB`.
pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    // A letter alone stands for a power of two, as in the flags of Java and of Docker.
    let is_letter = text.ends_with(['K', 'M', 'G', 'T', 'k', 'm', 'g', 't']);
    let unit = if is_letter { "iB" } else { "" };
    match format!("{}{unit}", text.trim()).parse() {
        // The largest number stands for all that are too large.
        Ok(ByteSize(0 | u64::MAX)) | Err(_) => {
            Err("expected a size, e.g. `512MiB` or `20GB`".to_owned())
        }
        Ok(ByteSize(bytes)) => Ok(bytes),
    }
}

/// Parses a size above which data is deleted. It needs a unit: a forgotten one would delete all.
pub(crate) fn parse_size_with_unit(text: &str) -> Result<u64, String> {
    if text
        .trim_end()
        .ends_with(|last: char| last.is_ascii_digit())
    {
        return Err("expected a unit: B, KiB, MiB, GiB or TiB".to_owned());
    }
    parse_size(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_people_write_them() {
        assert_eq!(parse_size("20GiB"), Ok(20 << 30));
        assert_eq!(parse_size("512 MiB"), Ok(512 << 20));
        assert_eq!(parse_size("7"), Ok(7));
        assert_eq!(parse_size("1.5GiB"), Ok(3 << 29));
        assert_eq!(parse_size("10GB"), Ok(10_000_000_000));
        assert_eq!(parse_size("2G"), Ok(2 << 30));
        for bad in [
            "",
            "0",
            "GiB",
            "-1GiB",
            "1,5GiB",
            "9999999999TiB",
            "7 parsecs",
        ] {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
    }
}
