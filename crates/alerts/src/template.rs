//! The part of Go's template language that labels and annotations commonly use: `$labels`, `$value`, and
//! pipelines of formatting functions. There are no conditions, loops, variables or queries.

use crate::Labels;

/// Longer results are truncated.
const TEXT_BYTES_MAX: usize = 2_048;
/// Maximum precision in `printf`.
const DIGITS_MAX: usize = 17;

#[derive(Clone)]
enum Value {
    Number(f64),
    Text(String),
}

/// Expands a template. Unsupported actions stay as they are written.
pub fn expand(template: &str, labels: &Labels, value: f64) -> String {
    expand_reporting(template, labels, value).0
}

/// Fails if a template has an unsupported action.
pub(crate) fn check(template: &str) -> Result<(), String> {
    let unsupported = expand_reporting(template, &Labels::new(), 0.0).1;
    unsupported.map_or(Ok(()), |action| Err(format!("the template action {action} is not supported")))
}

/// Formats a number as briefly as possible without rounding it.
pub(crate) fn number(value: f64) -> String {
    match value.abs() {
        f64::INFINITY => if value > 0.0 { "+Inf" } else { "-Inf" }.to_owned(),
        size if size >= 1e21 || (size > 0.0 && size < 1e-4) => format!("{value:e}"),
        _ => value.to_string(),
    }
}

/// Also returns the first unsupported action.
fn expand_reporting<'a>(mut rest: &'a str, labels: &Labels, value: f64) -> (String, Option<&'a str>) {
    let (mut text, mut unsupported) = (String::new(), None);
    while let Some(start) = rest.find("{{").filter(|_| text.len() < TEXT_BYTES_MAX) {
        let Some(length) = rest[start + 2..].find("}}") else {
            unsupported.get_or_insert("{{ without }}");
            break;
        };
        let (before, action) = (&rest[..start], &rest[start..start + length + 4]);
        let inner = &action[2..action.len() - 2];
        rest = &rest[start + action.len()..];
        text.push_str(if inner.starts_with("- ") { before.trim_end() } else { before });
        rest = if inner.ends_with(" -") { rest.trim_start() } else { rest };
        match pipeline(inner.trim_start_matches("- ").trim_end_matches(" -"), labels, value) {
            Some(result) => text.push_str(&result.into_text()),
            None => {
                unsupported.get_or_insert(action);
                text.push_str(action);
            }
        }
    }
    text.push_str(rest);
    text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
    (text, unsupported)
}

fn pipeline(action: &str, labels: &Labels, value: f64) -> Option<Value> {
    let label = |name: &str| Value::Text(labels.get(name).cloned().unwrap_or_default());
    let operand = |word: &str| match word {
        "$value" | ".Value" => Some(Value::Number(value)),
        "$labels" | ".Labels" => {
            let pairs: Vec<_> = labels.iter().map(|(name, value)| format!("{name}:{value}")).collect();
            Some(Value::Text(format!("map[{}]", pairs.join(" "))))
        }
        _ => match word.strip_prefix("$labels.").or_else(|| word.strip_prefix(".Labels.")) {
            Some(name) => Some(label(name)),
            None => unquote(word).map(|text| Value::Text(text.to_owned())),
        },
    };
    let mut result = None;
    for command in words(action)?.split(|word| *word == "|") {
        result = Some(match (command, result) {
            ([word], None) => operand(word)?,
            (["index", "$labels" | ".Labels", name], None) => label(unquote(name)?),
            (["printf", format, word], None) => printf(unquote(format)?, operand(word)?)?,
            (["printf", format], Some(piped)) => printf(unquote(format)?, piped)?,
            ([function, word], None) => call(function, operand(word)?)?,
            ([function], Some(piped)) => call(function, piped)?,
            _ => return None,
        });
    }
    result
}

/// Splits an action into strings, pipes and other words.
fn words(action: &str) -> Option<Vec<&str>> {
    let (mut words, mut rest) = (Vec::new(), action.trim_start());
    while let Some(first) = rest.chars().next() {
        let length = match first {
            '|' => 1,
            '"' | '`' => rest[1..].find(first)? + 2,
            _ => rest.find(|letter: char| letter.is_whitespace() || letter == '|').unwrap_or(rest.len()),
        };
        words.push(&rest[..length]);
        rest = rest[length..].trim_start();
    }
    Some(words)
}

fn unquote(word: &str) -> Option<&str> {
    let plain = word.strip_prefix('"').and_then(|it| it.strip_suffix('"')).filter(|it| !it.contains('\\'));
    plain.or_else(|| word.strip_prefix('`')?.strip_suffix('`'))
}

fn call(function: &str, argument: Value) -> Option<Value> {
    let number = argument.to_number();
    Some(Value::Text(match function {
        "humanize" if number != 0.0 && number.abs() < 1.0 => scaled(number, 0.001, &["m", "u", "n", "p"]),
        "humanize" => scaled(number, 1_000.0, &["k", "M", "G", "T", "P", "E"]),
        "humanize1024" => scaled(number, 1_024.0, &["ki", "Mi", "Gi", "Ti", "Pi", "Ei"]),
        "humanizePercentage" => significant(number * 100.0, 4) + "%",
        "humanizeDuration" => duration(number),
        "toUpper" => argument.into_text().to_uppercase(),
        "toLower" => argument.into_text().to_lowercase(),
        _ => return None,
    }))
}

