//! Formats values as Go's package `fmt` does.

use crate::{Value, check_length};

/// Maximum width and precision.
const DIGITS_MAX: usize = 1_000;

/// Go's `%g`, with this many significant digits or as few as identify the number.
pub fn significant(number: f64, digits: Option<usize>) -> String {
    if number.is_infinite() {
        return if number > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    let digits = digits.map(|digits| digits.max(1));
    let rounded = digits.and_then(|it| format!("{number:.*e}", it - 1).parse().ok()).unwrap_or(number);
    let (text, exponent) = with_signed_exponent(&format!("{rounded:e}"));
    if (-4..digits.unwrap_or(6) as i64).contains(&exponent) { rounded.to_string() } else { text }
}

/// Escapes a value of a URL's query.
pub fn url_escape(text: &str) -> String {
    String::from_iter(form_urlencoded::byte_serialize(text.as_bytes()))
        .replace('*', "%2A")
        .replace("%7E", "~")
}

/// Spaces go between two values of which neither is a text.
pub(crate) fn print(values: &[Value]) -> String {
    let is_text = |at: usize| matches!(values[at], Value::Text(_));
    let space = |at| if at == 0 || is_text(at - 1) || is_text(at) { "" } else { " " };
    values.iter().enumerate().flat_map(|(at, value)| [space(at).into(), value.text()]).collect()
}

/// As in Go, a mistake shows in the text, such as `%!d(string=a)`.
pub(crate) fn printf(mut format: &str, values: &[Value]) -> Result<String, String> {
    let (mut out, mut next, mut is_indexed) = (String::new(), 0, false);
    while let Some((text, rest)) = format.split_once('%') {
        out.push_str(text);
        format = rest.trim_start_matches(['-', '+', '0', ' ', '#']);
        let flags = &rest[..rest.len() - format.len()];
        let width = take_size(&mut format, values, &mut next);
        let precision = format.strip_prefix('.').map(|rest| {
            format = rest;
            take_size(&mut format, values, &mut next)
        });
        if let Some(rest) = format.strip_prefix('[') {
            let (index, rest) = rest.split_once(']').ok_or("printf has [ without ]")?;
            (next, format, is_indexed) =
                (usize::from(index.parse::<u16>().unwrap_or(0).wrapping_sub(1)), rest, true);
        }
        let mut letters = format.chars();
        out.push_str(&match (letters.next(), values.get(next)) {
            (None, _) => "%!(NOVERB)".to_owned(),
            (Some('%'), _) => "%".to_owned(),
            (Some(verb), None) => format!("%!{verb}(MISSING)"),
            (Some(verb), Some(value)) => {
                next += 1;
                let apply = |verb| Some(pad(&convert(value, verb, flags, precision)?, value, flags, width));
                apply(verb).unwrap_or_else(|| {
                    format!("%!{verb}({}={})", value.type_name(), apply('v').unwrap_or_default())
                })
            }
        });
        format = letters.as_str();
        check_length(out.len())?;
    }
    out.push_str(format);
    if next < values.len() && !is_indexed {
        let extra = values[next..].iter().map(|value| format!("{}={}", value.type_name(), value.text()));
        out.push_str(&format!("%!(EXTRA {})", Vec::from_iter(extra).join(", ")));
    }
    Ok(out)
}

/// Consumes a width or precision, which `*` takes from the values.
fn take_size(format: &mut &str, values: &[Value], next: &mut usize) -> usize {
    if let Some(rest) = format.strip_prefix('*') {
        (*format, *next) = (rest, *next + 1);
        return values.get(*next - 1).map_or(0, Value::count).min(DIGITS_MAX);
    }
    let (digits, rest) = format.split_at(format.bytes().take_while(u8::is_ascii_digit).count());
    *format = rest;
    digits.parse().unwrap_or(0).min(DIGITS_MAX)
}

/// `None` if the verb is not for this type.
fn convert(value: &Value, verb: char, flags: &str, precision: Option<usize>) -> Option<String> {
    let (decimals, digits) = (precision.unwrap_or(6), precision.unwrap_or(0));
    let clipped = || String::from_iter(value.text().chars().take(precision.unwrap_or(usize::MAX)));
    let text = match (value, verb.to_ascii_lowercase()) {
        _ if verb == 'T' => return Some(value.type_name().to_owned()),
        (Value::Float(number), 'e' | 'f') if !number.is_finite() => significant(*number, None),
        (Value::Float(number), 'f') => format!("{number:.decimals$}"),
        (Value::Float(number), 'e') => with_signed_exponent(&format!("{number:.decimals$e}")).0,
        (Value::Float(number), 'g' | 'v') => significant(*number, precision),
        (Value::Integer(number), 'c') => char::from_u32(u32::try_from(*number).ok()?)?.to_string(),
        (Value::Integer(number), base) | (Value::Duration(number), base @ 'd') => {
            let (sign, size) = (if *number < 0 { "-" } else { "" }, number.unsigned_abs());
            match base {
                'd' | 'v' => format!("{sign}{size:0digits$}"),
                'x' if flags.contains('#') => format!("{sign}0x{size:0digits$x}"),
                'x' => format!("{sign}{size:0digits$x}"),
                'o' => format!("{sign}{size:0digits$o}"),
                'b' => format!("{sign}{size:0digits$b}"),
                _ => return None,
            }
        }
        (Value::Bool(truth), 't' | 'v') => truth.to_string(),
        (Value::Float(_) | Value::Bool(_), _) => return None,
        (Value::Text(text), 'x') => text.bytes().map(|byte| format!("{byte:02x}")).collect(),
        (_, 's' | 'v') => clipped(),
        (_, 'q') => serde_json::Value::from(clipped()).to_string(),
        _ => return None,
    };
    Some(if verb.is_ascii_uppercase() { text.to_ascii_uppercase() } else { text })
}

fn pad(text: &str, value: &Value, flags: &str, width: usize) -> String {
    let (sign, text) = match value {
        Value::Integer(_) | Value::Float(_) if text.starts_with(['-', '+']) => text.split_at(1),
        Value::Integer(_) | Value::Float(_) => {
            (["+", " "].into_iter().find(|it| flags.contains(it)).unwrap_or(""), text)
        }
        _ => ("", text),
    };
    let missing = width.saturating_sub(sign.len() + text.chars().count());
    match (flags.contains('-'), flags.contains('0')) {
        (true, _) => [sign, text, &" ".repeat(missing)].concat(),
        (false, true) => [sign, &"0".repeat(missing), text].concat(),
        (false, false) => [&" ".repeat(missing), sign, text].concat(),
    }
}

/// Turns `1e6` into `1e+06`, and also returns the exponent.
fn with_signed_exponent(text: &str) -> (String, i64) {
    let (mantissa, exponent) = text.split_once('e').unwrap_or((text, "0"));
    let exponent = exponent.parse().unwrap_or(0);
    (format!("{mantissa}e{exponent:+03}"), exponent)
}
