//! Times and durations: Go's layouts, their methods, and the functions that convert them. Local time is UTC.

use jiff::{SignedDuration, Timestamp, ZonedDateTime, civil, fmt::strtime, tz::TimeZone};

use crate::Value;

/// The parts of Go's reference time and their `strftime` directives. Longer ones come before their prefixes.
const DIRECTIVES: &str = "January=%B Jan=%b Monday=%A Mon=%a MST=%Z _2006=_%Y 2006=%Y 002=%j Z07:00=%:z \
    Z0700=%z -07:00=%:z -0700=%z .000000000=%.9f .000000=%.6f .000=%.3f ,000=,%3f .999999999=%.f \
    .999999=%.6f .999=%.3f 01=%m 02=%d _2=%e 03=%I 04=%M 05=%S 06=%y 15=%H 1=%-m 2=%-d 3=%-I 4=%-M 5=%-S \
    PM=%p pm=%P %=%%";
/// Only this much of a layout is used.
const LAYOUT_PARTS_MAX: usize = 256;

/// `None` if the function is not about time.
pub(crate) fn call(name: &str, all: &[Value]) -> Option<Result<Value, String>> {
    let (first, last) = (all.first()?, all.last()?);
    let epoch = |unit| method(last, unit, &[]).map(|count| Value::from(&*count.text()));
    Some(match name {
        "unixEpoch" => epoch("Unix"),
        "unixEpochMillis" => epoch("UnixMilli"),
        "unixEpochNanos" => epoch("UnixNano"),
        "unixToTime" => {
            from_epoch(&last.text()).ok_or_else(|| format!("{:.40} is not a Unix time", last.text()))
        }
        "date" => match last {
            Value::Integer(seconds) => {
                method(&Value::time(seconds.saturating_mul(1_000_000_000)), "Format", &all[..1])
            }
            _ => method(last, "UTC", &[]).and_then(|time| method(&time, "Format", &all[..1])),
        },
        "toDate" | "toDateInZone" => {
            let zone = (all.len() == 3).then(|| TimeZone::get(&all[1].text()).ok()).flatten();
            // Go returns its zero time for a text that does not fit.
            parse(&first.text(), &last.text(), zone.unwrap_or(TimeZone::UTC))
                .or_else(|_| civil::date(1, 1, 1).to_zoned_datetime(TimeZone::UTC))
                .map(Value::from)
                .map_err(|error| error.to_string())
        }
        _ => return None,
    })
}

pub(crate) fn method(receiver: &Value, name: &str, arguments: &[Value]) -> Result<Value, String> {
    let result = match (receiver, name, arguments) {
        (Value::Time(_) | Value::Duration(_), "String", []) => Some(Value::from(&*receiver.text())),
        (Value::Time(time), ..) => time_method(time, name, arguments),
        (Value::Duration(ns), "Hours", []) => Some(Value::Float(*ns as f64 / 3_600e9)),
        (Value::Duration(ns), "Minutes", []) => Some(Value::Float(*ns as f64 / 60e9)),
        (Value::Duration(ns), "Seconds", []) => Some(Value::Float(*ns as f64 / 1e9)),
        (Value::Duration(ns), "Milliseconds", []) => Some(Value::Integer(ns / 1_000_000)),
        _ => None,
    };
    result.ok_or_else(|| format!("cannot evaluate {name:.40} of a {}", receiver.type_name()))
}

pub(crate) fn format(time: &ZonedDateTime, layout: &str) -> String {
    let mut out = String::new();
    for (part, directive) in parts(layout) {
        let text = strtime::format(directive, time).unwrap_or_else(|_| time.strftime("%z").to_string());
        out.push_str(match part {
            "Z07:00" | "Z0700" if time.offset().is_zero() => "Z",
            _ if part.starts_with(".9") => text.trim_end_matches('0').trim_end_matches('.'),
            _ => &text,
        });
    }
    out
}

