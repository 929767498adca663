//! Numbers, durations and sizes, as they are written in queries and in log lines.

/// How a text is read as a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    Number,
    /// A duration such as `1m30.5s`.
    Seconds,
    /// A size such as `1.5 KiB`.
    Bytes,
}

impl Unit {
    /// Reads a literal in a query.
    pub(crate) fn parse_literal(self, text: &str) -> Option<f64> {
        if self == Self::Seconds { seconds(text) } else { self.parse(text) }
    }

    /// Reads a value in a line.
    pub(crate) fn parse(self, text: &str) -> Option<f64> {
        match self {
            Self::Number => text.parse().ok().or_else(|| hexadecimal(text)),
            // Only queries have days, weeks and years.
            Self::Seconds => seconds(text).filter(|_| !text.contains(['d', 'w', 'y'])),
            Self::Bytes => bytes(text),
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Number => "number",
            Self::Seconds => "duration",
            Self::Bytes => "size",
        }
    }
}

/// A float such as `0x1.8p3`, which must have its exponent.
fn hexadecimal(text: &str) -> Option<f64> {
    let sign = if text.starts_with('-') { -1.0 } else { 1.0 };
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text).strip_prefix('0')?.strip_prefix(['x', 'X'])?;
    let (mantissa, exponent) = digits.split_once(['p', 'P'])?;
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let mantissa = u128::from_str_radix(&[whole, fraction].concat(), 16).ok()?;
    Some(
        sign * mantissa as f64
            * (f64::from(exponent.parse::<i16>().ok()?) - 4.0 * fraction.len() as f64).exp2(),
    )
}

fn seconds(text: &str) -> Option<f64> {
    let sign = if text.starts_with('-') { -1.0 } else { 1.0 };
    let (mut rest, mut total_ns) = (text.strip_prefix(['-', '+']).unwrap_or(text), 0.0);
    if rest == "0" {
        return Some(0.0);
    }
    loop {
        let (count, after) = split_number(rest)?;
        rest = after.trim_start_matches(char::is_alphabetic);
        let unit_ns = match &after[..after.len() - rest.len()] {
            "ns" => 1.0,
            "us" | "µs" | "μs" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3_600e9,
            "d" => 86_400e9,
            "w" => 604_800e9,
            "y" => 31_536_000e9,
            _ => return None,
        };
        // Whole nanoseconds make `0.3s` equal to `300ms`.
        total_ns += (count * unit_ns).round();
        if rest.is_empty() {
            return Some(sign * total_ns / 1e9);
        }
    }
}

fn bytes(text: &str) -> Option<f64> {
    let text = text.replace(',', "").to_ascii_lowercase();
    let (count, unit) = split_number(&text)?;
    let unit = unit.trim().strip_suffix('b').unwrap_or_else(|| unit.trim());
    let (prefix, base) = unit.strip_suffix('i').map_or((unit, 1_000_f64), |prefix| (prefix, 1_024.0));
    let (exponent, _) = (0..).zip(["", "k", "m", "g", "t", "p", "e"]).find(|(_, known)| *known == prefix)?;
    Some((count * base.powi(exponent)).floor())
}

fn split_number(text: &str) -> Option<(f64, &str)> {
    let rest = text.trim_start_matches(|letter: char| letter.is_ascii_digit() || letter == '.');
    Some((text[..text.len() - rest.len()].parse().ok()?, rest))
}