/// Formats one value with `%s`, `%v`, `%.Nf` or `%.Ng`.
fn printf(format: &str, argument: Value) -> Option<Value> {
    let (mut text, mut rest, mut argument) = (String::new(), format, Some(argument));
    while let Some((before, after)) = rest.split_once('%') {
        let end = after.find(|letter: char| !letter.is_ascii_digit() && letter != '.')?;
        let digits = match &after[..end] {
            "" => 6,
            precision => precision.trim_start_matches('0').strip_prefix('.')?.parse().ok()?,
        };
        let digits = usize::min(digits, DIGITS_MAX);
        text.push_str(before);
        text.push_str(&match after.as_bytes()[end] {
            b'%' => "%".to_owned(),
            b's' | b'v' => argument.take()?.into_text(),
            b'f' => format!("{:.digits$}", argument.take()?.to_number()),
            b'g' => significant(argument.take()?.to_number(), digits),
            _ => return None,
        });
        rest = &after[end + 1..];
    }
    Some(Value::Text(text + rest))
}

/// Divides by `step` until the value is between 1 and the next step, and appends the prefix for that.
fn scaled(mut value: f64, step: f64, prefixes: &[&str]) -> String {
    let mut chosen = "";
    for prefix in prefixes {
        let is_in_range = if step > 1.0 { value.abs() < step } else { value.abs() >= 1.0 };
        if is_in_range || !value.is_finite() {
            break;
        }
        (value, chosen) = (value / step, prefix);
    }
    significant(value, 4) + chosen
}

fn significant(value: f64, digits: usize) -> String {
    number(format!("{value:.*e}", digits.saturating_sub(1)).parse().unwrap_or(value))
}

fn duration(seconds: f64) -> String {
    if seconds == 0.0 || !seconds.is_finite() || (1.0..60.0).contains(&seconds.abs()) {
        return significant(seconds, 4) + "s";
    }
    if seconds.abs() < 1.0 {
        return scaled(seconds, 0.001, &["m", "u", "n"]) + "s";
    }
    let whole = seconds.abs() as u64;
    let parts = [(whole / 86_400, 'd'), (whole / 3_600 % 24, 'h'), (whole / 60 % 60, 'm'), (whole % 60, 's')];
    let parts = parts.iter().skip_while(|(count, _)| *count == 0);
    let parts: Vec<_> = parts.map(|(count, unit)| format!("{count}{unit}")).collect();
    format!("{}{}", if seconds < 0.0 { "-" } else { "" }, parts.join(" "))
}

impl Value {
    fn to_number(&self) -> f64 {
        match self {
            Self::Number(number) => *number,
            Self::Text(text) => text.parse().unwrap_or(f64::NAN),
        }
    }

    fn into_text(self) -> String {
        match self {
            Self::Number(value) => number(value),
            Self::Text(text) => text,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supported_actions_are_expanded() {
        let labels = [("job", "api"), ("k8s.app", "{{ $value }}")].map(|(a, b)| (a.into(), b.into())).into();
        for (template, value, expected) in [
            ("{{ $labels.job }}: {{$value}}{{ $labels.none }}", 1.5, "api: 1.5"),
            ("{{ .Labels.job | toUpper }} {{ .Value }}", f64::INFINITY, "API +Inf"),
            ("{{ index $labels \"k8s.app\" }}", 0.0, "{{ $value }}"),
            ("{{ $labels }}", 0.0, "map[job:api k8s.app:{{ $value }}]"),
            ("a {{- $value -}} b", 1e-7, "a1e-7b"),
            ("{{ $value | humanize }} {{ humanize1024 $value }}", 1_234_567.0, "1.235M 1.177Mi"),
            ("{{ $value|humanize }} {{ $value | humanizeDuration }}", 0.012_5, "12.5m 12.5ms"),
            ("{{ $value | humanizePercentage }}", 0.123_456, "12.35%"),
            ("{{ $value | humanizeDuration }}", 3_601.5, "1h 0m 1s"),
            ("{{ printf \"%.2f%% | é\" $value }} {{ $value | printf `%.2g` }}", 12.345_6, "12.35% | é 12"),
        ] {
            assert_eq!(check(template), Ok(()));
            assert_eq!(expand(template, &labels, value), expected);
        }
    }

    #[test]
    fn unsupported_actions_stay_as_written() {
        for template in
            ["{{ if $value }}a{{ end }}", "a {{ $value", "{{}}", "{{ \" }}", "{{ printf `%é` . }}"]
        {
            assert!(check(template).is_err(), "{template}");
            assert_eq!(expand(template, &Labels::new(), 1.0), template);
        }
    }

    #[test]
    fn long_results_are_truncated() {
        let labels = [("a".to_owned(), "€".repeat(300))].into();
        assert_eq!(expand(&"{{ $labels.a }}".repeat(1_000), &labels, 0.0), "€".repeat(TEXT_BYTES_MAX / 3));
    }
}
