//! Parses the expressions within braces.

use std::cell::Cell;

use metaflow_query::language::{Error, Matcher, Scanner};

use super::Parser;
use crate::{
    expr::Expr,
    fields::Field,
    value::{Comparison, Type, Value},
};

const UNITS_NS: [(&str, f64); 9] = [
    ("ns", 1.0),
    ("us", 1e3),
    ("µs", 1e3),
    ("ms", 1e6),
    ("s", 1e9),
    ("m", 60e9),
    ("h", 3_600e9),
    ("d", 86_400e9),
    ("w", 604_800e9),
];

/// Arithmetic operators, the loosest first.
const LEVELS: [&str; 3] = ["+-", "*/%", "^"];

impl Parser<'_> {
    pub(super) fn condition(&mut self) -> Result<Expr, Error> {
        let (at, expr) = (self.scanner, self.expr()?);
        self.truth(expr, true, at)
    }

    /// Consumes an expression that depends on the span.
    pub(super) fn of_span(&mut self, kind: Type) -> Result<Expr, Error> {
        let (at, expr) = (self.scanner, self.expr()?);
        self.check(&expr, kind, at)?;
        if expr.fields().is_empty() { Err(at.expected("an attribute or an intrinsic")) } else { Ok(expr) }
    }

    /// Consumes a duration, or arithmetic on numbers.
    pub(super) fn scalar(&mut self) -> Result<Value, Error> {
        let at = self.scanner;
        match self.arithmetic(0) {
            Ok(Expr::Constant(value @ Value::Duration(_))) => Ok(value),
            // The result of arithmetic on durations has no unit.
            Ok(Expr::Constant(value))
                if value.number().is_some() && !self.since(at).contains(['s', 'm', 'h']) =>
            {
                Ok(value)
            }
            _ => Err(at.expected(&Type::Number.name())),
        }
    }

    /// Consumes a name such as `span.http.route` or `span."a b"`, and returns the field's index.
    pub(super) fn field(&mut self) -> Result<usize, Error> {
        let at = self.scanner;
        let found = Field::find(&name(&mut self.scanner)).ok_or_else(|| {
            at.expected(
                "an attribute that starts with span., resource., event., link., instrumentation. or a dot, \
                 or an intrinsic such as name, duration, status or kind",
            )
        })?;
        Ok(self.add(found))
    }

    pub(super) fn add(&mut self, field: Field) -> usize {
        self.fields.iter().position(|known| known.name == field.name).unwrap_or_else(|| {
            self.fields.push(field);
            self.fields.len() - 1
        })
    }

    /// Consumes a number or a duration.
    pub(super) fn number(&mut self) -> Result<Value, Error> {
        let (at, last) = (self.scanner, Cell::new(' '));
        let text = self.scanner.take_while(|it| {
            last.replace(it) == 'e' && "+-".contains(it) || it.is_alphanumeric() || it == '.'
        });
        let value = match text.bytes().all(|byte| byte.is_ascii_digit()) {
            true => text.parse().ok().map(Value::Int),
            false => text.parse().ok().filter(|it: &f64| it.is_finite()).map(Value::Float),
        };
        let duration = || nanoseconds(text).map(|it| Value::Duration(it as i64));
        value.or_else(duration).ok_or_else(|| at.expected(&Type::Number.name()))
    }

    fn expr(&mut self) -> Result<Expr, Error> {
        let (start, mut left) = (self.scanner, self.relation()?);
        while let Some(operator) = self.eat_any(["&&", "||"]) {
            let (at, right) = (self.scanner, self.relation()?);
            let both = Box::new([self.truth(left, true, start)?, self.truth(right, true, at)?]);
            left = if operator == "&&" { Expr::And(both) } else { Expr::Or(both) };
        }
        Ok(left)
    }

    fn relation(&mut self) -> Result<Expr, Error> {
        let (start, known) = (self.scanner, self.fields.len());
        let left = self.arithmetic(0)?;
        if let Some(symbol) = self.eat_any(["=~", "!~"]) {
            self.check(&left, Type::Text, start)?;
            let at = self.scanner;
            let pattern = self.scanner.string()?.ok_or_else(|| at.expected("a quoted regular expression"))?;
            let matcher =
                Matcher::new(String::new(), symbol, pattern).map_err(|problem| at.error(problem))?;
            return Ok(Expr::Matches(Box::new(left), Box::new(matcher)));
        }
        let Some((_, how)) = self.comparison() else { return Ok(left) };
        let (at, right) = (self.scanner, self.arithmetic(0)?);
        self.check(&right, self.kind(&left), at)?;
        let is_unordered = |it| {
            matches!(self.kind(it), Type::Bool | Type::Keyword(_))
                || matches!(it, &Expr::Constant(Value::Nil))
        };
        if !how.is_equality() && [&left, &right].into_iter().any(is_unordered) {
            return Err(at.error("compare this with = or !="));
        }
        match (left, right) {
            (left, Expr::Constant(value)) => self.with_constant(left, how, value, known),
            (Expr::Constant(value), right) => self.with_constant(right, how.flipped(), value, known),
            (left, right) => Some(Expr::Compare(how, Box::new([left, right]))),
        }
        .ok_or_else(|| start.error("intrinsics and resource.service.name are never nil"))
    }

    /// `known` is the number of fields before this comparison.
    fn with_constant(&mut self, subject: Expr, how: Comparison, value: Value, known: usize) -> Option<Expr> {
        let (name, kind) = match subject {
            Expr::Field(at) => (self.fields[at].name.as_str(), self.fields[at].kind),
            _ => ("", Type::Any),
        };
        let plain = compare(subject.clone(), how, value.clone());
        Some(match (name, how, value) {
            (_, Comparison::NotEqual, Value::Nil) => Expr::Exists(Box::new(subject)),
            (_, _, Value::Nil) if kind != Type::Any || name == "resource.service.name" => return None,
            (_, _, Value::Nil) => Expr::Not(Box::new(Expr::Exists(Box::new(subject)))),
            ("nestedSetParent", Comparison::Less, Value::Int(0))
            | ("nestedSetParent", Comparison::Equal, Value::Int(-1)) => {
                self.fields.truncate(known);
                compare(Expr::Field(self.add(Field::is_root())), Comparison::Equal, Value::Bool(true))
            }
            // Grafana's service graph links to observed requests by PromQL's `span_name`, their endpoint.
            ("name", Comparison::Equal, value) => {
                Expr::Or(Box::new([plain, compare(Expr::Field(self.add(Field::endpoint())), how, value)]))
            }
            // Tempo prints IDs without leading zeros.
            (
                "trace:id" | "link:traceID" | "span:id" | "span:parentID" | "link:spanID",
                _,
                Value::Text(id),
            ) if how.is_equality() => {
                let digits = if name.contains("trace") { 32 } else { 16 };
                let both = Box::new([
                    plain,
                    compare(subject, how, Value::Text(format!("{:0>digits$}", id.to_lowercase()))),
                ]);
                if how == Comparison::Equal { Expr::Or(both) } else { Expr::And(both) }
            }
            _ => plain,
        })
    }

    /// Consumes operands with the operators from this one of [`LEVELS`] on.
    fn arithmetic(&mut self, level_min: usize) -> Result<Expr, Error> {
        let (start, mut left) = (self.scanner, self.operand()?);
        while let Some(symbol) = self.scanner.peek()
            && let Some(level) =
                LEVELS.iter().position(|it| it.contains(symbol)).filter(|it| *it >= level_min)
        {
            self.scanner.expect(&symbol.to_string())?;
            // `^` is right-associative.
            let (at, right) =
                (self.scanner, self.nested(|it| it.arithmetic((level + 1).min(LEVELS.len() - 1)))?);
            self.check(&left, Type::Number, start)?;
            self.check(&right, Type::Number, at)?;
            left = folded(left, symbol, right, at)?;
        }
        Ok(left)
    }

    fn operand(&mut self) -> Result<Expr, Error> {
        self.count()?;
        if self.scanner.peek() == Some('(') {
            return self.enclosed(Self::expr);
        }
        let Some(sign) = self.eat_any(["!", "-"]) else { return self.leaf() };
        let (at, inner) = (self.scanner, self.nested(|it| it.arithmetic(LEVELS.len() - 1))?);
        match inner {
            _ if sign == "!" => self.truth(inner, false, at),
            Expr::Constant(Value::Duration(nanos)) => Ok(Expr::Constant(Value::Duration(-nanos))),
            _ => self
                .check(&inner, Type::Number, at)
                .and_then(|()| folded(Expr::Constant(Value::Int(0)), '-', inner, at)),
        }
    }

    fn leaf(&mut self) -> Result<Expr, Error> {
        if let Some(text) = self.scanner.string()? {
            return Ok(Expr::Constant(Value::Text(text)));
        }
        let mut ahead = self.scanner;
        let word = ahead.take_while(|it| it.is_alphanumeric() || "_.:".contains(it));
        let value = match word {
            "true" | "false" => Value::Bool(word == "true"),
            "nil" => Value::Nil,
            "minInt" => Value::Int(i64::MIN),
            "maxInt" => Value::Int(i64::MAX),
            _ if word.trim_start_matches('.').starts_with(|it: char| it.is_ascii_digit()) => {
                return self.number().map(Expr::Constant);
            }
            _ => match Value::keyword(word) {
                Some(keyword) => keyword,
                None => return self.field().map(Expr::Field),
            },
        };
        self.scanner = ahead;
        Ok(Expr::Constant(value))
    }

    /// The condition that an expression is true or false. A missing attribute is neither.
    fn truth(&self, expr: Expr, wanted: bool, at: Scanner<'_>) -> Result<Expr, Error> {
        self.check(&expr, Type::Bool, at)?;
        Ok(match expr {
            Expr::Field(_) => compare(expr, Comparison::Equal, Value::Bool(wanted)),
            _ if wanted => expr,
            _ => Expr::Not(Box::new(expr)),
        })
    }

    pub(super) fn check(&self, expr: &Expr, wanted: Type, at: Scanner<'_>) -> Result<(), Error> {
        if self.kind(expr).fits(wanted) { Ok(()) } else { Err(at.expected(&wanted.name())) }
    }

    fn kind(&self, expr: &Expr) -> Type {
        match expr {
            Expr::Constant(value) => value.kind(),
            Expr::Field(at) => self.fields[*at].kind,
            Expr::Arithmetic(..) => Type::Number,
            _ => Type::Bool,
        }
    }
}

