//! The values and functions of templates. Those that can grow a string check its length first.

use std::{borrow::Cow, collections::BTreeSet};

use metaflow_query::language::{Captures, Regex, SearchGuard};

use crate::{pipeline::entry::Entry, units::Unit};

/// Maximum length of a value: twice the longest line that is stored.
const BYTES_MAX: usize = 512 << 10;
/// Maximum matches of a regular expression in a value. Finding each may take a pass over all of it.
const MATCHES_MAX: usize = 1_000;

/// The minimum and maximum number of arguments, and the functions that take them.
const SIGNATURES: [(usize, usize, &str); 7] = [
    (0, 0, "__line__ __timestamp__"),
    (1, 1, "lower upper title trim ToLower ToUpper TrimSpace len not int float64 ceil floor"),
    (1, 1, "bytes duration duration_seconds unixEpoch unixEpochMillis unixEpochNanos"),
    (2, 2, "trimAll trimPrefix trimSuffix trunc alignLeft alignRight repeat contains hasPrefix hasSuffix"),
    (2, 2, "default ne lt le gt ge sub div mod round count"),
    (3, 3, "replace substr regexReplaceAll regexReplaceAllLiteral"),
    (1, usize::MAX, "printf eq and or add mul min max addf subf mulf divf minf maxf"),
];

#[derive(Debug, Clone, PartialEq, PartialOrd)]
pub(super) enum Value {
    Text(String),
    Integer(i64),
    Float(f64),
    Bool(bool),
    /// Unix nanoseconds.
    Time(i64),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Function {
    pub(super) name: &'static str,
    count_min: usize,
    count_max: usize,
}

pub(super) fn check_length(bytes: usize) -> Result<(), String> {
    if bytes > BYTES_MAX { Err(format!("the text exceeds {} KiB", BYTES_MAX >> 10)) } else { Ok(()) }
}

impl Value {
    pub(super) fn text(&self) -> Cow<'_, str> {
        match self {
            Self::Text(text) => text.into(),
            Self::Integer(number) => number.to_string().into(),
            Self::Float(number) => number.to_string().into(),
            Self::Bool(truth) => truth.to_string().into(),
            Self::Time(ns) => {
                let time = jiff::Timestamp::from_nanosecond((*ns).into()).unwrap_or_default();
                time.strftime("%F %T%.f +0000 UTC").to_string().into()
            }
        }
    }

    pub(super) fn is_true(&self) -> bool {
        match self {
            Self::Text(text) => !text.is_empty(),
            other => other.float() != 0.0,
        }
    }

    /// 0 if it is not a number.
    fn float(&self) -> f64 {
        match self {
            Self::Text(text) => text.parse().unwrap_or(0.0),
            Self::Float(number) => *number,
            other => other.integer() as f64,
        }
    }

    /// 0 if it is not a number.
    fn integer(&self) -> i64 {
        match self {
            Self::Text(text) => text.parse().unwrap_or(0),
            Self::Integer(number) | Self::Time(number) => *number,
            Self::Float(number) => *number as i64,
            Self::Bool(truth) => (*truth).into(),
        }
    }

