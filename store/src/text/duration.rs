//! Durations as Go writes them, such as `1m30s`.

use std::time::Duration;

/// Why a text is not a valid duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum DurationError {
    #[error("it is empty")]
    Empty,
    #[error("a number is missing or invalid")]
    Number,
    #[error("each number needs a unit: ns, us, ms, s, m or h")]
    Unit,
    #[error("it is negative")]
    Negative,
    /// The duration is longer than about 290 years.
    #[error("it is too long")]
    TooLong,
}

/// Parses a duration in Go's format: `10s`, `1m30s`, `1.5h`, `500ms` or `0`.
///
/// # Errors
/// Fails if the text is not in this format, or the duration is negative or too long.
pub fn parse_duration(text: &str) -> Result<Duration, DurationError> {
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    if rest.starts_with('-') {
        return Err(DurationError::Negative);
    }
    if rest.is_empty() {
        return Err(DurationError::Empty);
    }
    if rest == "0" {
        return Ok(Duration::ZERO);
    }
    let mut total_ns: u64 = 0;
    while !rest.is_empty() {
        let is_number = |c: char| c.is_ascii_digit() || c == '.';
        let (digits, tail) = rest.split_at(rest.find(|c| !is_number(c)).unwrap_or(rest.len()));
        let (unit, tail) = tail.split_at(tail.find(is_number).unwrap_or(tail.len()));
        let term = term_ns(digits, unit)?;
        total_ns = total_ns.checked_add(term).ok_or(DurationError::TooLong)?;
        rest = tail;
    }
    if total_ns > i64::MAX as u64 {
        return Err(DurationError::TooLong);
    }
    Ok(Duration::from_nanos(total_ns))
}

/// Converts a number and its unit to nanoseconds, rounded down.
fn term_ns(digits: &str, unit: &str) -> Result<u64, DurationError> {
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') {
        return Err(DurationError::Number);
    }
    let unit_ns: u64 = match unit {
        "ns" => 1,
        "us" | "µs" | "μs" => 1_000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60_000_000_000,
        "h" => 3_600_000_000_000,
        _ => return Err(DurationError::Unit),
    };
    let whole: u64 = match whole {
        "" => 0,
        _ => whole.parse().map_err(|_| DurationError::TooLong)?,
    };
    let ns = whole.checked_mul(unit_ns).ok_or(DurationError::TooLong)?;
    // Ignore digits after the 15th: they amount to less than a nanosecond, even for hours.
    let fraction = &fraction[..fraction.len().min(15)];
    let places = 10u128.pow(u32::try_from(fraction.len()).unwrap_or(15));
    let part = fraction.parse::<u128>().unwrap_or(0) * u128::from(unit_ns) / places;
    u64::try_from(part).ok().and_then(|part| ns.checked_add(part)).ok_or(DurationError::TooLong)
}

/// A duration as Go writes it, such as `1m30s` or `250ms`.
pub fn go_duration(time: Duration) -> String {
    let seconds = time.as_secs();
    if seconds < 60 {
        // Below a minute, Rust's `Debug` format equals Go's, except for zero.
        return if time.is_zero() { "0s".into() } else { format!("{time:?}") };
    }
    let hours = seconds / 3600;
    let minutes = seconds / 60 % 60;
    let rest = time - Duration::from_secs(seconds / 60 * 60);
    let rest = if rest.is_zero() { "0s".into() } else { format!("{}s", rest.as_secs_f64()) };
    if hours > 0 { format!("{hours}h{minutes}m{rest}") } else { format!("{minutes}m{rest}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn durations_in_gos_format() {
        for (text, ns) in [
            ("0", 0),
            ("10s", 10_000_000_000),
            ("1m30s", 90_000_000_000),
            ("500ms", 500_000_000),
            ("+1.5h", 5_400_000_000_000),
            (".5us", 500),
            ("1.µs", 1_000),
            ("1h0.000000001s", 3_600_000_000_001),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_nanos(ns)), "{text}");
        }
        for (text, error) in [
            ("", DurationError::Empty),
            ("+", DurationError::Empty),
            ("-1s", DurationError::Negative),
            ("10", DurationError::Unit),
            ("10 s", DurationError::Unit),
            ("10d", DurationError::Unit),
            ("s", DurationError::Number),
            (".s", DurationError::Number),
            ("1.2.3s", DurationError::Number),
            ("9999999h", DurationError::TooLong),
            ("99999999999999999999s", DurationError::TooLong),
        ] {
            assert_eq!(parse_duration(text), Err(error), "{text}");
        }
    }

    #[test]
    fn durations_as_go_writes_them() {
        for (ms, want) in [
            (0, "0s"),
            (250, "250ms"),
            (1500, "1.5s"),
            (10_000, "10s"),
            (60_000, "1m0s"),
            (90_500, "1m30.5s"),
            (3_600_000, "1h0m0s"),
        ] {
            assert_eq!(go_duration(Duration::from_millis(ms)), want);
        }
    }

    proptest! {
        #[test]
        fn any_duration_is_parsed(text in "([0-9.]{0,25}(ns|us|µs|ms|s|m|h|x|-)?){0,4}") {
            let _ = parse_duration(&text);
        }

        #[test]
        fn whole_durations_are_exact(h in 0u64..1000, m in 0u64..1000, ms in 0u64..100_000) {
            let want = Duration::from_millis((h * 3600 + m * 60) * 1000 + ms);
            prop_assert_eq!(parse_duration(&format!("{h}h{m}m{ms}ms")), Ok(want));
            let seconds = format!("{}.{:03}s", want.as_millis() / 1000, want.as_millis() % 1000);
            prop_assert_eq!(parse_duration(&seconds), Ok(want));
        }
    }
}
