//! Parses integers that are quoted or, if the key has a unit suffix, include a unit.

/// A quantity and its units. Sizes are multiples of the smallest unit.
struct Measure {
    /// Key suffixes, each with the size and name of its unit.
    keys: &'static [(&'static str, i128, &'static str)],
    /// Value suffixes in lowercase, with the size of their unit.
    units: &'static [(&'static [&'static str], i128)],
}

const MEASURES: [Measure; 3] = [
    Measure {
        keys: &[
            ("_us", 1, "microseconds"),
            ("_ms", 1000, "milliseconds"),
            ("_s", 1_000_000, "seconds"),
        ],
        units: &[
            (&["us", "µs", "μs"], 1),
            (&["ms"], 1000),
            (&["s", "sec", "secs", "second", "seconds"], 1_000_000),
            (&["m", "min", "mins", "minute", "minutes"], 60_000_000),
            (&["h", "hour", "hours"], 3_600_000_000),
            (&["d", "day", "days"], 86_400_000_000),
        ],
    },
    // kB, MB and GB are not accepted, because they can mean powers of either 1000 or 1024.
    Measure {
        keys: &[("_kib", 1, "KiB"), ("_mib", 1 << 10, "MiB")],
        units: &[
            (&["k", "kib"], 1),
            (&["m", "mib"], 1 << 10),
            (&["g", "gib"], 1 << 20),
            (&["t", "tib"], 1 << 30),
        ],
    },
    Measure {
        keys: &[("_bps", 1, "bit/s"), ("_mbit", 1_000_000, "Mbit/s")],
        units: &[
            (&["bit", "bit/s"], 1),
            (&["k", "kbit", "kbit/s"], 1000),
            (&["m", "mbit", "mbit/s"], 1_000_000),
            (&["g", "gbit", "gbit/s"], 1_000_000_000),
        ],
    },
];

/// The unit given by a key's suffix.
struct Unit {
    measure: &'static Measure,
    size: i128,
    name: &'static str,
}

/// Returns the name of a key's unit, such as `seconds` for `idle_timeout_s`.
#[must_use]
pub fn unit_of(key: &str) -> Option<&'static str> {
    unit(key).map(|unit| unit.name)
}

fn unit(key: &str) -> Option<Unit> {
    // A rate such as `connections_per_s` ends in `_s` but is not a duration.
    if key.ends_with("_per_s") {
        return None;
    }
    MEASURES.iter().find_map(|measure| {
        let (_, size, name) = measure.keys.iter().find(|(end, ..)| key.ends_with(end))?;
        Some(Unit { measure, size: *size, name })
    })
}

/// Returns whether `key` is `name` followed by a unit suffix.
pub(super) fn has_unit(key: &str, name: &str) -> bool {
    let unit = key.strip_prefix(name);
    unit.is_some_and(|unit| {
        MEASURES.iter().any(|measure| measure.keys.iter().any(|(end, ..)| *end == unit))
    })
}

/// Parses `text` as an integer in the unit of `key`.
pub(super) fn read(key: &str, text: &str) -> Result<i128, String> {
    if let Ok(number) = text.trim().parse() {
        return Ok(number);
    }
    let Some(Unit { measure, size, name }) = unit(key) else {
        return match sum(text, &[], 1) {
            Some((number, divisor)) if number % divisor == 0 => Ok(number / divisor),
            Some(_) => Err(format!("{} is not an integer", text.trim())),
            None => Err(format!("\"{text}\" is not an integer; use digits only")),
        };
    };
    match sum(text, measure.units, size) {
        Some((number, divisor)) if number % (divisor * size) == 0 => Ok(number / (divisor * size)),
        Some(_) => Err(format!("{} is not a whole number of {name}", text.trim())),
        None => Err(format!("\"{text}\" is not a valid number of {name}; use digits only")),
    }
}

/// Sums terms such as `1h 30min` and returns the result as a numerator and a denominator. A number without a unit is
/// multiplied by `default_size`.
fn sum(text: &str, units: &[(&[&str], i128)], default_size: i128) -> Option<(i128, i128)> {
    // Limit the number of decimal digits so that the sum cannot overflow.
    const DIVISOR: i128 = 1_000_000_000;
    let mut rest = text.trim();
    let mut sum: i128 = 0;
    while !rest.is_empty() {
        let digits = rest.find(|ch: char| !ch.is_ascii_digit()).unwrap_or(rest.len());
        let (whole, tail) = rest.split_at(digits);
        let (decimals, tail) = match tail.strip_prefix('.') {
            Some(tail) => {
                let digits = tail.find(|ch: char| !ch.is_ascii_digit());
                tail.split_at(digits.unwrap_or(tail.len()))
            }
            None => ("", tail),
        };
        let tail = tail.trim_start();
        let end = tail.find(|ch: char| ch.is_ascii_digit() || ch.is_whitespace());
        let (unit, tail) = tail.split_at(end.unwrap_or(tail.len()));
        if !(1..=18).contains(&whole.len()) || decimals.len() > 9 {
            return None;
        }
        let size = match unit.to_lowercase().as_str() {
            "" if rest.len() == text.trim().len() && tail.is_empty() => default_size,
            unit => units.iter().find(|(words, _)| words.contains(&unit))?.1,
        };
        let number: i128 = format!("{whole}{decimals:0<9}").parse().ok()?;
        sum = sum.checked_add(number.checked_mul(size)?)?;
        rest = tail.trim_start();
    }
    (!text.trim().is_empty()).then_some((sum, DIVISOR))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exact_unit_conversions_are_accepted() {
        for (key, text, number) in [
            ("port", "5432", 5432),
            ("port", " 5432 ", 5432),
            ("port", "5432.0", 5432),
            ("weight", "-1", -1),
            ("check_every_ms", "2s", 2000),
            ("check_every_ms", "500", 500),
            ("check_every_ms", "1.5 s", 1500),
            ("idle_timeout_s", "1h", 3600),
            ("idle_timeout_s", "1h 30min", 5400),
            ("idle_timeout_s", "3000ms", 3),
            ("buffer_mib", "2 GiB", 2048),
            ("buffer_mib", "512M", 512),
            ("handover_mbit", "10 Gbit/s", 10_000),
            ("rate_bps", "10M", 10_000_000),
        ] {
            assert_eq!(read(key, text), Ok(number), "{key} = {text}");
        }
    }

    #[test]
    fn inexact_values_are_rejected_with_the_unit() {
        for (key, text, message) in [
            ("idle_timeout_s", "1500ms", "1500ms is not a whole number of seconds"),
            ("weight", "0.5", "0.5 is not an integer"),
            ("port", "https", "\"https\" is not an integer"),
            ("port", "80s", "\"80s\" is not an integer"),
            ("connections_per_s", "2m", "\"2m\" is not an integer"),
            ("check_every_ms", "soon", "\"soon\" is not a valid number of milliseconds"),
            ("check_every_ms", "1 2s", "is not a valid number of milliseconds"),
            ("check_every_ms", "", "is not a valid number of milliseconds"),
            ("buffer_mib", "512MB", "\"512MB\" is not a valid number of MiB"),
            ("idle_timeout_s", "99999999999999999999999999d", "is not a valid number of seconds"),
        ] {
            let error = read(key, text).unwrap_err();
            assert!(error.contains(message), "{key} = {text}: {error}");
        }
    }
}
