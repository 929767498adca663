//! Finds the patterns of log lines, such as `user <_> logged in from <_>`.
//!
//! ClickHouse reduces each line to its [`shape`] by masking the words that have a digit, and counts the lines
//! of each shape. [`mine`] then finds the other variables. Like Drain, it compares lines of one length word
//! by word, and merges those that are similar enough. Unlike Drain, it sees all shapes at once, so the result
//! does not depend on their order, and a long header does not make different messages look alike.

use std::collections::{BTreeMap, HashSet};

use crate::selection::{Expr, Literal, field};

/// Stands for a word or a part of one.
pub const PLACEHOLDER: &str = "<_>";
/// Ends a pattern whose lines go on.
pub const MORE: char = '…';

/// A terminal's color, or a word with a digit: a number, time, address or ID.
const VARIABLE: &str = r"\x1b\[[\d;]*m|[\w.+-]*\d(?:[\w.+-]|:\d)*";
/// How much of a line is masked, and how much of the result is kept. Cutting only before masking would end
/// equal messages at different words.
const LINE_CHARS_MAX: i64 = 1_200;
const SHAPE_CHARS_MAX: i64 = 400;
const WORDS_MAX: usize = 80;
/// With fewer values, a word tells messages apart, as `opened` and `closed` do.
const VALUES_MIN: usize = 3;
/// The share of a pattern's words that must be constant.
const CONSTANT_PERCENT_MIN: usize = 60;
const CALENDAR: [&str; 19] = [
    "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec", "Mon", "Tue", "Wed",
    "Thu", "Fri", "Sat", "Sun",
];

/// A shape's words, and what the caller knows about it.
type Member<'a, T> = (Vec<&'a str>, T);

/// The first line of a record's body, with placeholders.
pub fn shape() -> Expr {
    let text = |text: &str| Expr::from(Literal::from(text));
    let start = |of, chars: i64| {
        Expr::call("substringUTF8", [of, Literal::from(1).into(), Literal::from(chars).into()])
    };
    // The NUL survives only if nothing is cut off.
    let ended = Expr::call("concat", [field("body"), text("\0")]);
    let line =
        Expr::call("substringIndex", [start(ended, LINE_CHARS_MAX), text("\n"), Literal::from(1).into()]);
    start(Expr::call("replaceRegexpAll", [line, text(VARIABLE), text(PLACEHOLDER)]), SHAPE_CHARS_MAX)
}

/// Groups values of [`shape`] into patterns, each with the data of its shapes.
pub fn mine<'a, T>(shapes: impl IntoIterator<Item = (&'a str, T)>) -> BTreeMap<String, Vec<T>> {
    let mut layouts = BTreeMap::<_, Vec<Member<'a, T>>>::new();
    for (shape, data) in shapes {
        let (words, separators, is_complete) = split(shape);
        layouts.entry((separators, is_complete)).or_default().push((words, data));
    }
    let mut patterns = BTreeMap::<_, Vec<T>>::new();
    for ((separators, is_complete), members) in layouts {
        let mut open = vec![members];
        while let Some(members) = open.pop() {
            if let Some(at) = distinguishing_word(&members, &separators) {
                let mut parts = BTreeMap::<_, Vec<_>>::new();
                members.into_iter().for_each(|member| parts.entry(member.0[at]).or_default().push(member));
                open.extend(parts.into_values());
                continue;
            }
            let mut pattern = String::new();
            for (at, (word, separator)) in members[0].0.iter().zip(&separators).enumerate() {
                let is_constant = members.iter().all(|(words, _)| words[at] == *word);
                pattern.extend([if is_constant { word } else { PLACEHOLDER }, separator]);
            }
            pattern.extend((!is_complete).then_some(MORE));
            patterns.entry(pattern).or_default().extend(members.into_iter().map(|(_, data)| data));
        }
    }
    patterns
}

