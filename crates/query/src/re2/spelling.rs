//! Respells an RE2 pattern where other parsers would misread it.

use std::str::Chars;

/// An equivalent pattern without these forms:
///
/// * What RE2 takes literally, but `regex-syntax` does not: a brace that starts no repetition, `\Q...\E`,
///   `\<`, and set operations and stray dashes in classes.
/// * What misleads ClickHouse's search for text that every match contains, so that it skips matching rows
///   (seen in 26.7): a class that starts with `]`, and an optional character of several bytes, as in `ä?`.
pub(crate) fn disambiguate(pattern: &str) -> String {
    let (mut out, mut letters) = (String::with_capacity(pattern.len()), pattern.chars());
    while let Some(letter) = letters.next() {
        let rest = letters.as_str();
        match letter {
            '\\' if rest.starts_with('Q') => {
                let (quoted, after) = rest[1..].split_once(r"\E").unwrap_or_else(|| (&rest[1..], ""));
                regex_syntax::escape_into(quoted, &mut out);
                letters = after.chars();
            }
            '\\' => copy_escape(&mut letters, &mut out),
            '[' => copy_class(&mut letters, &mut out),
            '{' if !is_count(rest) => out.push_str(r"\{"),
            '?' | '*' | '{' => match out.chars().next_back().filter(|it| !it.is_ascii()) {
                Some(last) => {
                    out.pop();
                    out.extend(['(', '?', ':', last, ')', letter]);
                }
                None => out.push(letter),
            },
            _ => out.push(letter),
        }
    }
    out
}

/// Whether the text after a brace is that of a repetition.
fn is_count(rest: &str) -> bool {
    let is_number = |text: &str| match text.as_bytes() {
        [] | [b'0', _, ..] => false,
        digits => digits.iter().all(u8::is_ascii_digit),
    };
    let (bounds, after) = rest.split_at(rest.find(|it| !matches!(it, '0'..='9' | ',')).unwrap_or(rest.len()));
    let (min, max) = bounds.split_once(',').unwrap_or((bounds, ""));
    after.starts_with('}') && is_number(min) && (max.is_empty() || is_number(max))
}

/// Copies an escape sequence, whose backslash has been read.
fn copy_escape(letters: &mut Chars<'_>, out: &mut String) {
    let rest = letters.as_str();
    let length = match rest.as_bytes() {
        [b'x' | b'p' | b'P', b'{', ..] => rest.chars().take_while(|it| *it != '}').count() + 1,
        [b'x', ..] => 3,
        [b'p' | b'P', ..] => 2,
        _ => 1,
    };
    out.extend((!rest.starts_with(['<', '>'])).then_some('\\').into_iter().chain(letters.take(length)));
}

/// Copies a class, whose opening bracket has been read.
fn copy_class(letters: &mut Chars<'_>, out: &mut String) {
    out.push('[');
    out.extend(letters.as_str().starts_with('^').then(|| letters.next()).flatten());
    let (mut is_first, mut may_start_range, mut is_range_end) = (true, false, false);
    while let Some(letter) = letters.next() {
        let (rest, mut is_single) = (letters.as_str(), true);
        let name = rest.strip_prefix(':').map(|it| it.trim_start_matches(|it| matches!(it, '^' | 'a'..='z')));
        match (letter, name.and_then(|it| it.strip_prefix(":]"))) {
            (']', _) if !is_first => return out.push(']'),
            ('-', _) if may_start_range && !rest.starts_with(']') => {
                out.push('-');
                (may_start_range, is_range_end) = (false, true);
                continue;
            }
            ('[', Some(after)) if !is_range_end => {
                out.extend(["[", &rest[..rest.len() - after.len()]]);
                (*letters, is_single) = (after.chars(), false);
            }
            ('\\', _) => {
                is_single = !rest.starts_with(['d', 'D', 'p', 'P', 's', 'S', 'w', 'W']);
                copy_escape(letters, out);
            }
            ('[' | ']' | '-' | '&' | '~', _) => out.extend(['\\', letter]),
            _ => out.push(letter),
        }
        (is_first, may_start_range, is_range_end) = (false, is_single && !is_range_end, false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ambiguous_forms_change_and_only_once() {
        for (pattern, expected) in [
            (r"^/v\d{1,2}/[a-z0-9]+(?i:ä|\x{41})[[:^alpha:]ä?]", None),
            (r"{id}\<\Qa.ä\E*", Some(r"\{id}<a\.(?:ä)*")),
            (r"[]a][^]][\w-.][a&&[~]", Some(r"[\]a][^\]][\w\-.][a\&\&\[\~]")),
            (r"[--/][+--][\pL-a-z][\x41-\x5A-]", Some(r"[\--/][+-\-][\pL\-a-z][\x41-\x5A\-]")),
            ("ä{0,1}ö{x}ü+", Some(r"(?:ä){0,1}ö\{x}ü+")),
            ("a{0}{02}{1,02}{1,}{1,2,3}", Some(r"a{0}\{02}\{1,02}{1,}\{1,2,3}")),
            // RE2 reports these.
            (r"[a", None),
            (r"\x{4", None),
            ("a\\", None),
        ] {
            let expected = expected.unwrap_or(pattern);
            assert_eq!([pattern, expected].map(disambiguate), [expected; 2]);
        }
    }
}
