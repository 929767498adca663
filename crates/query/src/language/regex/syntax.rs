//! Translates RE2's syntax, which Prometheus, Loki and Tempo use, into a subset that means the same to
//! `regex-lite` and to ClickHouse.
//!
//! The engines disagree about flags, named classes and the cases of letters, so the subset spells those out.
//! Its dot matches any character, as ClickHouse's does. The reference is
//! <https://github.com/google/re2/wiki/Syntax>.

use std::sync::LazyLock;

use regex_syntax::{
    ast::{
        self, AssertionKind, Ast, ClassAsciiKind, ClassPerlKind, ClassSet, ClassSetItem, Flag, FlagsItemKind,
        GroupKind,
        HexLiteralKind::{UnicodeLong, UnicodeShort},
        LiteralKind, RepetitionKind, RepetitionRange,
        parse::Parser,
    },
    hir::{ClassUnicode, ClassUnicodeRange},
};

use crate::re2::has_case;

/// The letters that have other cases: about 3,000, all in Unicode's first two planes.
static CASED: LazyLock<ClassUnicode> = LazyLock::new(|| {
    ClassUnicode::new(
        ('\0'..='\u{1FFFF}').filter(|it| has_case(*it)).map(|it| ClassUnicodeRange::new(it, it)),
    )
});
/// The other cases of a class take a lookup for each of its letters. These take a few milliseconds.
const FOLDED_MAX: usize = 256 << 10;
const NO_UNICODE_CLASSES: &str = r"`\p` classes are not supported; list the characters, as in `[a-zà-ÿ]`";

#[derive(Debug)]
pub(super) struct Translation {
    pub(super) pattern: String,
    /// The number of letters whose other cases were looked up.
    pub(super) folded: usize,
    flags: Flags,
}

#[derive(Debug, Clone, Copy, Default)]
#[expect(clippy::struct_excessive_bools, reason = "these are RE2's four independent flags")]
struct Flags {
    ignores_case: bool,
    is_multi_line: bool,
    dot_matches_line_break: bool,
    is_lazy: bool,
}

/// `pattern` is a result of [`crate::re2::disambiguate`].
pub(super) fn translate(pattern: &str) -> Result<Translation, String> {
    let ast = Parser::new().parse(pattern).map_err(|error| error.kind().to_string())?;
    let mut out = Translation { pattern: String::new(), folded: 0, flags: Flags::default() };
    out.write(&ast)?;
    Ok(out)
}

