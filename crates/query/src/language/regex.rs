//! Regular expressions from queries, with bounded memory and time.
//!
//! `regex-lite` limits only the compiled size. A search also takes memory for states × groups and time for
//! states × bytes, and cannot be interrupted. So both are bounded before it starts.

mod syntax;

use std::{
    borrow::Cow,
    cell::{Cell, OnceCell},
    sync::Arc,
};

pub use regex_lite::Captures;
use regex_lite::RegexBuilder;

use super::Error;
use crate::re2::disambiguate;

const COMPILED_BYTES_MIN: usize = 1 << 10;
/// Enough for a dashboard variable with some hundred values.
const COMPILED_BYTES_MAX: usize = 256 << 10;
/// The compiled size of one state, which is also the memory that a search needs per state and group.
const STATE_BYTES: usize = 32;
/// Maximum memory of one search.
const SEARCH_BYTES_MAX: usize = 16 << 20;
/// More memory than this is freed after each search, because a query may have hundreds of expressions.
const RETAINED_BYTES_MAX: usize = 256 << 10;
/// Maximum states × bytes of one search: a few seconds, if all states are active at every byte.
const STEPS_MAX: usize = 1 << 28;
/// Copying the positions of this many groups is charged as one more step.
const GROUPS_PER_STEP: usize = 16;

thread_local! {
    /// What is left of [`Regex::with_budget`].
    static BUDGET_BYTES: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Restores the previous budget, also after a panic, because threads are reused.
struct BudgetScope(Option<usize>);

impl Drop for BudgetScope {
    fn drop(&mut self) {
        BUDGET_BYTES.set(self.0);
    }
}

#[derive(Debug, Clone)]
pub struct Regex {
    source: Arc<str>,
    compiled: regex_lite::Regex,
    /// An upper bound.
    states: usize,
}

/// Admits searches until one is too expensive or the query is canceled. From then on nothing matches, and
/// [`SearchGuard::run`] discards the result.
pub struct SearchGuard<'a> {
    check_canceled: &'a dyn Fn() -> Result<(), Error>,
    failure: OnceCell<Error>,
}

impl SearchGuard<'_> {
    pub fn run<T>(
        check_canceled: impl Fn() -> Result<(), Error>,
        work: impl FnOnce(&SearchGuard<'_>) -> T,
    ) -> Result<T, Error> {
        let guard = SearchGuard { check_canceled: &check_canceled, failure: OnceCell::new() };
        let result = work(&guard);
        guard.failure.into_inner().map_or(Ok(result), Err)
    }

    pub(super) fn admits(&self, regex: &Regex, text: &str) -> bool {
        let bytes_max = STEPS_MAX / regex.states / (1 + regex.compiled.captures_len() / GROUPS_PER_STEP);
        if text.len() > bytes_max {
            self.failure.get_or_init(|| {
                Error::Execution(format!(
                    "the regular expression `{:.80}` is too complex for a value of {} bytes (at most \
                     {bytes_max}); simplify it, or filter such values out first",
                    regex.as_str(),
                    text.len(),
                ))
            });
        } else if let Err(error) = (self.check_canceled)() {
            self.failure.get_or_init(|| error);
        }
        self.failure.get().is_none()
    }
}

impl Regex {
    /// A budget for 128 label matchers of the largest size.
    pub const QUERY_BUDGET_BYTES: usize = 256 * COMPILED_BYTES_MAX;

