//! Conditions that let ClickHouse use the text index, which has the n-grams of `lower(column)`.
//!
//! `lower` changes only ASCII letters. So where a search ignores case, other letters become wildcards here,
//! some of their n-grams are looked up in every spelling, and the original condition decides.

use std::collections::BTreeSet;

use regex_syntax::ast::{Ast, Flag, Flags, GroupKind, parse::Parser};
use regex_syntax::hir::{ClassUnicode, ClassUnicodeRange};

use crate::{plan::budget::Budget, re2::has_case, render::Sql, selection::Operator};

/// The letters of an n-gram in the index.
const GRAM_LETTERS: usize = 4;
/// The n-grams of one text that are looked up in every spelling. Each typically has 16 to 36.
const SPELLED_GRAMS_MAX: usize = 2;

/// Builds the conditions on one column.
struct Hints<'a> {
    column: &'a Sql,
    budget: &'a Budget,
}

/// `condition` compares `column` with `pattern`. Returns an equivalent condition that can use the index.
pub(super) fn indexed(
    column: &Sql,
    (operator, pattern): (Operator, &str),
    condition: Sql,
    budget: &Budget,
) -> Sql {
    let (hints, ignores_case) = (Hints { column, budget }, operator == Operator::LikeIgnoreCase);
    let hint = match operator {
        Operator::Match => required_texts(pattern, &hints),
        _ => match lowercase_pattern(pattern, ignores_case) {
            // This is also faster than `ILIKE` on the rows that are read.
            (lowercase, true) => return hints.like(lowercase),
            (lowercase, false) => {
                let letters = Vec::from_iter(pattern.chars().map(Some));
                let spelled = hints.any_spelling(&letters, |it| ignores_case && is_unlowered(it));
                Some(Sql::all([hints.like(lowercase)].into_iter().chain(spelled).collect()))
            }
        },
    };
    match hint {
        Some(hint) => Sql::all(vec![condition, Sql::Call("indexHint", vec![hint])]),
        None => condition,
    }
}

impl Hints<'_> {
    fn like(&self, pattern: String) -> Sql {
        Sql::Call("like", vec![Sql::Call("lower", vec![self.column.clone()]), Sql::Text(pattern)])
    }

    /// For a few n-grams with a letter that `varies`, the condition that the text has one of their spellings.
    /// `None` stands for anything but a letter.
    fn any_spelling(&self, letters: &[Option<char>], varies: impl Fn(char) -> bool) -> Vec<Sql> {
        let forms = Vec::from_iter(letters.iter().map(|letter| match *letter {
            None | Some('%' | '_' | '\\') => BTreeSet::new(),
            Some(letter) if varies(letter) => case_forms(letter),
            Some(letter) => BTreeSet::from([letter.to_ascii_lowercase()]),
        }));
        let count = |gram: &[BTreeSet<char>]| gram.iter().map(BTreeSet::len).product::<usize>();
        let mut grams = Vec::from_iter(forms.windows(GRAM_LETTERS).filter(|gram| count(gram) > 1));
        grams.sort_by_key(|gram| count(gram));
        let any = |gram: &[BTreeSet<char>]| {
            let spellings = gram.iter().fold(vec![String::new()], |starts, forms| {
                starts.iter().flat_map(|start| forms.iter().map(move |it| format!("{start}{it}"))).collect()
            });
            Sql::any(spellings.into_iter().map(|it| self.like(format!("%{it}%"))).collect())
        };
        let grams = grams.into_iter().take(SPELLED_GRAMS_MAX);
        grams.filter(|gram| self.budget.take_spellings(count(gram))).map(any).collect()
    }
}

/// What `lower` makes of the letters that RE2 or `ILIKE` may take for this one.
fn case_forms(letter: char) -> BTreeSet<char> {
    let mut class = ClassUnicode::new([ClassUnicodeRange::new(letter, letter)]);
    class.case_fold_simple();
    let folded = class.iter().flat_map(|range| range.start()..=range.end());
    let mapped = letter.to_lowercase().take(1).chain(letter.to_uppercase().take(1));
    folded.chain(mapped).map(|it| it.to_ascii_lowercase()).collect()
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
        } else if letter == '\\' || ignores_case && is_unlowered(letter) {
            // `LIKE` and the index disagree on a backslash that escapes nothing.
            out.push('%');
            is_equivalent = false;
        } else {
            out.push(letter.to_ascii_lowercase());
        }
    }
    (out, is_equivalent)
}

/// Whether a letter has a case that `lower` does not remove.
fn is_unlowered(letter: char) -> bool {
    !letter.is_ascii() && has_case(letter)
}

/// A condition that the text contains the literals that every match of a regular expression has. Only its
/// [`crate::re2::disambiguate`]d spelling is parsed here as RE2 parses it.
fn required_texts(regex: &str, hints: &Hints<'_>) -> Option<Sql> {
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
            _ => {}
        }
    }
    required(&ast, ignores_case, hints)
}

fn sets_ignore_case(flags: &Flags) -> bool {
    flags.flag_state(Flag::CaseInsensitive) == Some(true)
}

/// The parser limits the depth of this recursion.
fn required(ast: &Ast, ignores_case: bool, hints: &Hints<'_>) -> Option<Sql> {
    let parts = match ast {
        Ast::Group(group) => return required(&group.ast, ignores_case, hints),
        Ast::Alternation(alternation) => {
            let each = alternation.asts.iter().map(|ast| required(ast, ignores_case, hints));
            return each.collect::<Option<_>>().map(Sql::any);
        }
        Ast::Concat(concat) => &concat.asts,
        _ => return None,
    };
    // RE2 also takes the Kelvin sign for a k, and the long s for an s.
    let varies = |it: char| ignores_case && (matches!(it, 'k' | 'K' | 's' | 'S') || is_unlowered(it));
    let (mut pattern, mut conditions) = ("%".to_owned(), vec![]);
    for part in parts {
        match part {
            Ast::Literal(literal) if !varies(literal.c) => {
                pattern.extend(matches!(literal.c, '\\' | '%' | '_').then_some('\\'));
                pattern.push(literal.c.to_ascii_lowercase());
            }
            _ => {
                pattern.push('%');
                conditions.extend(required(part, ignores_case, hints));
            }
        }
    }
    if pattern.contains(|letter| letter != '%') {
        conditions.push(hints.like(pattern + "%"));
    }
    let letter = |part: &Ast| if let Ast::Literal(literal) = part { Some(literal.c) } else { None };
    conditions.extend(hints.any_spelling(&Vec::from_iter(parts.iter().map(letter)), varies));
    (!conditions.is_empty()).then(|| Sql::all(conditions))
}