impl Translation {
    /// The parser limits the depth of this recursion.
    fn write(&mut self, ast: &Ast) -> Result<(), &'static str> {
        match ast {
            Ast::Empty(_) => {}
            Ast::Flags(set) => self.flags.apply(&set.flags)?,
            Ast::Dot(_) if self.flags.dot_matches_line_break => self.pattern.push('.'),
            Ast::Dot(_) => self.pattern.push_str("[^\n]"),
            Ast::Assertion(assertion) => self.pattern.push_str(self.flags.assertion(&assertion.kind)?),
            Ast::Literal(literal) => self.write_item(&ClassSetItem::Literal((**literal).clone()))?,
            Ast::ClassPerl(class) => self.write_item(&ClassSetItem::Perl((**class).clone()))?,
            Ast::ClassBracketed(class) => self.write_item(&ClassSetItem::Bracketed(class.clone()))?,
            Ast::ClassUnicode(_) => return Err(NO_UNICODE_CLASSES),
            Ast::Repetition(repetition) => self.write_repetition(repetition)?,
            Ast::Group(group) => self.write_group(group)?,
            Ast::Concat(concat) => concat.asts.iter().try_for_each(|it| self.write(it))?,
            Ast::Alternation(alternation) => {
                for (at, branch) in alternation.asts.iter().enumerate() {
                    self.pattern.extend((at > 0).then_some('|'));
                    self.write(branch)?;
                }
            }
        }
        Ok(())
    }

    fn write_group(&mut self, group: &ast::Group) -> Result<(), &'static str> {
        let outer = self.flags;
        let is_word = |name: &str| name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_');
        match &group.kind {
            GroupKind::NonCapturing(flags) => {
                self.flags.apply(flags)?;
                self.pattern.push_str("(?:");
            }
            GroupKind::CaptureIndex(_) => self.pattern.push('('),
            GroupKind::CaptureName { name, .. } if is_word(&name.name) => {
                self.pattern.extend(["(?P<", &name.name, ">"]);
            }
            GroupKind::CaptureName { .. } => return Err("a group's name may have only a-z, A-Z, 0-9 and _"),
        }
        self.write(&group.ast)?;
        self.pattern.push(')');
        self.flags = outer;
        Ok(())
    }

    fn write_repetition(&mut self, repetition: &ast::Repetition) -> Result<(), &'static str> {
        if matches!(*repetition.ast, Ast::Repetition(_)) {
            return Err("a repetition operator follows another; put the first into parentheses");
        }
        self.write(&repetition.ast)?;
        let operator = match repetition.op.kind {
            RepetitionKind::ZeroOrOne => "?",
            RepetitionKind::ZeroOrMore => "*",
            RepetitionKind::OneOrMore => "+",
            RepetitionKind::Range(RepetitionRange::Exactly(count)) => &format!("{{{count}}}"),
            RepetitionKind::Range(RepetitionRange::AtLeast(min)) => &format!("{{{min},}}"),
            RepetitionKind::Range(RepetitionRange::Bounded(min, max)) => &format!("{{{min},{max}}}"),
        };
        self.pattern.push_str(operator);
        self.pattern.extend((repetition.greedy == self.flags.is_lazy).then_some('?'));
        Ok(())
    }

    /// Writes what matches one character.
    fn write_item(&mut self, item: &ClassSetItem) -> Result<(), &'static str> {
        let mut class = self.class(item)?;
        let is_negated = class.ranges().last().is_none_or(|it| it.end() == char::MAX);
        if is_negated {
            negate(&mut class);
        }
        match class.ranges() {
            [] => self.pattern.push('.'),
            [only] if !is_negated && only.start() == only.end() && only.start() != '\0' => {
                self.write_letter(only.start());
            }
            ranges => {
                self.pattern.push_str(if is_negated { "[^" } else { "[" });
                for range in ranges {
                    self.write_letter(range.start());
                    if range.end() > range.start() {
                        self.pattern.push('-');
                        self.write_letter(range.end());
                    }
                }
                self.pattern.push(']');
            }
        }
        Ok(())
    }

    fn write_letter(&mut self, letter: char) {
        match letter {
            '\0' => self.pattern.push_str(r"\x00"),
            _ => regex_syntax::escape_into(letter.encode_utf8(&mut [0; 4]), &mut self.pattern),
        }
    }

    /// The characters that an item matches. As in RE2, the other cases are added before it is negated.
    fn class(&mut self, item: &ClassSetItem) -> Result<ClassUnicode, &'static str> {
        let (mut class, is_negated) = match item {
            ClassSetItem::Empty(_) => (ClassUnicode::empty(), false),
            ClassSetItem::Literal(literal) => (self.ranges([(letter(literal)?, literal.c)])?, false),
            ClassSetItem::Range(range) => {
                (self.ranges([(letter(&range.start)?, letter(&range.end)?)])?, false)
            }
            ClassSetItem::Ascii(class) => (self.ranges(pairs(posix_ranges(&class.kind)))?, class.negated),
            ClassSetItem::Perl(class) => (self.ranges(pairs(perl_ranges(&class.kind)))?, class.negated),
            ClassSetItem::Unicode(_) => return Err(NO_UNICODE_CLASSES),
            ClassSetItem::Bracketed(class) => match &class.kind {
                ClassSet::Item(item) => (self.class(item)?, class.negated),
                ClassSet::BinaryOp(_) => return Err("classes have no set operations"),
            },
            ClassSetItem::Union(union) => {
                let mut ranges = vec![];
                for item in &union.items {
                    ranges.extend_from_slice(self.class(item)?.ranges());
                }
                (ClassUnicode::new(ranges), false)
            }
        };
        if is_negated {
            negate(&mut class);
        }
        Ok(class)
    }

    /// A class of these ranges, and of their other cases if those are ignored.
    fn ranges(&mut self, all: impl IntoIterator<Item = (char, char)>) -> Result<ClassUnicode, &'static str> {
        let mut class = ClassUnicode::new(all.into_iter().map(|it| ClassUnicodeRange::new(it.0, it.1)));
        if self.flags.ignores_case {
            let mut cased = class.clone();
            cased.intersect(&CASED);
            self.folded += cased.iter().map(ClassUnicodeRange::len).sum::<usize>();
            if self.folded > FOLDED_MAX {
                return Err(
                    "its classes are too large to ignore their case; use `(?i)` only where it matters",
                );
            }
            cased.case_fold_simple();
            class.union(&cased);
        }
        Ok(class)
    }
}

