//! The part of Go's template language that `line_format` and `label_format` commonly use: labels, functions,
//! pipes and `if`. Variables and loops are left out.

mod functions;

use std::collections::BTreeSet;

use metaflow_query::language::{Regex, Scanner, SearchGuard};

use super::entry::Entry;
use functions::{Function, Value, check_length};

/// Maximum nesting of `if`, parentheses and pipes, which are parsed and rendered recursively.
const DEPTH_MAX: usize = 32;
/// Maximum number of labels and function calls, each of which may copy a whole line.
const TERMS_MAX: usize = 256;
const REGEXES_MAX: usize = 16;
/// Maximum number of arguments, which are all in memory at once.
const ARGUMENTS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Template {
    nodes: Vec<Node>,
    labels: BTreeSet<String>,
    pub(crate) regexes: usize,
    terms: usize,
}

#[derive(Debug)]
enum Node {
    Text(String),
    Print(Term),
    If(Term, Vec<Node>, Vec<Node>),
}

#[derive(Debug)]
enum Term {
    Constant(Value),
    Label(String),
    /// With the compiled first argument, if the function takes a regular expression.
    Call(Function, Option<Regex>, Vec<Term>),
}

struct Parser<'a> {
    rest: &'a str,
    template: Template,
}

impl Template {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut parser = Parser { rest: text, template: Self::default() };
        match parser.block(0).map_err(|problem| format!("invalid template: {problem}"))? {
            (nodes, None) => Ok(Self { nodes, ..parser.template }),
            (_, Some(keyword)) => Err(format!("invalid template: {keyword} without if")),
        }
    }

    pub(crate) fn inputs(&self) -> impl Iterator<Item = &str> {
        self.labels.iter().map(String::as_str)
    }

    pub(crate) fn render(&self, entry: &Entry, guard: &SearchGuard<'_>) -> Result<String, String> {
        let mut text = String::new();
        render(&self.nodes, entry, guard, &mut text).map(|()| text)
    }
}

fn render(nodes: &[Node], entry: &Entry, guard: &SearchGuard<'_>, out: &mut String) -> Result<(), String> {
    for node in nodes {
        match node {
            Node::Text(text) => out.push_str(text),
            Node::Print(term) => out.push_str(&term.evaluate(entry, guard)?.text()),
            Node::If(condition, then, otherwise) => {
                render(
                    if condition.evaluate(entry, guard)?.is_true() { then } else { otherwise },
                    entry,
                    guard,
                    out,
                )?;
            }
        }
        check_length(out.len())?;
    }
    Ok(())
}

impl Term {
    fn evaluate(&self, entry: &Entry, guard: &SearchGuard<'_>) -> Result<Value, String> {
        match self {
            Self::Constant(value) => Ok(value.clone()),
            Self::Label(name) => Ok(entry.get(name).into()),
            Self::Call(function, regex, terms) => {
                let arguments =
                    terms.iter().map(|term| term.evaluate(entry, guard)).collect::<Result<Vec<_>, _>>()?;
                function.call(&arguments, regex.as_ref(), entry, guard)
            }
        }
    }
}

impl<'a> Parser<'a> {
    /// Consumes nodes up to the end of the text, or up to the `else` or `end` that it returns.
    fn block(&mut self, depth: usize) -> Result<(Vec<Node>, Option<&'static str>), String> {
        let mut nodes = vec![];
        loop {
            let Some((mut text, action)) = self.rest.split_once("{{") else {
                nodes.push(Node::Text(std::mem::take(&mut self.rest).to_owned()));
                return Ok((nodes, None));
            };
            self.rest = action;
            if let Some(action) = action.strip_prefix('-').filter(|it| it.starts_with(char::is_whitespace)) {
                (text, self.rest) = (text.trim_end(), action);
            }
            nodes.push(Node::Text(text.to_owned()));
            match ["if", "else", "end"].into_iter().find(|keyword| self.eat_word(keyword)) {
                Some("if") => nodes.push(self.conditional(depth + 1)?),
                Some(keyword) => return Ok((nodes, Some(keyword))),
                None => {
                    nodes.push(Node::Print(self.pipe(depth)?));
                    self.close()?;
                }
            }
        }
    }

    /// Consumes everything from after `if` to `{{ end }}`.
    fn conditional(&mut self, depth: usize) -> Result<Node, String> {
        let condition = self.pipe(depth)?;
        self.close()?;
        let (then, mut keyword) = self.block(depth)?;
        let mut otherwise = vec![];
        if keyword == Some("else") {
            if self.eat_word("if") {
                return Ok(Node::If(condition, then, vec![self.conditional(depth + 1)?]));
            }
            self.close()?;
            (otherwise, keyword) = self.block(depth)?;
        }
        if keyword != Some("end") {
            return Err("if without end".to_owned());
        }
        self.close().map(|()| Node::If(condition, then, otherwise))
    }