    /// Limits the total size of what `work` compiles, and so its time, in whichever parser or parameter.
    pub fn with_budget<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
        let _scope = BudgetScope(BUDGET_BYTES.replace(Some(bytes)));
        work()
    }

    /// `pattern` has RE2's syntax, without `\p` classes and octal escapes.
    pub fn new(pattern: &str) -> Result<Self, String> {
        let source = disambiguate(pattern);
        let syntax::Translation { pattern, folded, .. } =
            syntax::translate(&source).map_err(|error| format!("invalid regular expression: {error}"))?;
        // The library reveals the compiled size only by refusing to exceed a limit.
        let mut bytes = COMPILED_BYTES_MIN;
        let compiled = loop {
            match RegexBuilder::new(&pattern).dot_matches_new_line(true).size_limit(bytes).build() {
                Ok(compiled) => break compiled,
                Err(_) if bytes < COMPILED_BYTES_MAX => bytes *= 2,
                Err(error) => return Err(format!("invalid regular expression: {error}")),
            }
        };
        if let Some(left) = BUDGET_BYTES.get() {
            let error = "the regular expressions are too large in total; use fewer or simpler ones";
            BUDGET_BYTES.set(Some(left.checked_sub(bytes.max(folded)).ok_or(error)?));
        }
        let regex = Self { source: source.into(), compiled, states: bytes / STATE_BYTES };
        if regex.search_bytes() > SEARCH_BYTES_MAX {
            return Err("the regular expression has too many capture groups; use (?:...) instead".to_owned());
        }
        Ok(regex)
    }

    /// An expression that must match a whole value, and in which `.` also matches a line break.
    pub fn anchored(pattern: &str) -> Result<Self, String> {
        // On its own first, or `a)|(b` would escape the anchors.
        Self::new(pattern).and_then(|inner| Self::new(&format!("^(?s:{})$", inner.as_str())))
    }

    /// The expression as written, but for the forms that other parsers would misread.
    pub fn as_str(&self) -> &str {
        &self.source
    }

    /// An equivalent for ClickHouse's `match`.
    pub(super) fn portable(&self) -> &str {
        self.compiled.as_str()
    }

    pub fn capture_names(&self) -> impl Iterator<Item = Option<&str>> {
        self.compiled.capture_names()
    }

    pub fn is_match(&self, text: &str, guard: &SearchGuard<'_>) -> bool {
        guard.admits(self, text) && self.searcher().is_match(text)
    }

    pub fn captures<'t>(&self, text: &'t str, guard: &SearchGuard<'_>) -> Option<Captures<'t>> {
        guard.admits(self, text).then(|| self.searcher().captures(text))?
    }

    /// The first `count` matches. Finding each may take a search of the whole text.
    pub fn all_captures<'t>(
        &self,
        text: &'t str,
        count: usize,
        guard: &SearchGuard<'_>,
    ) -> Vec<Captures<'t>> {
        let searcher = self.searcher();
        let mut matches = searcher.captures_iter(text);
        std::iter::from_fn(|| guard.admits(self, text).then(|| matches.next())?).take(count).collect()
    }

    /// A clone shares the compiled form, but has its own memory for searches.
    pub(super) fn searcher(&self) -> Cow<'_, regex_lite::Regex> {
        if self.search_bytes() > RETAINED_BYTES_MAX {
            Cow::Owned(self.compiled.clone())
        } else {
            Cow::Borrowed(&self.compiled)
        }
    }

    fn search_bytes(&self) -> usize {
        self.states * self.compiled.captures_len() * STATE_BYTES
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn groups_are_limited_by_the_memory_that_they_need() {
        assert!(Regex::anchored(&"()".repeat(1_800)).unwrap_err().contains("too many capture groups"));
        let list: Vec<_> = (0..100).map(|number| format!("(pod-{number}-.*)")).collect();
        let regex = Regex::anchored(&list.join("|")).unwrap();
        assert_eq!(SearchGuard::run(|| Ok(()), |guard| regex.is_match("pod-99-x", guard)), Ok(true));
    }

    #[test]
    fn finding_the_cases_of_large_classes_is_limited() {
        let classes = |count| format!("(?i){}", r"[a-\x{10FFFF}]".repeat(count));
        assert!(Regex::new(&classes(100)).unwrap_err().contains("too large to ignore their case"));
        assert!(Regex::new(&format!("(?i){}", "[一-龥]".repeat(100))).is_ok());
        let compiled = || (0..9).take_while(|_| Regex::new(&classes(80)).is_ok()).count();
        assert_eq!(Regex::with_budget(1 << 20, compiled), 4);
    }

    #[test]
    fn groups_keep_their_numbers_and_greed() {
        let regex = Regex::new("(?U)(a){0}(?P<lazy>b+)(b+?)(.*)").unwrap();
        let found = regex.searcher().captures("bbbbc").unwrap();
        assert_eq!([&found["lazy"], &found[3], &found[4]], ["b", "bbb", ""]);
    }

    #[test]
    fn only_simple_expressions_may_search_long_values() {
        let text = "a".repeat(512 << 10);
        let search = |it| SearchGuard::run(|| Ok(()), |guard| Regex::new(it).unwrap().is_match(&text, guard));
        assert_eq!(search(r"a|(?i)error \d+|timeout|connection refused"), Ok(true));
        assert!(search("(?:(?:.*){900}){2}b").unwrap_err().to_string().contains("too complex"));
    }

    #[test]
    fn cancellation_ends_a_series_of_searches() {
        let (regex, checks) = (Regex::new("a").unwrap(), Cell::new(0));
        let check = || if checks.replace(checks.get() + 1) < 2 { Ok(()) } else { Err(Error::Interrupted) };
        let result = SearchGuard::run(check, |guard| regex.all_captures("aaaaaaaa", 100, guard).len());
        assert_eq!((result, checks.get()), (Err(Error::Interrupted), 3));
    }
}