/// A shape's words, the separator after each, and whether that is all of the record.
fn split(shape: &str) -> (Vec<&str>, Vec<&str>, bool) {
    let is_separator = |letter: char| letter.is_ascii_whitespace() || "\"',;=:|()[]{}".contains(letter);
    // The cut may be within a placeholder.
    let cut = || shape.strip_suffix("<_").or_else(|| shape.strip_suffix('<')).unwrap_or(shape);
    let (mut words, mut separators, mut rest) =
        (vec![], vec![], shape.strip_suffix('\0').unwrap_or_else(cut));
    while !rest.is_empty() && words.len() < WORDS_MAX {
        let (word, after) = rest.split_at(rest.find(is_separator).unwrap_or(rest.len()));
        rest = after.trim_start_matches(is_separator);
        let mut separator = &after[..after.len() - rest.len()];
        // Numbers are often padded.
        while rest.starts_with(PLACEHOLDER) && separator.ends_with("  ") {
            separator = &separator[..separator.len() - 1];
        }
        words.push(if CALENDAR.contains(&word) { PLACEHOLDER } else { word });
        separators.push(separator);
    }
    (words, separators, rest.is_empty() && shape.ends_with('\0'))
}

/// The position by which shapes must be divided, or `None` if they are one pattern.
fn distinguishing_word<T>(members: &[Member<'_, T>], separators: &[&str]) -> Option<usize> {
    if members.len() == 1 {
        return None;
    }
    let column = |at: usize| members.iter().map(|(words, _)| words[at]).collect();
    let values: Vec<HashSet<&str>> = (0..separators.len()).map(column).collect();
    // Only the first word can be empty, which a placeholder cannot stand for.
    if values.first().is_some_and(|first| first.len() > 1 && first.contains("")) {
        return Some(0);
    }
    let varies =
        |at: usize| values.get(at).is_some_and(|it| it.len() - usize::from(it.contains(PLACEHOLDER)) > 1);
    let varying: Vec<usize> = (0..values.len()).filter(|at| varies(*at)).collect();
    let constants =
        values.iter().filter(|it| it.len() == 1 && !it.contains(PLACEHOLDER) && !it.contains("")).count();
    let are_similar = 100 * constants >= CONSTANT_PERCENT_MIN * (constants + varying.len());
    // Neighbors that both vary are more likely different phrases than two variables.
    let starts_phrase = |at: usize| varies(at) && varies(at + 1) && separators[at] == " ";
    let is_in_phrase = |at: usize| starts_phrase(at) || at.checked_sub(1).is_some_and(starts_phrase);
    let candidates =
        varying.into_iter().filter(|at| !are_similar || values[*at].len() < VALUES_MIN || is_in_phrase(*at));
    candidates.min_by_key(|at| values[*at].len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(shapes: &[&str], expected: &[&str]) {
        let shapes: Vec<_> = shapes.iter().map(|shape| format!("{shape}\0")).collect();
        let patterns = mine(shapes.iter().map(|shape| (shape.as_str(), ())));
        assert_eq!(Vec::from_iter(patterns.keys()), expected);
    }

    #[test]
    fn names_and_dates_become_placeholders() {
        check(
            &["Jul  <_> user=ann logged in", "Jun <_> user=bob logged in", "Jun <_> user=eve logged in"],
            &["<_> <_> user=<_> logged in"],
        );
    }

    #[test]
    fn different_messages_stay_apart() {
        let messages = ["cache miss", "disk full", "login failed"];
        let json =
            messages.map(|it| format!(r#"{{"level":"info","logger":"main","app":"shop","msg":"{it}"}}"#));
        for shapes in [
            &json.each_ref().map(String::as_str)[..],
            &["the session was closed", "the session was opened"],
            &["", "ready", "starting", "stopping"],
        ] {
            check(shapes, shapes);
        }
    }

    #[test]
    fn a_cut_is_marked() {
        assert_eq!(Vec::from_iter(mine([("failed for <_", ())]).into_keys()), ["failed for …"]);
    }
}