pub(super) fn compare(subject: Expr, how: Comparison, value: Value) -> Expr {
    match subject {
        Expr::Constant(left) => Expr::Constant(Value::Bool(how.holds(&left, &value))),
        _ => Expr::Compare(how, Box::new([subject, Expr::Constant(value)])),
    }
}

fn folded(left: Expr, symbol: char, right: Expr, at: Scanner<'_>) -> Result<Expr, Error> {
    match (left, right) {
        (Expr::Constant(left), Expr::Constant(right)) => match left.apply(symbol, &right) {
            Value::Nil => Err(at.error("this is a division by zero, or arithmetic on nil")),
            value => Ok(Expr::Constant(value)),
        },
        (left, right) => Ok(Expr::Arithmetic(symbol, Box::new([left, right]))),
    }
}

/// Consumes a field's name. After its scope, it may have quoted parts, and most operators belong to it.
fn name(scanner: &mut Scanner<'_>) -> String {
    let state = std::cell::RefCell::new((String::new(), false, false, false));
    scanner.take_while(|letter| {
        let (name, is_scoped, is_quoted, is_escaped) = &mut *state.borrow_mut();
        match letter {
            _ if std::mem::take(is_escaped) => name.push(letter),
            '\\' if *is_quoted => *is_escaped = true,
            '"' if *is_scoped => *is_quoted = !*is_quoted,
            _ if *is_quoted || letter.is_alphanumeric() || "_.:".contains(letter) => name.push(letter),
            _ if *is_scoped && !letter.is_whitespace() && !"{}()=~!<>&|^,".contains(letter) => {
                name.push(letter)
            }
            _ => return false,
        }
        *is_scoped |= letter == '.';
        true
    });
    state.into_inner().0
}

/// Parses a duration such as `1m30.5s`.
fn nanoseconds(mut text: &str) -> Option<f64> {
    let mut total = 0.0;
    loop {
        let (count, rest) = text.split_at(text.find(char::is_alphabetic)?);
        text = rest.trim_start_matches(char::is_alphabetic);
        let (_, unit_ns) =
            UNITS_NS.into_iter().find(|(unit, _)| *unit == &rest[..rest.len() - text.len()])?;
        total += (count.parse::<f64>().ok()? * unit_ns).round();
        if text.is_empty() {
            return Some(total);
        }
    }
}