impl Flags {
    fn apply(&mut self, flags: &ast::Flags) -> Result<(), &'static str> {
        let mut is_set = true;
        for item in &flags.items {
            match item.kind {
                FlagsItemKind::Negation => is_set = false,
                FlagsItemKind::Flag(Flag::CaseInsensitive) => self.ignores_case = is_set,
                FlagsItemKind::Flag(Flag::MultiLine) => self.is_multi_line = is_set,
                FlagsItemKind::Flag(Flag::DotMatchesNewLine) => self.dot_matches_line_break = is_set,
                FlagsItemKind::Flag(Flag::SwapGreed) => self.is_lazy = is_set,
                FlagsItemKind::Flag(_) => return Err("the only flags are `i`, `m`, `s` and `U`"),
            }
        }
        Ok(())
    }

    const fn assertion(self, kind: &AssertionKind) -> Result<&'static str, &'static str> {
        Ok(match kind {
            AssertionKind::StartLine if self.is_multi_line => "(?m:^)",
            AssertionKind::EndLine if self.is_multi_line => "(?m:$)",
            AssertionKind::StartLine | AssertionKind::StartText => "^",
            AssertionKind::EndLine | AssertionKind::EndText => "$",
            AssertionKind::WordBoundary => r"\b",
            AssertionKind::NotWordBoundary => r"\B",
            _ => return Err(r"the only word boundaries are `\b` and `\B`"),
        })
    }
}

/// The library would find a gap between the neighbors of the surrogates, unless one range has both.
fn negate(class: &mut ClassUnicode) {
    let [below, above] = ['\u{D7FF}', '\u{E000}'];
    if class.iter().any(|it| it.end() == below) && class.iter().any(|it| it.start() == above) {
        class.push(ClassUnicodeRange::new(below, above));
    }
    class.negate();
}

/// Refuses `\u` and `\U`, which RE2 lacks.
const fn letter(literal: &ast::Literal) -> Result<char, &'static str> {
    match literal.kind {
        LiteralKind::HexFixed(UnicodeShort | UnicodeLong)
        | LiteralKind::HexBrace(UnicodeShort | UnicodeLong) => Err(r"write a code point as `\x{20AC}`"),
        _ => Ok(literal.c),
    }
}

fn pairs(bounds: &str) -> impl Iterator<Item = (char, char)> {
    bounds.chars().step_by(2).zip(bounds.chars().skip(1).step_by(2))
}

/// The first and the last character of each range.
const fn perl_ranges(kind: &ClassPerlKind) -> &'static str {
    match kind {
        ClassPerlKind::Digit => posix_ranges(&ClassAsciiKind::Digit),
        // Unlike `[[:space:]]`, it lacks the vertical tab.
        ClassPerlKind::Space => "\t\n\x0C\r  ",
        ClassPerlKind::Word => posix_ranges(&ClassAsciiKind::Word),
    }
}

/// Like [`perl_ranges`].
const fn posix_ranges(kind: &ClassAsciiKind) -> &'static str {
    match kind {
        ClassAsciiKind::Alnum => "09AZaz",
        ClassAsciiKind::Alpha => "AZaz",
        ClassAsciiKind::Ascii => "\0\x7F",
        ClassAsciiKind::Blank => "\t\t  ",
        ClassAsciiKind::Cntrl => "\0\x1F\x7F\x7F",
        ClassAsciiKind::Digit => "09",
        ClassAsciiKind::Graph => "!~",
        ClassAsciiKind::Lower => "az",
        ClassAsciiKind::Print => " ~",
        ClassAsciiKind::Punct => "!/:@[`{~",
        ClassAsciiKind::Space => "\t\r  ",
        ClassAsciiKind::Upper => "AZ",
        ClassAsciiKind::Word => "09AZ__az",
        ClassAsciiKind::Xdigit => "09AFaf",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_other_character_has_a_case() {
        let mut others = CASED.clone();
        others.negate();
        let mut folded = others.clone();
        folded.case_fold_simple();
        assert_eq!(folded, others);
    }
}
