//! Approximates a regular expression by `LIKE` patterns, which every column and tag supports, and whose
//! meaning does not depend on the engine.

use regex_syntax::ast::{Ast, Flag, Flags, GroupKind, RepetitionKind, parse::Parser};

use crate::re2::has_case;
use crate::selection::{Expr, Literal, Operator, Predicate, Relation};

/// Each is compared with every value.
const PATTERNS_MAX: usize = 8;
/// Longer patterns are no more selective.
const LETTERS_MAX: usize = 64;

/// Letters, with `None` for any text.
type Pattern = Vec<Option<char>>;

/// A condition that holds for every value that starts with a match, if there is a useful one. The rest of a
/// value may be the qualifiers of a display name.
pub(super) fn condition(regex: &str, value: Expr) -> Option<Predicate> {
    let (operator, patterns) = like_patterns(regex)?;
    let values = patterns.into_iter().map(|it| Literal::Text(it).into()).collect();
    Some(Predicate::Compare(value, vec![Relation { operator, values }]))
}

fn like_patterns(regex: &str) -> Option<(Operator, Vec<String>)> {
    let mut ignores_case = false;
    let mut patterns = expand(&Parser::new().parse(regex).ok()?, &mut ignores_case);
    // `ILIKE` knows fewer cases than RE2, which also takes the Kelvin sign for a k and the long s for an s.
    let is_safe = |letter: &char| !has_case(*letter) || letter.is_ascii() && !"kKsS".contains(*letter);
    for pattern in patterns.iter_mut().filter(|_| ignores_case) {
        *pattern = pattern.iter().map(|it| it.filter(is_safe)).collect();
        pattern.dedup_by(|one, other| one.is_none() && other.is_none());
    }
    // Single letters inside a value, such as dashes, exclude too little to pay for a search of all names.
    let is_useful =
        |it: &Pattern| matches!(it[..], [Some(_), ..]) || it.split(Option::is_none).any(|run| run.len() > 1);
    let operator = if ignores_case { Operator::LikeIgnoreCase } else { Operator::Like };
    patterns.iter().all(is_useful).then(|| (operator, patterns.into_iter().map(render).collect()))
}

/// Patterns of which every match satisfies one. The parser limits the depth of this recursion.
fn expand(ast: &Ast, ignores_case: &mut bool) -> Vec<Pattern> {
    let sets_flag = |flags: &Flags| flags.flag_state(Flag::CaseInsensitive) == Some(true);
    let any_text = || vec![vec![None]];
    match ast {
        Ast::Literal(literal) => vec![vec![Some(literal.c)]],
        Ast::Empty(_) | Ast::Assertion(_) => vec![vec![]],
        Ast::Dot(_) | Ast::ClassUnicode(_) | Ast::ClassPerl(_) | Ast::ClassBracketed(_) => any_text(),
        Ast::Flags(set) => {
            *ignores_case |= sets_flag(&set.flags);
            vec![vec![]]
        }
        Ast::Group(group) => {
            *ignores_case |= matches!(&group.kind, GroupKind::NonCapturing(it) if sets_flag(it));
            expand(&group.ast, ignores_case)
        }
        Ast::Repetition(repetition) if repetition.op.kind == RepetitionKind::OneOrMore => {
            concatenate(expand(&repetition.ast, ignores_case), &any_text())
        }
        Ast::Repetition(_) => any_text(),
        Ast::Alternation(alternation) => {
            let all = Vec::from_iter(alternation.asts.iter().flat_map(|it| expand(it, ignores_case)));
            if all.len() <= PATTERNS_MAX { all } else { any_text() }
        }
        Ast::Concat(concat) => concat.asts.iter().fold(vec![vec![]], |starts, part| {
            let ends = expand(part, ignores_case);
            let ends = if starts.len() * ends.len() <= PATTERNS_MAX { ends } else { any_text() };
            concatenate(starts, &ends)
        }),
    }
}

fn concatenate(starts: Vec<Pattern>, ends: &[Pattern]) -> Vec<Pattern> {
    let join = |start: &Pattern, end: &Pattern| {
        let mut both = [&start[..], end].concat();
        both.dedup_by(|one, other| one.is_none() && other.is_none());
        if both.len() > LETTERS_MAX {
            both.splice(LETTERS_MAX.., [None]);
        }
        both
    };
    starts.iter().flat_map(|start| ends.iter().map(move |end| join(start, end))).collect()
}

fn render(mut pattern: Pattern) -> String {
    pattern.extend(pattern.last().is_none_or(Option::is_some).then_some(None));
    let letter = |it: Option<char>| match it {
        None => "%".to_owned(),
        Some(special @ ('%' | '_' | '\\')) => format!("\\{special}"),
        Some(letter) => letter.to_string(),
    };
    pattern.into_iter().map(letter).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::language::Regex;

    fn patterns(regex: &str) -> String {
        like_patterns(regex).map_or_else(String::new, |(operator, all)| {
            format!("{}{}", if operator == Operator::Like { "" } else { "i " }, all.join(" "))
        })
    }

    #[test]
    fn patterns_keep_the_literals_in_order() {
        for (regex, expected) in [
            ("node_.*", r"node\_%"),
            ("https?://.+", "http%://%"),
            (".*cart", "%cart%"),
            ("web.*?1", "web%1%"),
            ("ab{0}c+", "a%c%"),
            (r"^(api|web)-\d\.(eu|us)$", "api-%.eu% api-%.us% web-%.eu% web-%.us%"),
            ("(?i)Web.*|db", "i Web% db%"),
            ("(?i)cask-ä订", "i ca%-%订%"),
            ("(?:(?i)a)?ä100%", r"%ä100\%%"),
            ("(a|b|c)(d|e|f)-x", "a%-x% b%-x% c%-x%"),
            // Nothing is certain, or too little.
            ("web|", ""),
            (".+-.+-.+", ""),
            ("a|b|c|d|e|f|g|h|i", ""),
        ] {
            assert_eq!(patterns(regex), expected, "{regex}");
        }
        assert_eq!(patterns(&"a".repeat(60_000)), "a".repeat(LETTERS_MAX) + "%");
    }

    proptest! {
        #[test]
        fn every_match_satisfies_a_pattern(
            regex in r"(\(\?i\))?(\((\?i:)?[abA]{0,2}\|[ab.]\)[?+*]?|[abA.][?+*]?|\[ab\]|[|^$]){1,5}",
            values in prop::collection::vec("[abA]{0,5}", 50),
        ) {
            let (operator, all) = like_patterns(&regex).unwrap_or_else(|| (Operator::Like, vec!["%".into()]));
            let flags = if operator == Operator::Like { "" } else { "(?i)" };
            let like = Regex::anchored(&format!("{flags}{}", all.join("|").replace('%', ".*"))).unwrap();
            let regex = Regex::anchored(&regex).unwrap();
            for value in values.iter().filter(|it| regex.searcher().is_match(it)) {
                prop_assert!(like.searcher().is_match(value), "{value} is not {all:?}");
            }
        }
    }
}
