//! Conditions that let ClickHouse use the text index, which has the n-grams of `lower(column)`.
//!
//! `lower` changes only ASCII letters. So where a search ignores case, other letters become wildcards here,
//! and the original condition decides.

use regex_syntax::ast::{Ast, Flag, Flags, GroupKind, parse::Parser};

use crate::{render::Sql, selection::Operator};

/// `condition` compares `column` with `pattern`. Returns an equivalent condition that can use the index.
pub(super) fn indexed(column: &Sql, operator: Operator, pattern: &str, condition: Sql) -> Sql {
    let like =
        |pattern| Sql::Call("like", vec![Sql::Call("lower", vec![column.clone()]), Sql::Text(pattern)]);
    let hint = match operator {
        Operator::Match => required_texts(pattern, &like),
        _ => match lowercase_pattern(pattern, operator == Operator::LikeIgnoreCase) {
            // This is also faster than `ILIKE` on the rows that are read.
            (pattern, true) => return like(pattern),
            (pattern, false) => Some(like(pattern)),
        },
    };
    match hint {
        Some(hint) => Sql::all(vec![condition, Sql::Call("indexHint", vec![hint])]),
        None => condition,
    }
}

/// A `LIKE` pattern for the lowercase form of all text that matches `pattern`, and whether it is equivalent.
fn lowercase_pattern(pattern: &str, ignores_case: bool) -> (String, bool) {
    let (mut out, mut is_equivalent) = (String::with_capacity(pattern.len()), ignores_case);
    let mut letters = pattern.chars().peekable();
    while let Some(letter) = letters.next() {
        if letter == '\\'
            && let Some(escaped) = letters.next_if(|next| matches!(next, '\\' | '%' | '_'))
        {
            out.extend([letter, escaped]);
        } else if letter == '\\' || ignores_case && !letter.is_ascii() && has_case(letter) {
            // `LIKE` and the index disagree on a backslash that escapes nothing.
            out.push('%');
            is_equivalent = false;
        } else {
            out.push(letter.to_ascii_lowercase());
        }
    }
    (out, is_equivalent)
}

fn has_case(letter: char) -> bool {
    !letter.to_lowercase().eq([letter]) || !letter.to_uppercase().eq([letter])
}

/// A condition that the text contains the literals that every match of a regular expression has.
fn required_texts(regex: &str, like: &impl Fn(String) -> Sql) -> Option<Sql> {
    let ast = Parser::new().parse(regex).ok()?;
    let mut ignores_case = false;
    let mut pending = vec![&ast];
    while let Some(ast) = pending.pop() {
        match ast {
            Ast::Flags(set) => ignores_case |= sets_ignore_case(&set.flags),
            Ast::Group(group) => {
                ignores_case |= matches!(&group.kind, GroupKind::NonCapturing(it) if sets_ignore_case(it));
                pending.push(&group.ast);
            }
            Ast::Repetition(repetition) => pending.push(&repetition.ast),
            Ast::Alternation(alternation) => pending.extend(&alternation.asts),
            Ast::Concat(concat) => pending.extend(&concat.asts),
            // RE2 has no nested classes, so it would end this one elsewhere.
            Ast::ClassBracketed(class)
                if regex[class.span.start.offset + 1..class.span.end.offset].contains('[') =>
            {
                return None;
            }
            _ => {}
        }
    }
    required(&ast, ignores_case, like)
}

fn sets_ignore_case(flags: &Flags) -> bool {
    flags.flag_state(Flag::CaseInsensitive) == Some(true)
}

/// The parser limits the depth of this recursion.
fn required(ast: &Ast, ignores_case: bool, like: &impl Fn(String) -> Sql) -> Option<Sql> {
    let parts = match ast {
        Ast::Group(group) => return required(&group.ast, ignores_case, like),
        Ast::Alternation(alternation) => {
            let each = alternation.asts.iter().map(|ast| required(ast, ignores_case, like));
            return each.collect::<Option<_>>().map(Sql::any);
        }
        Ast::Concat(concat) => &concat.asts,
        _ => return None,
    };
    // RE2 also takes the Kelvin sign for a k, and the long s for an s.
    let varies =
        |letter: char| matches!(letter, 'k' | 'K' | 's' | 'S') || !letter.is_ascii() && has_case(letter);
    let (mut pattern, mut conditions) = ("%".to_owned(), vec![]);
    for part in parts {
        match part {
            Ast::Literal(literal) if !(ignores_case && varies(literal.c)) => {
                pattern.extend(matches!(literal.c, '\\' | '%' | '_').then_some('\\'));
                pattern.push(literal.c.to_ascii_lowercase());
            }
            _ => {
                pattern.push('%');
                conditions.extend(required(part, ignores_case, like));
            }
        }
    }
    if pattern.contains(|letter| letter != '%') {
        conditions.push(like(pattern + "%"));
    }
    (!conditions.is_empty()).then(|| Sql::all(conditions))
}
