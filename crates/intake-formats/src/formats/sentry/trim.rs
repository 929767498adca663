//! Shortens an event that is too large for a row, since an SDK never sends it again.
//!
//! Only the largest parts are cut, JSON stays valid, and the attribute `sentry.trimmed` names those parts.

use std::borrow::Cow;

use crate::decode::Result;
use crate::decode::builder::Pairs;
use crate::decode::field::Field;

/// With the names of the tags, this is half of a row, because an agent's redaction can double a text.
const VALUES_BYTES_MAX: usize = 96 << 10;
const TAGS_MAX: usize = 128;
const TAG_NAME_BYTES_MAX: usize = 200;
/// Each level reads the JSON below it again.
const DEPTH_MAX: usize = 4;
/// A smaller part of a value is of no use.
const PART_BYTES_MIN: usize = 64;
const GAP: &str = "…";

/// Returns whether any tag was removed.
pub(super) fn tags(tags: &mut Pairs<'_>) -> bool {
    let count = tags.len();
    tags.retain(|(name, _)| name.len() <= TAG_NAME_BYTES_MAX);
    tags.truncate(TAGS_MAX);
    tags.len() < count
}

pub(super) fn event<'a>(body: &mut Cow<'a, str>, attributes: &mut Pairs<'a>, has_lost_tags: bool) {
    let sizes = attributes.iter().map(|(_, value)| value.len()).chain([body.len()]);
    let bytes_max = fair_share(sizes.collect(), VALUES_BYTES_MAX);
    let mut trimmed = Vec::from_iter(has_lost_tags.then_some("tags"));
    let parts = attributes.iter_mut().map(|(name, value)| (&**name, value)).chain([("body", body)]);
    for (name, value) in parts.filter(|(_, value)| value.len() > bytes_max) {
        let field = Some(Field::json(value)).filter(|field| field.is_object() || field.is_array());
        let shortened = field.and_then(|field| json(field, bytes_max, 0).ok());
        *value = shortened.unwrap_or_else(|| text(value, bytes_max)).into();
        trimmed.push(name);
    }
    if !trimmed.is_empty() {
        let names = trimmed.join(",");
        attributes.push(("sentry.trimmed".into(), names.into()));
    }
}

/// The largest limit on each size with which their sum is within `total`.
fn fair_share(mut sizes: Vec<usize>, mut total: usize) -> usize {
    sizes.sort_unstable();
    for (at, size) in sizes.iter().enumerate() {
        let share = total / (sizes.len() - at);
        if *size > share {
            return share;
        }
        total -= size;
    }
    usize::MAX
}

/// Keeps both ends, which in a stack trace are the exception and the call that failed.
fn text(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    let half = bytes_max.saturating_sub(GAP.len()) / 2;
    [&text[..text.floor_char_boundary(half)], GAP, &text[text.ceil_char_boundary(text.len() - half)..]]
        .concat()
}

fn json(value: Field<'_>, bytes_max: usize, depth: usize) -> Result<String> {
    let (source, mut parts) = (source(value), Vec::new());
    if source.len() <= bytes_max {
        return Ok(source.to_owned());
    }
    let inner_bytes = bytes_max.saturating_sub(2);
    if value.is_array() && depth < DEPTH_MAX {
        // The last breadcrumbs are those that led to the error.
        let (mut rest_bytes, mut last) = (source.len(), None);
        value.each(|element| {
            let element = self::source(*last.insert(element));
            parts.extend((rest_bytes <= inner_bytes).then(|| element.to_owned()));
            rest_bytes -= element.len() + 1;
            Ok(())
        })?;
        if let Some(last) = last.filter(|_| parts.is_empty()) {
            parts.push(json(last, inner_bytes, depth + 1)?);
        }
        return Ok(format!("[{}]", parts.join(",")));
    }
    if value.is_object() && depth < DEPTH_MAX {
        let (mut entries, mut free_bytes) = (Vec::new(), inner_bytes);
        value.entries(|key, value| {
            let key = quoted(&text(&key, bytes_max));
            if key.len() + 2 + (entries.len() + 1) * PART_BYTES_MIN <= free_bytes {
                free_bytes -= key.len() + 2;
                entries.push((key, value));
            }
            Ok(())
        })?;
        let share = fair_share(entries.iter().map(|(_, it)| self::source(*it).len()).collect(), free_bytes);
        for (key, value) in entries {
            parts.push(format!("{key}:{}", json(value, share, depth + 1)?));
        }
        return Ok(format!("{{{}}}", parts.join(",")));
    }
    // An escape sequence takes up to six bytes.
    let content = value.text()?;
    let mut attempts = [1, 2, 6].into_iter().map(|growth| quoted(&text(&content, inner_bytes / growth)));
    Ok(attempts.find(|it| it.len() <= bytes_max).unwrap_or_else(|| quoted(GAP)))
}

fn source(value: Field<'_>) -> &str {
    value.source().unwrap_or("null")
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
