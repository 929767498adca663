//! Parses a template, and resolves its variables and functions.

use metaflow_query::language::{Regex, Scanner};

use crate::{Control, Dialect, Node, Pipeline, Signature, Template, Term, Value, functions};

/// Maximum nesting of blocks, parentheses, pipes and fields, which are parsed and rendered recursively.
const DEPTH_MAX: usize = 32;
/// Maximum number of operands and function calls, each of which may copy a whole log line.
const TERMS_MAX: usize = 512;
const REGEXES_MAX: usize = 16;
const KEYWORDS: [&str; 10] =
    ["if", "with", "range", "else", "end", "break", "continue", "define", "block", "template"];

struct Parser<'a> {
    rest: &'a str,
    dialect: Dialect,
    template: Template,
    /// The names of the variables in scope, by slot.
    variables: Vec<&'a str>,
    is_in_range: bool,
    terms: usize,
}

pub(crate) fn parse(text: &str, dialect: Dialect) -> Result<Template, String> {
    let variables = [""].into_iter().chain(dialect.variables.iter().map(|(name, _)| *name)).collect();
    let template = Template { predefined: dialect.variables, ..Template::default() };
    let mut parser = Parser { rest: text, dialect, template, variables, is_in_range: false, terms: 0 };
    match parser.block(0)? {
        (nodes, None) => Ok(Template { nodes, ..parser.template }),
        (_, Some(keyword)) => Err(format!("{keyword} without if, with or range")),
    }
}

impl<'a> Parser<'a> {
    /// Consumes nodes up to the end of the text, or up to the `else` or `end` that it returns.
    fn block(&mut self, depth: usize) -> Result<(Vec<Node>, Option<&'static str>), String> {
        check_depth(depth)?;
        let mut nodes = vec![];
        loop {
            let Some((mut text, action)) = self.rest.split_once("{{") else {
                nodes.push(Node::Text(std::mem::take(&mut self.rest).to_owned()));
                return Ok((nodes, None));
            };
            self.rest = action;
            if let Some(action) = action.strip_prefix('-').filter(|it| it.starts_with(char::is_whitespace)) {
                (text, self.rest) = (text.trim_ascii_end(), action);
            }
            nodes.extend((!text.is_empty()).then(|| Node::Text(text.to_owned())));
            match KEYWORDS.into_iter().find(|keyword| self.eat_word(keyword)) {
                Some(keyword @ ("else" | "end")) => return Ok((nodes, Some(keyword))),
                Some(keyword @ ("if" | "with" | "range")) => nodes.push(self.control(keyword, depth + 1)?),
                Some(keyword @ ("break" | "continue")) if !self.is_in_range => {
                    return Err(format!("{keyword} outside of range"));
                }
                Some("break") => nodes.push(Node::Break),
                Some("continue") => nodes.push(Node::Continue),
                Some(keyword) => nodes.extend(self.named(keyword, depth + 1)?),
                None if self.eat("/*") => self.rest = self.rest.split_once("*/").ok_or("unclosed comment")?.1,
                None => nodes.push(Node::Action(self.pipeline(1, depth)?)),
            }
            self.close()?;
        }
    }

    /// Consumes everything from after the keyword to `{{ end`.
    fn control(&mut self, keyword: &str, depth: usize) -> Result<Node, String> {
        let (control, targets_max) = match keyword {
            "if" => (Control::If, 1),
            "with" => (Control::With, 1),
            _ => (Control::Range, 2),
        };
        let (outer_variables, was_in_range) = (self.variables.len(), self.is_in_range);
        let pipeline = self.pipeline(targets_max, depth)?;
        self.close()?;
        self.is_in_range |= control == Control::Range;
        let ((body, mut last), mut otherwise) = (self.block(depth)?, vec![]);
        self.is_in_range = was_in_range;
        if last == Some("else") {
            (otherwise, last) = if control != Control::Range && self.eat_word(keyword) {
                (vec![self.control(keyword, depth + 1)?], Some("end"))
            } else {
                self.close().and_then(|()| self.block(depth))?
            };
        }
        self.variables.truncate(outer_variables);
        check_end(keyword, last).map(|()| Node::Control(control, pipeline, body, otherwise))
    }

