//! Adapts a query's tokens to `sqlparser`, whose grammar is both larger and smaller than ours.
//!
//! Only the words in [`KEYWORDS`] stay keywords. That puts the rest of its grammar out of reach, including
//! statements that write and rules that backtrack exponentially, and frees those words for use as names.
//! ClickHouse's and DeepFlow's syntax that it lacks is rewritten:
//!
//! | Written | Parsed as |
//! |---|---|
//! | `WITH value AS name` | `WITH name AS (SELECT value)`, where `SELECT` has no position |
//! | `LIMIT 1 BY key LIMIT 10` | `LIMIT 1 BY key FETCH 10` |
//! | `a UNION ALL b LIMIT 10` | `a UNION ALL (b LIMIT 10)` |
//! | `application.1s` | `` application.`1s` `` |
//! | `SLIMIT 5` | Nothing; see [`Rewritten::series_limits`] |

use sqlparser::{
    keywords::Keyword,
    tokenizer::{Location, Span, Token, TokenWithSpan, Word},
};

use super::syntax::{too_deep, unsupported};
use crate::{error::Error, request::ROWS_MAX};

/// Some are not supported, but must not be mistaken for an alias: `FROM a ANY JOIN b`.
const KEYWORDS: &str = "ALL AND ANTI ANY ARRAY AS ASC ASOF BETWEEN BY CASE CAST CROSS CUBE CURRENT DAY DAYS \
    DESC DISTINCT ELSE END EXCEPT EXISTS FALSE FETCH FILL FILTER FINAL FIRST FOLLOWING FORMAT FROM FULL \
    GLOBAL GROUP HAVING HOUR HOURS ILIKE IN INNER INTERSECT INTERVAL INTO IS JOIN LAST LEFT LIKE LIMIT \
    MICROSECOND MICROSECONDS MILLISECOND MILLISECONDS MINUTE MINUTES MONTH MONTHS NATURAL NOT NULL NULLS \
    OFFSET ON ONLY OR ORDER OUTER OVER PARTITION PRECEDING PREWHERE QUALIFY QUARTER RANGE RECURSIVE REGEXP \
    RIGHT RLIKE ROLLUP ROW ROWS SECOND SECONDS SELECT SEMI SETTINGS STEP THEN TIES TO TOTALS TRUE UNBOUNDED \
    UNION USING WEEK WEEKS WHEN WHERE WINDOW WITH YEAR YEARS";
/// More than the parser accepts. Each level can copy its tokens once.
const BRACKETS_MAX: usize = 32;

#[derive(Default)]
pub(super) struct Rewritten {
    /// Without whitespace and comments.
    pub(super) tokens: Vec<TokenWithSpan>,
    /// Each `SLIMIT`, by the position of its `SELECT`.
    pub(super) series_limits: Vec<(Location, u64)>,
}

/// The state within one pair of brackets. Numbers are indexes into the rewritten tokens.
#[derive(Default)]
struct Level {
    /// The start of the current entry of a `WITH` list.
    definition: Option<usize>,
    /// The start of the current `SELECT`.
    select: Option<usize>,
    /// Whether that `SELECT` has `ORDER BY` or `LIMIT`.
    has_tail: bool,
    has_limit_by: bool,
    has_set_operator: bool,
}

pub(super) fn rewrite(mut tokens: Vec<TokenWithSpan>) -> Result<Rewritten, Error> {
    tokens.retain(|token| !matches!(token.token, Token::Whitespace(_)));
    select_keywords(&mut tokens);
    let (mut out, mut level, mut outer) = (Rewritten::default(), Level::default(), vec![]);
    let mut rest = tokens.as_slice();
    while let [token, after @ ..] = rest {
        rest = after;
        match (&token.token, after) {
            (Token::LParen | Token::LBracket, _) => {
                if outer.len() == BRACKETS_MAX {
                    return Err(too_deep(token.span.into()));
                }
                outer.push(std::mem::take(&mut level));
            }
            (Token::RParen | Token::RBracket, _) => {
                out.end_select(&mut level);
                level = outer.pop().unwrap_or_default();
            }
            (Token::SemiColon, _) => out.end_select(&mut level),
            (Token::Comma, _) if level.definition.is_some() => {
                out.end_definition(&mut level);
                level.definition = Some(out.tokens.len() + 1);
            }
            (Token::Number(digits, _), [unit, more @ ..])
                if digits.starts_with('.') && out.ends_at(token) && token.span.end == unit.span.start =>
            {
                if let Token::Word(Word { value, quote_style: None, .. }) = &unit.token {
                    let interval = Token::make_word(&format!("{}{value}", &digits[1..]), None);
                    out.tokens.extend([Token::Period, interval].map(|it| TokenWithSpan::new(it, token.span)));
                    rest = more;
                    continue;
                }
            }
            (_, [TokenWithSpan { token: Token::Number(digits, _), span }, more @ ..])
                if is_word(token, "SLIMIT") && level.select.is_some() =>
            {
                let limit = digits.parse().ok().filter(|limit| *limit <= ROWS_MAX).ok_or_else(|| {
                    Error::at(*span, format!("expected an integer up to {ROWS_MAX} after SLIMIT"))
                })?;
                out.series_limits.extend(level.select.map(|at| (out.tokens[at].span.start, limit)));
                rest = more;
                continue;
            }
            _ if keyword(token) == Keyword::ASOF => {
                let suggestion = "join on time buckets, or use the window function lag";
                return Err(unsupported(token.span.into(), "ASOF JOIN", suggestion));
            }
            _ if keyword(token) == Keyword::INTO && level.select.is_some() => {
                return Err(unsupported(token.span.into(), "INTO", "use metaflow query -o csv"));
            }
            _ if keyword(token) == Keyword::LIMIT && level.has_limit_by => {
                out.tokens.push(TokenWithSpan::new(Token::make_keyword("FETCH"), token.span));
                continue;
            }
            _ => out.track(keyword(token), after.first().map(keyword), &mut level),
        }
        out.tokens.push(token.clone());
    }
    out.end_select(&mut level);
    Ok(out)
}