    fn count(&self) -> usize {
        usize::try_from(self.integer()).unwrap_or(0)
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl Function {
    pub(super) fn find(name: &str) -> Option<Self> {
        SIGNATURES.into_iter().find_map(|(count_min, count_max, names)| {
            Some(Self { name: names.split(' ').find(|known| *known == name)?, count_min, count_max })
        })
    }

    pub(super) fn accepts(self, count: usize) -> bool {
        (self.count_min..=self.count_max).contains(&count)
    }

    pub(super) fn takes_regex(self) -> bool {
        self.name.starts_with("regex") || self.name == "count"
    }

    pub(super) fn call(
        self,
        all: &[Value],
        regex: Option<&Regex>,
        entry: &Entry,
        guard: &SearchGuard<'_>,
    ) -> Result<Value, String> {
        let name = self.name;
        let (Some(first), Some(last)) = (all.first(), all.last()) else {
            return Ok(if name == "__line__" {
                entry.line.as_str().into()
            } else {
                Value::Time(entry.time_ns)
            });
        };
        let value = match (name, regex) {
            ("count", Some(regex)) => Value::Integer(matches(regex, &last.text(), guard)?.len() as i64),
            (_, Some(regex)) => {
                replace_matches(regex, &all[1].text(), &last.text(), name.ends_with("Literal"), guard)?
            }
            ("default", _) => if last.is_true() { last } else { first }.clone(),
            ("and", _) => all.iter().find(|value| !value.is_true()).unwrap_or(last).clone(),
            ("or", _) => all.iter().find(|value| value.is_true()).unwrap_or(last).clone(),
            ("not", _) => Value::Bool(!first.is_true()),
            ("eq" | "ne" | "lt" | "le" | "gt" | "ge", _) => Value::Bool(compare(name, first, &all[1..])?),
            ("printf", _) => Value::Text(printf(&first.text(), &all[1..])?),
            _ => match number(name, first, &all[1..]) {
                Some(number) => number?,
                None => string(name, all, &first.text(), &last.text())?,
            },
        };
        check_length(value.text().len()).map(|()| value)
    }
}

fn compare(name: &str, left: &Value, others: &[Value]) -> Result<bool, String> {
    if others.iter().any(|other| std::mem::discriminant(other) != std::mem::discriminant(left)) {
        return Err(format!("{name} needs values of one type; convert labels with int or float64"));
    }
    Ok(others.iter().any(|right| match name {
        "eq" => left == right,
        "ne" => left != right,
        "lt" => left < right,
        "le" => left <= right,
        "gt" => left > right,
        _ => left >= right,
    }))
}

/// `None` if the function is not about numbers.
fn number(name: &str, first: &Value, rest: &[Value]) -> Option<Result<Value, String>> {
    let integers = |apply: fn(i64, i64) -> Option<i64>| {
        let result = rest.iter().map(Value::integer).try_fold(first.integer(), apply);
        result.map(Value::Integer).ok_or_else(|| format!("{name} overflows or divides by zero"))
    };
    let floats = |apply: fn(f64, f64) -> f64| {
        Ok(Value::Float(rest.iter().map(Value::float).fold(first.float(), apply)))
    };
    let parse = |unit: Unit| {
        let text = first.text();
        unit.parse(&text).map(Value::Float).ok_or_else(|| crate::pipeline::not_a(unit, &text))
    };
    let epoch = |unit_ns: i64| Ok(Value::Text((first.integer() / unit_ns).to_string()));
    Some(match name {
        "int" | "add" => integers(i64::checked_add),
        "sub" => integers(i64::checked_sub),
        "mul" => integers(i64::checked_mul),
        "div" => integers(i64::checked_div),
        "mod" => integers(i64::checked_rem),
        "min" => integers(|left, right| Some(left.min(right))),
        "max" => integers(|left, right| Some(left.max(right))),
        "float64" | "addf" => floats(|left, right| left + right),
        "subf" => floats(|left, right| left - right),
        "mulf" => floats(|left, right| left * right),
        "divf" => floats(|left, right| left / right),
        "minf" => floats(f64::min),
        "maxf" => floats(f64::max),
        "round" => floats(|value, digits| (value * 10_f64.powf(digits)).round() / 10_f64.powf(digits)),
        "ceil" => Ok(Value::Float(first.float().ceil())),
        "floor" => Ok(Value::Float(first.float().floor())),
        "bytes" => parse(Unit::Bytes),
        "duration" | "duration_seconds" => parse(Unit::Seconds),
        "unixEpoch" => epoch(1_000_000_000),
        "unixEpochMillis" => epoch(1_000_000),
        "unixEpochNanos" => epoch(1),
        _ => return None,
    })
}

/// Applies a function whose last argument is `text`.
fn string(name: &str, all: &[Value], first: &str, text: &str) -> Result<Value, String> {
    let slice = |start, end: usize| text.chars().take(end).skip(start).collect::<String>();
    let (count, length) = (all[0].count(), text.chars().count());
    let padding = || check_length(count).map(|()| " ".repeat(count.saturating_sub(length)));
    Ok(Value::Text(match name {
        "contains" => return Ok(Value::Bool(text.contains(first))),
        "hasPrefix" => return Ok(Value::Bool(text.starts_with(first))),
        "hasSuffix" => return Ok(Value::Bool(text.ends_with(first))),
        "len" => return Ok(Value::Integer(text.len() as i64)),
        "lower" | "ToLower" => text.to_lowercase(),
        "upper" | "ToUpper" => text.to_uppercase(),
        "title" => {
            text.split_inclusive(|it: char| !it.is_alphanumeric() && it != '_').map(capitalize).collect()
        }
        "trim" | "TrimSpace" => text.trim().to_owned(),
        "trimAll" => {
            let letters: BTreeSet<char> = first.chars().collect();
            text.trim_matches(|letter| letters.contains(&letter)).to_owned()
        }
        "trimPrefix" => text.strip_prefix(first).unwrap_or(text).to_owned(),
        "trimSuffix" => text.strip_suffix(first).unwrap_or(text).to_owned(),
        "trunc" if all[0].integer() < 0 => {
            slice(length.saturating_add_signed(all[0].integer().try_into().unwrap_or(isize::MIN)), length)
        }
        "trunc" => slice(0, count),
        "substr" => slice(count, if all[1].integer() < 0 { length } else { all[1].count() }),
        "alignLeft" => slice(0, count) + &padding()?,
        "alignRight" => padding()? + &slice(length.saturating_sub(count), length),
        "repeat" => check_length(count.saturating_mul(text.len().max(1))).map(|()| text.repeat(count))?,
        _ => {
            let new = all[1].text();
            check_length(text.matches(first).count().saturating_mul(new.len()))?;
            text.replace(first, &new)
        }
    }))
}

fn capitalize(word: &str) -> String {
    word.chars().take(1).flat_map(char::to_uppercase).chain(word.chars().skip(1)).collect()
}

fn matches<'a>(regex: &Regex, text: &'a str, guard: &SearchGuard<'_>) -> Result<Vec<Captures<'a>>, String> {
    let all = regex.all_captures(text, MATCHES_MAX + 1, guard);
    if all.len() > MATCHES_MAX { Err(format!("more than {MATCHES_MAX} matches")) } else { Ok(all) }
}

fn replace_matches(
    regex: &Regex,
    text: &str,
    new: &str,
    is_literal: bool,
    guard: &SearchGuard<'_>,
) -> Result<Value, String> {
    let (mut out, mut end, references) = (String::new(), 0, new.matches('$').count());
    for captures in matches(regex, text, guard)? {
        let Some(whole) = captures.get(0) else { continue };
        check_length(out.len().saturating_add(references.saturating_mul(whole.len())))?;
        out.push_str(&text[end..whole.start()]);
        if is_literal {
            out.push_str(new);
        } else {
            captures.expand(new, &mut out);
        }
        end = whole.end();
    }
    Ok(Value::Text(out + &text[end..]))
}

/// Supports the verbs `s`, `v`, `q`, `d` and `f`, with the flags `-` and `0`, a width and a precision.
fn printf(mut format: &str, values: &[Value]) -> Result<String, String> {
    let (mut out, mut values) = (String::new(), values.iter());
    while let Some((text, rest)) = format.split_once('%') {
        out.push_str(text);
        let mut letters =
            rest.trim_start_matches(|it: char| it.is_ascii_digit() || "-.".contains(it)).chars();
        let (flags, verb) = (&rest[..rest.len() - letters.as_str().len()], letters.next());
        format = letters.as_str();
        if verb == Some('%') {
            out.push('%');
            continue;
        }
        let (width, precision) = flags.split_once('.').unwrap_or((flags, ""));
        // Rust's formatting panics on larger numbers.
        let number = |text: &str| text.parse::<u16>().ok().map(|it| usize::from(it).min(1_000));
        let (width, precision) = (number(width.trim_start_matches('-')).unwrap_or(0), number(precision));
        let value = values.next().ok_or("printf has too few arguments")?;
        let text = match verb {
            Some('s' | 'v') => value.text().chars().take(precision.unwrap_or(usize::MAX)).collect(),
            Some('q') => serde_json::Value::from(value.text()).to_string(),
            Some('d') => value.integer().to_string(),
            Some('f') => format!("{:.*}", precision.unwrap_or(6), value.float()),
            _ => return Err("printf supports %s, %v, %q, %d and %f".to_owned()),
        };
        out.push_str(&match flags.chars().next() {
            Some('-') => format!("{text:<width$}"),
            Some('0') => format!("{text:0>width$}"),
            _ => format!("{text:>width$}"),
        });
        check_length(out.len())?;
    }
    Ok(out + format)
}