    /// Consumes the rest of `define`, `block` or `template`, except for the last braces.
    fn named(&mut self, keyword: &str, depth: usize) -> Result<Option<Node>, String> {
        let name = self.string()?;
        let data = if self.is_at_end() { Term::Constant(Value::Nil) } else { self.pipe(depth)? };
        if keyword != "template" {
            self.close()?;
            let outer =
                (std::mem::replace(&mut self.variables, vec![""]), std::mem::take(&mut self.is_in_range));
            let (body, last) = self.block(depth)?;
            check_end(keyword, last)?;
            (self.variables, self.is_in_range) = outer;
            self.template.definitions.insert(name.clone(), body);
        }
        Ok((keyword != "define").then_some(Node::Include(name, data)))
    }

    /// Consumes a pipe, and before it the variables that it declares or assigns.
    fn pipeline(&mut self, targets_max: usize, depth: usize) -> Result<Pipeline, String> {
        let (start, mut names) = (self.rest, vec![]);
        while names.len() < targets_max && (names.is_empty() || self.eat(",")) && self.eat("$") {
            names.push(self.take(is_word));
        }
        let declares = self.eat(":=");
        if names.is_empty() || !(declares || self.eat("=")) {
            (self.rest, names) = (start, vec![]);
        }
        let term = self.pipe(depth)?;
        if declares {
            self.variables.extend(&names);
        }
        Ok(Pipeline { targets: names.iter().map(|name| self.slot(name)).collect::<Result<_, _>>()?, term })
    }

    /// Consumes commands that are separated by `|`. Each gets the previous result as its last argument.
    fn pipe(&mut self, mut depth: usize) -> Result<Term, String> {
        let mut piped = None;
        loop {
            check_depth(depth)?;
            let head = match self.function_name() {
                Some(name) => Ok(name),
                None => Err(self.operand(depth + 1)?),
            };
            let mut arguments = vec![];
            while !self.is_at_end() {
                arguments.push(self.operand(depth + 1)?);
            }
            arguments.extend(piped);
            let term = match head {
                Ok(name) => self.call(name, arguments)?,
                Err(term) if arguments.is_empty() => term,
                Err(Term::Field(receiver, method)) => {
                    arguments.splice(..0, [*receiver, Term::Constant(method.into())]);
                    Term::Call(functions::METHOD, None, arguments)
                }
                Err(_) => return Err("only a function can have arguments or follow |".to_owned()),
            };
            if !self.eat("|") {
                return Ok(term);
            }
            (piped, depth) = (Some(term), depth + 1);
        }
    }

