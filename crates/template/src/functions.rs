//! The functions of all dialects: Go's own, and those of Loki and Prometheus that need only their arguments.

mod strings;

use metaflow_query::language::{Captures, Regex, SearchGuard};

use crate::{Signature, Value, check_length, format, time};

/// Calls the method that its second argument names. Templates cannot write this name.
pub(crate) const METHOD: &str = ".";
/// Maximum matches of a regular expression in a value. Finding each may take a pass over all of it.
const MATCHES_MAX: usize = 1_000;

pub(crate) const SIGNATURES: &[Signature] = &[
    (1, 1, "lower upper title trim toLower toUpper ToLower ToUpper TrimSpace len not int float64 ceil floor"),
    (1, 1, "b64enc b64dec urlencode urldecode urlQueryEscape fromJson"),
    (1, 1, "unixEpoch unixEpochMillis unixEpochNanos unixToTime"),
    (2, 2, "trimAll trimPrefix trimSuffix trunc alignLeft alignRight repeat contains hasPrefix hasSuffix"),
    (2, 2, "Trim TrimLeft TrimRight TrimPrefix TrimSuffix indent nindent"),
    (2, 2, "ne lt le gt ge sub div mod count match date toDate"),
    (1, 2, "default"),
    (1, 3, "slice"),
    (2, 3, "round"),
    (3, 3, "replace substr regexReplaceAll regexReplaceAllLiteral reReplaceAll toDateInZone"),
    (4, 4, "Replace"),
    (0, usize::MAX, "print println urlquery html js"),
    (1, usize::MAX, "printf index and or add mul min max addf subf mulf divf minf maxf"),
    (2, usize::MAX, "eq"),
];

/// Whether the first argument is a regular expression. Such functions go to [`search`].
pub(crate) fn takes_regex(name: &str) -> bool {
    matches!(name, "count" | "match" | "reReplaceAll" | "regexReplaceAll" | "regexReplaceAllLiteral")
}

pub(crate) fn call(name: &str, all: &[Value]) -> Result<Value, String> {
    Ok(match (name, all) {
        (METHOD, [receiver, method, rest @ ..]) => time::method(receiver, &method.text(), rest)?,
        ("print", _) => format::print(all).into(),
        ("println", _) => (Vec::from_iter(all.iter().map(Value::text)).join(" ") + "\n").into(),
        ("printf", [pattern, rest @ ..]) => format::printf(&pattern.text(), rest)?.into(),
        ("urlquery" | "html" | "js", _) => strings::call(name, &[format::print(all).into()])?,
        ("default", [_, value]) if value.is_true() => value.clone(),
        ("default", [fallback, ..]) => fallback.clone(),
        ("not", [value]) => Value::Bool(!value.is_true()),
        ("len", [value]) => Value::Integer(value.length().ok_or("len needs a string, list or map")? as i64),
        ("index", [value, keys @ ..]) => keys.iter().try_fold(value.clone(), |it, key| index(&it, key))?,
        ("slice", [value, bounds @ ..]) => slice(value, bounds).ok_or("the slice is out of range")?,
        ("fromJson", [text]) => {
            serde_json::from_str::<serde_json::Value>(&text.text()).unwrap_or_default().into()
        }
        ("eq" | "ne" | "lt" | "le" | "gt" | "ge", [left, others @ ..]) => Value::Bool(
            others
                .iter()
                .try_fold(false, |found, right| if found { Ok(true) } else { compare(name, left, right) })?,
        ),
        _ => {
            number(name, all).or_else(|| time::call(name, all)).unwrap_or_else(|| strings::call(name, all))?
        }
    })
}

