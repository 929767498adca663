//! Functions of strings. Those that can grow one by much check its length first.

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD, Engine as _};

use crate::{Value, check_length, url_escape};

/// There is at least one argument.
pub(super) fn call(name: &str, all: &[Value]) -> Result<Value, String> {
    let (first, last) = (all[0].text(), all[all.len() - 1].text());
    // The functions from Go's package `strings` take their subject first.
    let (text, other) =
        if name.starts_with(char::is_uppercase) { (&*first, &*last) } else { (&*last, &*first) };
    check_length(text.len())?;
    let slice = |start, end: usize| text.chars().take(end).skip(start).collect::<String>();
    let (count, length) = (all[0].count(), text.chars().count());
    let spaces = |count| check_length(count).map(|()| " ".repeat(count));
    let is_listed = || {
        let letters: BTreeSet<char> = other.chars().collect();
        move |letter: char| letters.contains(&letter)
    };
    Ok(Value::from(match name {
        "contains" => return Ok(Value::Bool(text.contains(other))),
        "hasPrefix" => return Ok(Value::Bool(text.starts_with(other))),
        "hasSuffix" => return Ok(Value::Bool(text.ends_with(other))),
        "lower" | "toLower" | "ToLower" => text.to_lowercase(),
        "upper" | "toUpper" | "ToUpper" => text.to_uppercase(),
        "title" => {
            text.split_inclusive(|it: char| !it.is_alphanumeric() && it != '_').map(capitalize).collect()
        }
        "trim" | "TrimSpace" => text.trim().to_owned(),
        "trimAll" | "Trim" => text.trim_matches(is_listed()).to_owned(),
        "TrimLeft" => text.trim_start_matches(is_listed()).to_owned(),
        "TrimRight" => text.trim_end_matches(is_listed()).to_owned(),
        "trimPrefix" | "TrimPrefix" => text.strip_prefix(other).unwrap_or(text).to_owned(),
        "trimSuffix" | "TrimSuffix" => text.strip_suffix(other).unwrap_or(text).to_owned(),
        "trunc" if all[0].integer() < 0 => {
            slice(length.saturating_add_signed(all[0].integer().try_into().unwrap_or(isize::MIN)), length)
        }
        "trunc" => slice(0, count),
        "substr" => slice(count, if all[1].integer() < 0 { length } else { all[1].count() }),
        "alignLeft" | "alignRight" if all[0].integer() < 0 => text.to_owned(),
        "alignLeft" => slice(0, count) + &spaces(count.saturating_sub(length))?,
        "alignRight" => spaces(count.saturating_sub(length))? + &slice(length.saturating_sub(count), length),
        "repeat" => check_length(count.saturating_mul(text.len().max(1))).map(|()| text.repeat(count))?,
        "indent" | "nindent" => replace(&format!("\n{text}"), "\n", &format!("\n{}", spaces(count)?), -1)?
            .split_off((name == "indent").into()),
        "replace" => replace(text, other, &all[1].text(), -1)?,
        "Replace" => replace(text, &all[1].text(), &all[2].text(), all[3].integer())?,
        _ => recode(name, text)?,
    }))
}

fn recode(name: &str, text: &str) -> Result<String, String> {
    let escape = |special: &str, code: fn(char) -> String| {
        text.chars().map(|it| if special.contains(it) { code(it) } else { it.into() }).collect()
    };
    Ok(match name {
        "b64enc" => BASE64_STANDARD.encode(text),
        "b64dec" => match BASE64_STANDARD_NO_PAD.decode(text.trim_end_matches('=')) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(_) => "illegal base64 data".to_owned(),
        },
        "urldecode" => {
            let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
            if !text.split('%').skip(1).all(is_escape) {
                return Err(format!("{text:.40} has an invalid URL escape"));
            }
            let pair = format!("={}", text.replace('&', "%26"));
            form_urlencoded::parse(pair.as_bytes()).map(|(_, value)| value).collect()
        }
        "html" => escape("<>&'\"", |letter| match letter {
            '<' => "&lt;".to_owned(),
            '>' => "&gt;".to_owned(),
            '&' => "&amp;".to_owned(),
            quote => format!("&#{};", u32::from(quote)),
        }),
        "js" => escape("\\'\"<>&=\n\r\t", |letter| match letter {
            '\\' | '\'' | '"' => format!("\\{letter}"),
            _ => format!("\\u{:04X}", u32::from(letter)),
        }),
        _ => url_escape(text),
    })
}

/// A negative `count` replaces all.
fn replace(text: &str, old: &str, new: &str, count: i64) -> Result<String, String> {
    let count = text.matches(old).take(usize::try_from(count).unwrap_or(usize::MAX)).count();
    check_length(count.saturating_mul(new.len())).map(|()| text.replacen(old, new, count))
}

fn capitalize(word: &str) -> String {
    word.chars().take(1).flat_map(char::to_uppercase).chain(word.chars().skip(1)).collect()
}