pub(crate) fn format_duration(ns: i64) -> String {
    let (sign, ns) = (if ns < 0 { "-" } else { "" }, ns.unsigned_abs());
    let (minutes, seconds) = (ns / 60_000_000_000, (ns % 60_000_000_000) as f64 / 1e9);
    match (minutes, ns) {
        (_, 1..1_000) => format!("{sign}{ns}ns"),
        (_, 1_000..1_000_000) => format!("{sign}{}µs", ns as f64 / 1e3),
        (_, 1_000_000..1_000_000_000) => format!("{sign}{}ms", ns as f64 / 1e6),
        (0, _) => format!("{sign}{seconds}s"),
        (1..60, _) => format!("{sign}{minutes}m{seconds}s"),
        _ => format!("{sign}{}h{}m{seconds}s", minutes / 60, minutes % 60),
    }
}

fn time_method(time: &ZonedDateTime, name: &str, arguments: &[Value]) -> Option<Value> {
    let at = time.timestamp();
    Some(match (name, arguments) {
        ("Format", [layout]) => format(time, &layout.text()).into(),
        ("UTC" | "Local", []) => at.to_zoned_datetime(TimeZone::UTC).into(),
        ("Add", [ns]) => time.checked_add(SignedDuration::from_nanos(ns.integer())).ok()?.into(),
        ("Sub", [Value::Time(other)]) => {
            Value::Duration(time.duration_since(other).as_nanos().try_into().ok()?)
        }
        ("Before", [Value::Time(other)]) => Value::Bool(at < other.timestamp()),
        ("After", [Value::Time(other)]) => Value::Bool(at > other.timestamp()),
        ("Unix", []) => Value::Integer(at.as_second()),
        ("UnixMilli", []) => Value::Integer(at.as_millisecond()),
        ("UnixMicro", []) => Value::Integer(at.as_microsecond()),
        ("UnixNano", []) => Value::Integer(at.as_nanosecond() as i64),
        ("Year", []) => Value::Integer(time.year().into()),
        ("Month", []) => format(time, "January").into(),
        ("Weekday", []) => format(time, "Monday").into(),
        ("Day", []) => Value::Integer(time.day().into()),
        ("Hour", []) => Value::Integer(time.hour().into()),
        ("Minute", []) => Value::Integer(time.minute().into()),
        ("Second", []) => Value::Integer(time.second().into()),
        _ => return None,
    })
}

/// The number of digits decides the unit.
fn from_epoch(text: &str) -> Option<Value> {
    let unit_ns = match text.len() {
        5 => 86_400_000_000_000,
        digits @ (10 | 13 | 16 | 19) => 10_i128.pow(19 - digits as u32),
        _ => return None,
    };
    Some(
        Timestamp::from_nanosecond(text.parse::<i128>().ok()? * unit_ns)
            .ok()?
            .to_zoned_datetime(TimeZone::UTC)
            .into(),
    )
}

fn parse(layout: &str, text: &str, mut zone: TimeZone) -> Result<ZonedDateTime, jiff::Error> {
    let mut pattern = String::new();
    for (part, directive) in parts(layout) {
        let utc = match part {
            "Z07:00" | "Z0700" => Some("Z").filter(|name| text.contains(name)),
            "MST" => ["UTC", "GMT"].into_iter().find(|name| text.contains(name)),
            _ => None,
        };
        zone = if utc.is_some() { TimeZone::UTC } else { zone };
        pattern.push_str(match directive {
            // A fraction may follow the seconds even if the layout has none.
            "%S" => "%S%.f",
            _ if directive.starts_with("%.") => "",
            _ => utc.unwrap_or(directive),
        });
    }
    let found = strtime::parse(pattern, text)?;
    let date =
        civil::Date::new(found.year().unwrap_or(0), found.month().unwrap_or(1), found.day().unwrap_or(1))?;
    date.to_datetime(found.to_time()?).to_zoned_datetime(found.offset().map_or(zone, TimeZone::fixed))
}

/// The parts of a layout with their directives. Any other character is its own directive.
fn parts(mut layout: &str) -> impl Iterator<Item = (&str, &str)> {
    let next = move || {
        let letter = &layout[..layout.chars().next()?.len_utf8()];
        let mut known = DIRECTIVES.split(' ').filter_map(|pair| pair.split_once('='));
        let found = known.find(|(part, _)| layout.starts_with(part)).unwrap_or((letter, letter));
        layout = &layout[found.0.len()..];
        Some(found)
    };
    std::iter::from_fn(next).take(LAYOUT_PARTS_MAX)
}