/// Whether the token is this unquoted word, which need not be a keyword.
pub(super) fn is_word(token: &TokenWithSpan, word: &str) -> bool {
    matches!(&token.token, Token::Word(Word { value, quote_style: None, .. })
        if value.eq_ignore_ascii_case(word))
}

pub(super) fn keyword(token: &TokenWithSpan) -> Keyword {
    match &token.token {
        Token::Word(word) => word.keyword,
        _ => Keyword::NoKeyword,
    }
}

/// Turns keywords into plain words unless they are ours and stand where a keyword can.
fn select_keywords(tokens: &mut [TokenWithSpan]) {
    let mut is_name = false;
    for at in 0..tokens.len() {
        let is_called = tokens.get(at + 1).is_some_and(|next| next.token == Token::LParen);
        if let Token::Word(Word { value, keyword, .. }) = &mut tokens[at].token
            && *keyword != Keyword::NoKeyword
        {
            let is_function = is_called && matches!(keyword, Keyword::ANY | Keyword::ARRAY | Keyword::FORMAT);
            if is_name || is_function || !KEYWORDS.split(' ').any(|ours| ours.eq_ignore_ascii_case(value)) {
                *keyword = Keyword::NoKeyword;
            }
        }
        is_name = tokens[at].token == Token::Period || keyword(&tokens[at]) == Keyword::AS;
    }
}

impl Rewritten {
    /// Updates the state for a keyword that is about to be appended.
    fn track(&mut self, word: Keyword, next: Option<Keyword>, level: &mut Level) {
        use Keyword::{
            BY, CUBE, EXCEPT, FILL, GROUP, INTERSECT, ORDER, PARTITION, ROLLUP, TIES, TOTALS, UNION,
        };
        let previous = self.tokens.last();
        match word {
            Keyword::WITH if !matches!(next, Some(FILL | TOTALS | ROLLUP | CUBE | TIES)) => {
                level.definition = Some(self.tokens.len() + 1);
            }
            Keyword::SELECT => {
                self.end_definition(level);
                level.select = Some(self.tokens.len());
            }
            ORDER | Keyword::LIMIT => level.has_tail = true,
            BY if !matches!(previous.map(keyword), Some(ORDER | GROUP | PARTITION)) => {
                level.has_limit_by = true
            }
            EXCEPT if previous.is_some_and(|previous| previous.token == Token::Mul) => {}
            UNION | INTERSECT | EXCEPT => {
                level.has_set_operator = true;
                self.end_select(level);
            }
            Keyword::FORMAT => self.end_select(level),
            _ => {}
        }
    }

    /// Whether `token` follows the last word without a space.
    fn ends_at(&self, token: &TokenWithSpan) -> bool {
        self.tokens
            .last()
            .is_some_and(|last| matches!(last.token, Token::Word(_)) && last.span.end == token.span.start)
    }

    /// In ClickHouse, `ORDER BY` and `LIMIT` belong to one operand of a set operation, not to the result.
    fn end_select(&mut self, level: &mut Level) {
        if let Some(start) = level.select.take().filter(|_| level.has_set_operator && level.has_tail) {
            let span = self.tokens[start].span;
            self.tokens.insert(start, TokenWithSpan::new(Token::LParen, span));
            self.tokens.push(TokenWithSpan::new(Token::RParen, span));
        }
        *level = Level { has_set_operator: level.has_set_operator, ..Level::default() };
    }

    fn end_definition(&mut self, level: &mut Level) {
        let Some(start) = level.definition.take() else { return };
        let Some([_, .., word, name]) = self.tokens.get(start..) else { return };
        if keyword(word) != Keyword::AS || !matches!(name.token, Token::Word(_)) {
            return;
        }
        let bracket = |token| TokenWithSpan::new(token, word.span);
        let select = TokenWithSpan::new(Token::make_keyword("SELECT"), Span::empty());
        let (head, close) =
            ([name.clone(), word.clone(), bracket(Token::LParen), select], bracket(Token::RParen));
        self.tokens.truncate(self.tokens.len() - 2);
        self.tokens.splice(start..start, head);
        self.tokens.push(close);
    }
}
