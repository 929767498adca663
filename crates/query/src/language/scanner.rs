//! Reads the tokens of a query on demand, since what a character means depends on the context: `:` is part of
//! a metric name, except in a subquery's brackets.

use super::Error;
use super::duration;

/// Maximum nesting and tree height. Parsing, evaluating and dropping a tree are recursive.
pub const DEPTH_MAX: usize = 128;

/// A position in a query. It never rests on whitespace or a comment.
#[derive(Clone, Copy)]
pub struct Scanner<'a> {
    text: &'a str,
    rest: &'a str,
    nesting: usize,
}

impl<'a> Scanner<'a> {
    pub fn new(text: &'a str) -> Self {
        let mut scanner = Self { text, rest: text, nesting: 0 };
        scanner.advance(0);
        scanner
    }

    pub fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }

    /// An error at this position.
    pub fn error(&self, message: impl std::fmt::Display) -> Error {
        let before = &self.text[..self.text.len() - self.rest.len()];
        let line = before.matches('\n').count() + 1;
        let column = before.chars().rev().take_while(|letter| *letter != '\n').count() + 1;
        Error::Invalid(format!("{line}:{column}: parse error: {message}"))
    }

    pub fn expected(&self, what: &str) -> Error {
        let found: String = self.rest.chars().take_while(|letter| !letter.is_whitespace()).take(20).collect();
        match found.as_str() {
            "" => self.error(format!("expected {what}, found the end of the query")),
            _ => self.error(format!("expected {what}, found {found:?}")),
        }
    }

    /// Counts a level of recursion, until [`Self::leave`].
    pub fn enter(&mut self) -> Result<(), Error> {
        self.nesting += 1;
        if self.nesting > DEPTH_MAX { Err(self.too_deep()) } else { Ok(()) }
    }

    pub fn leave(&mut self) {
        self.nesting -= 1;
    }

    pub fn too_deep(&self) -> Error {
        self.error(format!("the expression is more than {DEPTH_MAX} levels deep"))
    }

    /// Consumes a symbol or a case-insensitive keyword, if it is next.
    pub fn eat(&mut self, token: &str) -> bool {
        let is_next = if token.starts_with(is_word_start) {
            self.run(|letter| is_word(letter) || letter == ':').eq_ignore_ascii_case(token)
        } else {
            self.rest.starts_with(token)
        };
        if is_next {
            self.advance(token.len());
        }
        is_next
    }

    pub fn expect(&mut self, token: &str) -> Result<(), Error> {
        if self.eat(token) { Ok(()) } else { Err(self.expected(&format!("{token:?}"))) }
    }

    /// Consumes a metric or function name.
    pub fn identifier(&mut self) -> Option<&'a str> {
        let is_next = self.rest.starts_with(|letter| is_word_start(letter) || letter == ':');
        is_next.then(|| self.advance(self.run(|letter| is_word(letter) || letter == ':').len()))
    }

    /// Consumes a plain or quoted label name.
    pub fn label(&mut self) -> Result<String, Error> {
        if self.rest.starts_with(is_word_start) {
            return Ok(self.advance(self.run(is_word).len()).to_owned());
        }
        let at = *self;
        self.string()?.filter(|name| !name.is_empty()).ok_or_else(|| at.expected("a label name"))
    }

    /// Consumes a number, or a duration as seconds.
    pub fn number(&mut self) -> Result<Option<f64>, Error> {
        if !self.rest.starts_with(|letter: char| letter.is_ascii_digit() || letter == '.') {
            return Ok(None);
        }
        let mut token = self.run(|letter| is_word(letter) || letter == '.');
        let is_hex = token.starts_with("0x") || token.starts_with("0X");
        if let Some(exponent) = self.rest[token.len()..].strip_prefix(['+', '-'])
            && token.ends_with(['e', 'E'])
            && !is_hex
        {
            token = &self.rest[..self.rest.len() - exponent.trim_start_matches(is_word).len()];
        }
        let digits = token.replace('_', "");
        let integer = |digits, radix| u64::from_str_radix(digits, radix).ok().map(|number| number as f64);
        let number = if is_hex {
            integer(&digits[2..], 16)
        } else {
            let octal = digits.strip_prefix('0').and_then(|digits| integer(digits, 8));
            octal.or_else(|| digits.parse().ok()).or_else(|| duration::seconds(token))
        };
        let number = number.ok_or_else(|| self.expected("a number or a duration such as 1h30m"))?;
        self.advance(token.len());
        Ok(Some(number))
    }

    /// Consumes a string literal with Go's escapes.
    pub fn string(&mut self) -> Result<Option<String>, Error> {
        let mut letters = self.rest.chars();
        let Some(quote @ ('"' | '\'' | '`')) = letters.next() else { return Ok(None) };
        let mut bytes = vec![];
        loop {
            match letters.next().filter(|letter| *letter != '\n' || quote == '`') {
                None => return Err(self.error("unterminated string")),
                Some(letter) if letter == quote => break,
                Some('\\') if quote != '`' => unescape(&mut letters, quote, &mut bytes).ok_or_else(|| {
                    self.error(r"invalid escape sequence; in a regular expression, write \\ for a backslash")
                })?,
                Some(letter) => bytes.extend(letter.encode_utf8(&mut [0; 4]).bytes()),
            }
        }
        let text = String::from_utf8(bytes).map_err(|_| self.error("the string is not valid UTF-8"))?;
        self.advance(self.rest.len() - letters.as_str().len());
        Ok(Some(text))
    }

    /// Consumes the next characters that satisfy `accept`.
    pub fn take_while(&mut self, accept: impl Fn(char) -> bool) -> &'a str {
        self.advance(self.run(accept).len())
    }

    /// The next characters that satisfy `accept`.
    fn run(&self, accept: impl Fn(char) -> bool) -> &'a str {
        &self.rest[..self.rest.len() - self.rest.trim_start_matches(accept).len()]
    }

    /// Consumes and returns `bytes`, and skips the whitespace and comments after them.
    fn advance(&mut self, bytes: usize) -> &'a str {
        let (token, rest) = self.rest.split_at(bytes);
        self.rest = rest.trim_start();
        while self.rest.starts_with('#') {
            self.rest = self.rest.trim_start_matches(|letter| letter != '\n').trim_start();
        }
        token
    }
}

fn is_word_start(letter: char) -> bool {
    letter.is_ascii_alphabetic() || letter == '_'
}

fn is_word(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

/// Decodes the escape sequence after a backslash.
fn unescape(letters: &mut std::str::Chars<'_>, quote: char, out: &mut Vec<u8>) -> Option<()> {
    let first = letters.next()?;
    let mut digits = |start: u32, count, radix: u32| {
        (0..count).try_fold(start, |number, _| Some(number * radix + letters.next()?.to_digit(radix)?))
    };
    match first {
        'x' => out.push(u8::try_from(digits(0, 2, 16)?).ok()?),
        '0'..='7' => out.push(u8::try_from(digits(first.to_digit(8)?, 2, 8)?).ok()?),
        'u' | 'U' => {
            let letter = char::from_u32(digits(0, if first == 'u' { 4 } else { 8 }, 16)?)?;
            out.extend(letter.encode_utf8(&mut [0; 4]).bytes());
        }
        _ if first == quote => out.push(quote as u8),
        _ => out.push(b"\x07\x08\x0c\n\r\t\x0b\\"[r"abfnrtv\".find(first)?]),
    }
    Some(())
}