    /// Consumes the name of a function, unless a field of its result follows.
    fn function_name(&mut self) -> Option<&'a str> {
        let (start, name) = (self.skip_space(), self.take(is_word));
        if is_function_name(name) && !self.rest.starts_with('.') {
            return Some(name);
        }
        self.rest = start;
        None
    }

    fn operand(&mut self, mut depth: usize) -> Result<Term, String> {
        self.count()?;
        let mut term = self.primary(depth)?;
        while self.is_at_field() && self.eat(".") {
            depth += 1;
            check_depth(depth)?;
            let name = self.take(is_word).to_owned();
            if matches!(term, Term::Dot | Term::Variable(0)) {
                self.template.fields.insert(name.clone());
            }
            term = Term::Field(Box::new(term), name);
        }
        self.template.reads_all |= matches!(term, Term::Dot | Term::Variable(0));
        Ok(term)
    }

    fn primary(&mut self, depth: usize) -> Result<Term, String> {
        if self.eat("(") {
            let inner = self.pipe(depth)?;
            return if self.eat(")") { Ok(inner) } else { Err(self.expected(")")) };
        }
        if self.eat("$") {
            let name = self.take(is_word);
            return self.slot(name).map(Term::Variable);
        }
        if self.is_at_field() {
            return Ok(Term::Dot);
        }
        if self.rest.starts_with(['"', '`']) {
            return self.string().map(|text| Term::Constant(text.into()));
        }
        let error = self.expected("a field such as .level, a variable, a string, a number or a function");
        if self.rest.starts_with('\'') {
            let letter: char = self.string()?.parse().map_err(|_| error)?;
            return Ok(Term::Constant(Value::Integer(u32::from(letter).into())));
        }
        let is_name = self.rest.starts_with(is_name_start);
        Ok(match self.take(|letter| is_word(letter) || (!is_name && ".+-".contains(letter))) {
            "." => Term::Dot,
            name if is_function_name(name) => self.call(name, vec![])?,
            word => Term::Constant(constant(word).ok_or(error)?),
        })
    }

    fn string(&mut self) -> Result<String, String> {
        let quote = self.skip_space().bytes().next().filter(|byte| b"\"`'".contains(byte));
        let (quote, mut is_escaped) = (quote.ok_or_else(|| self.expected("a string"))?, false);
        let length = self.rest.bytes().skip(1).position(|byte| {
            let is_end = byte == quote && !is_escaped;
            is_escaped = byte == b'\\' && quote != b'`' && !is_escaped;
            is_end
        });
        let (literal, rest) = self.rest.split_at(length.ok_or("unterminated string")? + 2);
        let text =
            Scanner::new(literal).string().ok().flatten().ok_or_else(|| self.expected("a valid string"))?;
        self.rest = rest;
        Ok(text)
    }

    fn call(&mut self, name: &str, arguments: Vec<Term>) -> Result<Term, String> {
        self.count()?;
        let own = find(self.dialect.functions, name);
        let unknown = || format!("{name:.40} is not supported; write a field as .{name:.40}");
        let (count_min, count_max, name) =
            own.or_else(|| find(functions::SIGNATURES, name)).ok_or_else(unknown)?;
        if !(count_min..=count_max).contains(&arguments.len()) {
            return Err(format!("wrong number of arguments for {name}"));
        }
        self.template.functions.insert(name);
        let regex = match arguments.first() {
            _ if own.is_some() => return Ok(Term::DialectCall(name, arguments)),
            Some(Term::Constant(Value::Text(pattern))) if functions::takes_regex(name) => {
                self.template.regexes += 1;
                Some(Regex::new(pattern)?)
            }
            _ => None,
        };
        if self.template.regexes > REGEXES_MAX {
            return Err(format!("more than {REGEXES_MAX} regular expressions"));
        }
        Ok(Term::Call(name, regex, arguments))
    }

    fn slot(&self, name: &str) -> Result<usize, String> {
        self.variables.iter().rposition(|it| *it == name).ok_or_else(|| format!("${name:.40} is not defined"))
    }

    fn count(&mut self) -> Result<(), String> {
        self.terms += 1;
        if self.terms > TERMS_MAX {
            return Err(format!("more than {TERMS_MAX} operands and functions"));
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

    fn is_at_field(&self) -> bool {
        self.rest.strip_prefix('.').is_some_and(|rest| rest.starts_with(is_name_start))
    }

    /// Whether a command ends here.
    fn is_at_end(&mut self) -> bool {
        self.skip_space().is_empty() || self.rest.starts_with(['|', ')', '}']) || self.rest.starts_with("-}}")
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
        self.rest = self.rest.trim_ascii_start();
        self.rest
    }

    fn expected(&self, what: &str) -> String {
        format!("expected {what}, found {:?}", self.rest.chars().take(20).collect::<String>())
    }
}

fn find(signatures: &[Signature], name: &str) -> Option<Signature> {
    signatures
        .iter()
        .find_map(|(min, max, names)| Some((*min, *max, names.split(' ').find(|it| *it == name)?)))
}

fn constant(word: &str) -> Option<Value> {
    let digits = word.replace('_', "");
    let with_radix = |(prefix, radix)| i64::from_str_radix(digits.strip_prefix(prefix)?, radix).ok();
    let integer = [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8), ("", 10)].into_iter().find_map(with_radix);
    match word {
        "nil" => Some(Value::Nil),
        "true" | "false" => Some(Value::Bool(word == "true")),
        _ => integer.map(Value::Integer).or_else(|| digits.parse().map(Value::Float).ok()),
    }
}

fn check_depth(depth: usize) -> Result<(), String> {
    if depth > DEPTH_MAX { Err(format!("more than {DEPTH_MAX} levels")) } else { Ok(()) }
}

fn check_end(keyword: &str, last: Option<&str>) -> Result<(), String> {
    if last == Some("end") { Ok(()) } else { Err(format!("{keyword} without end")) }
}

fn is_function_name(word: &str) -> bool {
    word.starts_with(is_name_start) && !["nil", "true", "false"].contains(&word)
}

fn is_name_start(letter: char) -> bool {
    letter.is_alphabetic() || letter == '_'
}

fn is_word(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}
