//! Sizes in the values of flags.

/// Parses a number of bytes, e.g. `512MiB`.
pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    let digits = text.find(|c: char| !c.is_ascii_digit());
    let (number, unit) = text.split_at(digits.unwrap_or(text.len()));
    let shift = match unit.trim() {
        "" | "B" => Some(0),
        "KiB" | "K" => Some(10),
        "MiB" | "M" => Some(20),
        "GiB" | "G" => Some(30),
        "TiB" | "T" => Some(40),
        _ => None,
    };
    let bytes = shift.and_then(|shift| number.parse::<u64>().ok()?.checked_mul(1 << shift));
    match bytes {
        Some(bytes) if bytes > 0 => Ok(bytes),
        Some(_) | None => Err("expected a size, e.g. `512MiB` or `20GiB`".to_owned()),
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
        for bad in ["", "0", "GiB", "1.5GiB", "9999999999TiB", "7 parsecs"] {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
    }
}