/// `rest` are the arguments after the regular expression.
pub(crate) fn search(
    name: &str,
    regex: &Regex,
    rest: &[Value],
    guard: &SearchGuard<'_>,
) -> Result<Value, String> {
    let (text, new) = match name {
        "match" => return Ok(Value::Bool(regex.is_match(&rest[0].text(), guard))),
        "count" => return Ok(Value::Integer(matches(regex, &rest[0].text(), guard)?.len() as i64)),
        "reReplaceAll" => (rest[1].text(), rest[0].text()),
        _ => (rest[0].text(), rest[1].text()),
    };
    let (mut out, mut end, references) = (String::new(), 0, new.matches('$').count());
    for captures in matches(regex, &text, guard)? {
        let Some(whole) = captures.get(0) else { continue };
        check_length(out.len().saturating_add(references.saturating_mul(whole.len())))?;
        out.push_str(&text[end..whole.start()]);
        if name.ends_with("Literal") {
            out.push_str(&new);
        } else {
            captures.expand(&new, &mut out);
        }
        end = whole.end();
    }
    Ok((out + &text[end..]).into())
}

fn matches<'a>(regex: &Regex, text: &'a str, guard: &SearchGuard<'_>) -> Result<Vec<Captures<'a>>, String> {
    let all = regex.all_captures(text, MATCHES_MAX + 1, guard);
    if all.len() > MATCHES_MAX { Err(format!("more than {MATCHES_MAX} matches")) } else { Ok(all) }
}

fn index(value: &Value, key: &Value) -> Result<Value, String> {
    let at = usize::try_from(key.integer()).unwrap_or(usize::MAX);
    let found = match (value, key) {
        (Value::Map(_) | Value::Labels(_), Value::Text(name)) => return value.field(name),
        (Value::List(items), Value::Integer(_)) => items.get(at).cloned(),
        (Value::Text(text), Value::Integer(_)) => {
            text.as_bytes().get(at).map(|it| Value::Integer((*it).into()))
        }
        _ => None,
    };
    found.ok_or_else(|| format!("the {} has no index {:.40}", value.type_name(), key.text()))
}

fn slice(value: &Value, bounds: &[Value]) -> Option<Value> {
    let bound = |at: usize, default| bounds.get(at).map_or(default, |it| usize::try_from(it.integer()).ok());
    let range = bound(0, Some(0))?..bound(1, value.length())?;
    match value {
        Value::Text(text) => Some(Value::from(&*String::from_utf8_lossy(text.as_bytes().get(range)?))),
        Value::List(items) => Some(Value::List(items.get(range)?.into())),
        _ => None,
    }
}

fn compare(name: &str, left: &Value, right: &Value) -> Result<bool, String> {
    let order = match (left, right) {
        _ if left.type_name() == right.type_name() => left.partial_cmp(right),
        // Go refuses `gt $value 1`, but its meaning is clear.
        (Value::Integer(_) | Value::Float(_), Value::Integer(_) | Value::Float(_)) => {
            left.float().partial_cmp(&right.float())
        }
        (Value::Nil, _) | (_, Value::Nil) => None,
        _ => return Err(format!("{name} needs values of one type; convert labels with int or float64")),
    };
    Ok(order.map_or(name == "ne", |order| match name {
        "eq" => order.is_eq(),
        "ne" => order.is_ne(),
        "lt" => order.is_lt(),
        "le" => order.is_le(),
        "gt" => order.is_gt(),
        _ => order.is_ge(),
    }))
}

/// `None` if the function is not about numbers.
fn number(name: &str, all: &[Value]) -> Option<Result<Value, String>> {
    let (first, rest) = all.split_first()?;
    let integers = |apply: fn(i64, i64) -> Option<i64>| {
        let result = rest.iter().map(Value::integer).try_fold(first.integer(), apply);
        result.map(Value::Integer).ok_or_else(|| format!("{name} overflows or divides by zero"))
    };
    let floats = |apply: fn(f64, f64) -> f64| {
        Ok(Value::Float(rest.iter().map(Value::float).fold(first.float(), apply)))
    };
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
        "ceil" => Ok(Value::Float(first.float().ceil())),
        "floor" => Ok(Value::Float(first.float().floor())),
        "round" => {
            let (scale, threshold) = (10_f64.powf(rest[0].float()), rest.get(1).map_or(0.5, Value::float));
            let scaled = first.float() * scale;
            Ok(Value::Float(if scaled.fract() >= threshold { scaled.ceil() } else { scaled.floor() } / scale))
        }
        _ => return None,
    })
}
