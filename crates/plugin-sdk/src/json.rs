//! Reads members of a JSON object that may be truncated, which complete parsers reject.

/// The value of a top-level member: a string without its quotes and with its escapes, or the text of a number
/// or literal. For an object or array, it is everything from there on, so calls can be nested.
pub fn field<'a>(json: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let mut rest = json.trim_ascii_start().strip_prefix(b"{")?;
    let mut depth = 0_u32;
    loop {
        let byte;
        (byte, rest) = rest.split_first()?;
        match byte {
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.checked_sub(1)?,
            b'"' => {
                let key;
                (key, rest) = string(rest)?;
                if depth == 0
                    && key == name.as_bytes()
                    && let Some(after) = rest.trim_ascii_start().strip_prefix(b":")
                {
                    return value(after.trim_ascii_start());
                }
            }
            _ => {}
        }
    }
}

/// The value of a top-level member that is an integer, or a string with one.
pub fn integer(json: &[u8], name: &str) -> Option<i32> {
    core::str::from_utf8(field(json, name)?).ok()?.parse().ok()
}

fn value(bytes: &[u8]) -> Option<&[u8]> {
    match bytes {
        [b'"', rest @ ..] => Some(string(rest)?.0),
        [b'{' | b'[', ..] => Some(bytes),
        // Without a delimiter, it may be truncated.
        _ => bytes.get(..bytes.iter().position(|byte| matches!(byte, b',' | b'}' | ..=b' '))?),
    }
}

/// Splits at the closing quote.
fn string(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut at = 0;
    loop {
        match bytes.get(at)? {
            b'"' => return Some((bytes.get(..at)?, bytes.get(at + 1..)?)),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_top_level_members_are_found() {
        for (json, expected) in [
            (r#" { "code" : 5001 }"#, Some("5001")),
            (r#"{"data":{"code":1},"a":"code","b":"\"code\":2","code":"x\"y","more":[1,"#, Some(r#"x\"y"#)),
            (r#"{"code":{"a":1}}"#, Some(r#"{"a":1}}"#)),
            (r#"{"code":50"#, None),
            (r#"{"code":"50"#, None),
            (r#"{"a":1},"code":2}"#, None),
            (r#"[{"code":1}]"#, None),
        ] {
            assert_eq!(field(json.as_bytes(), "code"), expected.map(str::as_bytes), "{json}");
        }
        assert_eq!(integer(br#"{"code":"-7"}"#, "code"), Some(-7));
    }
}