    /// Consumes commands that are separated by `|`. Each gets the previous result as its last argument.
    fn pipe(&mut self, mut depth: usize) -> Result<Term, String> {
        let mut piped = None;
        loop {
            if depth > DEPTH_MAX {
                return Err(format!("more than {DEPTH_MAX} levels"));
            }
            let term = match self.function()? {
                Some(function) => {
                    let mut arguments = vec![];
                    while !self.skip_space().starts_with(['|', ')', '}']) && !self.rest.starts_with("-}}") {
                        arguments.push(self.operand(depth + 1)?);
                    }
                    arguments.extend(piped);
                    self.call(function, arguments)?
                }
                None if piped.is_some() => return Err(self.expected("a function after |")),
                None => self.operand(depth + 1)?,
            };
            if !self.eat("|") {
                return Ok(term);
            }
            (piped, depth) = (Some(term), depth + 1);
        }
    }

    fn operand(&mut self, depth: usize) -> Result<Term, String> {
        if let Some(function) = self.function()? {
            return self.call(function, vec![]);
        }
        if self.eat("(") {
            let inner = self.pipe(depth)?;
            return if self.eat(")") { Ok(inner) } else { Err(self.expected(")")) };
        }
        if self.rest.starts_with(['"', '`']) {
            return self.string().map(|text| Term::Constant(Value::Text(text)));
        }
        let error = self.expected("a label such as .level, a string, a number or a function");
        let word = self.take(|letter| is_word(letter) || letter == '.' || letter == '-');
        let number = word.parse().map(Value::Integer).ok().or_else(|| word.parse().map(Value::Float).ok());
        if let Some(constant) = number.or_else(|| word.parse().map(Value::Bool).ok()) {
            return Ok(Term::Constant(constant));
        }
        let name =
            word.strip_prefix('.').filter(|it| !it.is_empty() && it.chars().all(is_word)).ok_or(error)?;
        self.template.labels.insert(name.to_owned());
        self.count().map(|()| Term::Label(name.to_owned()))
    }

    fn string(&mut self) -> Result<String, String> {
        let (quote, mut is_escaped) = (self.rest.as_bytes()[0], false);
        let length = self.rest.bytes().skip(1).position(|byte| {
            let is_end = byte == quote && !is_escaped;
            is_escaped = byte == b'\\' && quote == b'"' && !is_escaped;
            is_end
        });
        let (literal, rest) = self.rest.split_at(length.ok_or("unterminated string")? + 2);
        let text =
            Scanner::new(literal).string().ok().flatten().ok_or_else(|| self.expected("a valid string"))?;
        self.rest = rest;
        Ok(text)
    }

    /// Consumes a function name, if a name is next.
    fn function(&mut self) -> Result<Option<Function>, String> {
        let rest = self.skip_space();
        let name = &rest[..rest.len() - rest.trim_start_matches(is_word).len()];
        if name.is_empty() || name.starts_with(|it: char| it.is_ascii_digit()) || name.parse::<bool>().is_ok()
        {
            return Ok(None);
        }
        self.rest = &rest[name.len()..];
        let unknown = || format!("{name:.40} is not supported; write a label as .{name:.40}");
        Function::find(name).ok_or_else(unknown).map(Some)
    }

    fn call(&mut self, function: Function, arguments: Vec<Term>) -> Result<Term, String> {
        self.count()?;
        if !function.accepts(arguments.len()) || arguments.len() > ARGUMENTS_MAX {
            return Err(format!("wrong number of arguments for {}", function.name));
        }
        let regex = match arguments.first() {
            _ if !function.takes_regex() => None,
            Some(Term::Constant(Value::Text(pattern))) if self.template.regexes < REGEXES_MAX => {
                self.template.regexes += 1;
                Some(Regex::new(pattern)?)
            }
            _ => return Err(format!("use at most {REGEXES_MAX} regular expressions, and only as strings")),
        };
        Ok(Term::Call(function, regex, arguments))
    }

    fn count(&mut self) -> Result<(), String> {
        self.template.terms += 1;
        if self.template.terms > TERMS_MAX {
            return Err(format!("more than {TERMS_MAX} labels and functions"));
        }
        Ok(())
    }

    fn close(&mut self) -> Result<(), String> {
        if self.eat("-}}") {
            self.skip_space();
        } else if !self.eat("}}") {
            return Err(self.expected("}}"));
        }
        Ok(())
    }

    fn eat(&mut self, symbol: &str) -> bool {
        self.skip_space().strip_prefix(symbol).map(|rest| self.rest = rest).is_some()
    }

    fn eat_word(&mut self, word: &str) -> bool {
        self.skip_space().strip_prefix(word).is_some_and(|rest| !rest.starts_with(is_word)) && self.eat(word)
    }

    fn take(&mut self, accept: impl Fn(char) -> bool) -> &'a str {
        let (taken, rest) = self.rest.split_at(self.rest.find(|it| !accept(it)).unwrap_or(self.rest.len()));
        self.rest = rest;
        taken
    }

    fn skip_space(&mut self) -> &'a str {
        self.rest = self.rest.trim_start();
        self.rest
    }

    fn expected(&self, what: &str) -> String {
        format!("expected {what}, found {:?}", self.rest.chars().take(20).collect::<String>())
    }
}

fn is_word(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}
