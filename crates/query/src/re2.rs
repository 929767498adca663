//! What every query language needs to know about RE2, the syntax of its regular expressions and the library
//! that matches them in ClickHouse.

mod spelling;

use regex_syntax::ast::RepetitionRange::{AtLeast, Bounded, Exactly};
use regex_syntax::ast::{Ast, RepetitionKind, parse::Parser};
pub(crate) use spelling::disambiguate;

/// Whether a letter has other cases.
pub(crate) fn has_case(letter: char) -> bool {
    letter.to_lowercase().ne([letter]) || letter.to_uppercase().ne([letter])
}

/// Estimates from above how many instructions RE2 compiles a [`disambiguate`]d pattern to.
pub(crate) fn compiled_size(pattern: &str) -> usize {
    /// RE2 rejects nested counts whose product exceeds this.
    const REPETITION_MAX: usize = 1_000;
    /// Every pattern has a fixed cost, which also limits their number.
    const SIZE_MIN: usize = 1_000;
    // RE2 accepts a little more, such as `\C`. Any of such a pattern's counts may be nested.
    let unparsed = || {
        let counts = pattern.split('{').skip(1).filter_map(|rest| {
            rest.split_once('}')?.0.split(',').filter_map(|count| count.parse::<usize>().ok()).max()
        });
        let copies = counts.fold(1, |product: usize, count| product.saturating_mul(count.max(1)));
        text_size(pattern) * copies.min(REPETITION_MAX)
    };
    let size = Parser::new().parse(pattern).map_or_else(|_| unparsed(), |ast| tree_size(&ast, pattern));
    size.saturating_add(SIZE_MIN)
}

/// The parser limits the depth of this recursion.
fn tree_size(ast: &Ast, pattern: &str) -> usize {
    /// About the size of a dot, which is a small UTF-8 automaton.
    const COPY_SIZE_MIN: usize = 8;
    let sum = |all: &[Ast]| all.iter().map(|it| tree_size(it, pattern)).fold(0, usize::saturating_add);
    match ast {
        Ast::Concat(concat) => sum(&concat.asts),
        Ast::Alternation(alternation) => sum(&alternation.asts).saturating_add(alternation.asts.len()),
        Ast::Group(group) => tree_size(&group.ast, pattern).saturating_add(2),
        Ast::Repetition(repetition) => match (tree_size(&repetition.ast, pattern), &repetition.op.kind) {
            (size, RepetitionKind::Range(Exactly(count) | AtLeast(count) | Bounded(_, count))) => {
                size.max(COPY_SIZE_MIN).saturating_mul((*count as usize).max(1))
            }
            (size, _) => size.saturating_add(1),
        },
        leaf => text_size(&pattern[leaf.span().start.offset..leaf.span().end.offset]),
    }
}

fn text_size(text: &str) -> usize {
    /// A class such as `\pL` is a large UTF-8 automaton.
    const UNICODE_CLASS_SIZE: usize = 1_500;
    text.len() + (text.matches(r"\p").count() + text.matches(r"\P").count()) * UNICODE_CLASS_SIZE
}

#[cfg(test)]
mod tests {
    use crate::{Request, compile};

    #[test]
    fn patterns_share_one_budget() {
        let check = |pattern: &str, count: usize, is_accepted: bool| {
            let conditions: Vec<_> = (0..count).map(|n| format!("endpoint REGEXP '{pattern}{n}'")).collect();
            let sql = format!("SELECT endpoint FROM l7_flow_log WHERE {}", conditions.join(" OR "));
            let request = Request::at(1_700_000_000);
            let error = compile(&sql, &request).err().map(|error| error.to_string());
            assert_eq!(error.is_none(), is_accepted, "{count} times {pattern}: {error:?}");
            assert!(error.is_none_or(|error| error.contains("too large in total")));
        };
        check("^/(users|orders)/[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}", 30, true);
        check(r"\\pL+", 30, true);
        check(r"\\pL{300}", 1, false);
        check(r"(\\pL{10}){10}", 2, false);
        check("a{1000}", 30, false);
        check(r"\\C(\\pL{10}){10}", 2, false);
        check(&format!("{}a{}", "(".repeat(20), "){999999}".repeat(20)), 1, false);
    }
}
