//! Parses TraceQL. Each comparison of a span's field is lowered to a predicate on the way.

use metaflow_query::language::{Error, Matcher, Scanner};
use metaflow_query::{
    QUERY_BYTES_MAX,
    selection::{Literal, Operator, Predicate, field},
};

use crate::{
    fields::{Field, Kind},
    spanset::{Aggregate, Combination, Condition, Relation, Spanset, Threshold},
    view::{Test, View},
};

/// Maximum number of comparisons, operators and stages. Most become a column, and the number also bounds the
/// height of the tree.
const PARTS_MAX: usize = 100;

const OPERATORS: [&str; 8] = ["=~", "!~", "!=", ">=", "<=", ">", "<", "="];
const RELATIONS: [(&str, Relation); 5] = [
    (">>", Relation::Descendant),
    ("<<", Relation::Ancestor),
    (">", Relation::Child),
    ("<", Relation::Parent),
    ("~", Relation::Sibling),
];
const UNITS_NS: [(&str, f64); 7] =
    [("ns", 1.0), ("us", 1e3), ("µs", 1e3), ("ms", 1e6), ("s", 1e9), ("m", 60e9), ("h", 3_600e9)];

#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) root: Spanset,
    /// The comparisons that [`Condition::Span`] refers to.
    pub(crate) tests: Vec<Test>,
    /// The fields that the query names, which results show.
    pub(crate) fields: Vec<Field>,
}

struct Parser<'a> {
    scanner: Scanner<'a>,
    tests: Vec<Test>,
    fields: Vec<Field>,
    parts: usize,
}

impl Query {
    /// A condition that at least one row of every matching trace satisfies.
    pub(crate) fn candidates(&self) -> Test {
        let tests = |view: View| Vec::from_iter(self.tests.iter().map(|test| test[view as usize].clone()));
        View::ALL.map(|view| self.root.candidates(&tests(view)))
    }

    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        if text.len() > QUERY_BYTES_MAX {
            return Err(Error::Invalid(format!("the query is longer than {QUERY_BYTES_MAX} bytes")));
        }
        let mut parser = Parser { scanner: Scanner::new(text), tests: vec![], fields: vec![], parts: 0 };
        let root = parser.pipeline()?;
        // Hints only tune how Tempo runs a query.
        if parser.scanner.eat("with") {
            parser.scanner.expect("(")?;
            parser.scanner.take_while(|letter| letter != ')');
            parser.scanner.expect(")")?;
        }
        match parser.scanner.peek() {
            None => Ok(Self { root, tests: parser.tests, fields: parser.fields }),
            Some(_) => {
                Err(parser.scanner.expected("an operator such as && or >>, | and a stage, or the end"))
            }
        }
    }
}

impl<'a> Parser<'a> {
    fn pipeline(&mut self) -> Result<Spanset, Error> {
        let mut input = self.logical()?;
        while self.scanner.eat("|") {
            self.count()?;
            input = self.stage(input)?;
        }
        Ok(input)
    }

    /// As in Tempo, `&&` and `||` have the same precedence.
    fn logical(&mut self) -> Result<Spanset, Error> {
        let mut left = self.structural()?;
        while let Some(operator) = self.eat_any(["&&", "||"]) {
            let how = if operator == "&&" { Combination::Both } else { Combination::Either };
            left = Spanset::Combine(Box::new(left), how, Box::new(self.structural()?));
        }
        Ok(left)
    }

    fn structural(&mut self) -> Result<Spanset, Error> {
        let mut left = self.spanset()?;
        loop {
            let before = self.scanner;
            let modifier = self.eat_any(["!", "&"]);
            let Some((_, relation)) = RELATIONS.into_iter().find(|(symbol, _)| self.scanner.eat(symbol))
            else {
                self.scanner = before;
                return Ok(left);
            };
            let how = match modifier {
                None => Combination::Related(relation),
                Some("!") => Combination::Unrelated(relation),
                Some(_) => Combination::Pairs(relation),
            };
            left = Spanset::Combine(Box::new(left), how, Box::new(self.spanset()?));
        }
    }

    fn spanset(&mut self) -> Result<Spanset, Error> {
        self.count()?;
        if self.scanner.eat("(") {
            let inner = self.pipeline()?;
            return self.scanner.expect(")").map(|()| inner);
        }
        if !self.scanner.eat("{") {
            return Err(self.scanner.expected("a spanset such as { resource.service.name = \"cart\" }"));
        }
        let is_empty = self.scanner.peek() == Some('}');
        let condition = if is_empty { Condition::Constant(true) } else { self.condition()? };
        match self.scanner.eat("}") {
            true => Ok(Spanset::Filter(condition)),
            false => Err(self.scanner.expected("&&, || or }; arithmetic is not supported")),
        }
    }

    fn stage(&mut self, input: Spanset) -> Result<Spanset, Error> {
        if self.scanner.peek() == Some('{') {
            return Ok(Spanset::Combine(
                Box::new(input),
                Combination::Intersection,
                Box::new(self.spanset()?),
            ));
        }
        let Some(name) = self.eat_any(["select", "count", "avg", "min", "max", "sum"]) else {
            return Err(self.scanner.expected(
                "count, avg, min, max, sum or select; for rates and quantiles, query traces_spanmetrics_* \
                 with PromQL",
            ));
        };
        self.scanner.expect("(")?;
        let mut shown = if name == "count" { None } else { Some(self.shown_field()?) };
        while name == "select" && self.scanner.eat(",") {
            shown = Some(self.shown_field()?);
        }
        self.scanner.expect(")")?;
        let aggregate = match (name, shown) {
            ("select", _) => return Ok(input),
            (_, None) => Aggregate::Count,
            ("avg", Some(index)) => Aggregate::Avg(index),
            ("min", Some(index)) => Aggregate::Min(index),
            ("max", Some(index)) => Aggregate::Max(index),
            (_, Some(index)) => Aggregate::Sum(index),
        };
        Ok(Spanset::Having(Box::new(input), aggregate, self.threshold()?))
    }

    fn condition(&mut self) -> Result<Condition, Error> {
        let mut left = self.term()?;
        while let Some(operator) = self.eat_any(["&&", "||"]) {
            let both = Box::new([left, self.term()?]);
            left = if operator == "&&" { Condition::And(both) } else { Condition::Or(both) };
        }
        Ok(left)
    }

    fn term(&mut self) -> Result<Condition, Error> {
        self.count()?;
        if self.scanner.eat("(") {
            let inner = self.condition()?;
            return self.scanner.expect(")").map(|()| inner);
        }
        if self.scanner.eat("!") {
            return Ok(Condition::Not(Box::new(self.term()?)));
        }
        let (at, name) = (self.scanner, self.name()?);
        Ok(match name.as_str() {
            "true" | "false" => Condition::Constant(name == "true"),
            "traceDuration" | "trace:duration" => Condition::TraceDuration(self.threshold()?),
            "rootName" | "trace:rootName" => Condition::RootName(self.matcher()?),
            "rootServiceName" | "trace:rootService" => Condition::RootService(self.matcher()?),
            "nestedSetParent" => Condition::ParentNumber(self.threshold()?),
            _ => {
                let index = self.show(&name, at)?;
                let test = self.comparison(&self.fields[index].clone())?;
                self.tests.push(test);
                Condition::Span(self.tests.len() - 1)
            }
        })
    }

    /// Consumes what follows a field. A span that lacks the field passes no comparison but `= nil`.
    fn comparison(&mut self, subject: &Field) -> Result<Test, Error> {
        let Some(symbol) = self.eat_any(OPERATORS) else {
            return match self.scanner.peek() {
                Some('&' | '|' | ')' | '}') if subject.kind == Kind::Any => {
                    Ok(subject.satisfies(|value| value.equals("true")))
                }
                _ => Err(self.scanner.expected("a comparison such as = \"a\"; arithmetic is not supported")),
            };
        };
        let (at, is_equality) = (self.scanner, ["=", "!="].contains(&symbol));
        if is_equality && self.scanner.eat("nil") {
            let exists = subject.satisfies(|_| Predicate::constant(true));
            return Ok(if symbol == "=" { exists.map(Predicate::negated) } else { exists });
        }
        let (operator, literal) = match (symbol, self.literal(subject.kind)?) {
            ("=" | "!=", literal) => (Operator::Equal, literal),
            _ if matches!(subject.kind, Kind::Keyword(_)) => {
                return Err(at.error("compare this with = or !="));
            }
            ("=~" | "!~", Literal::Text(pattern)) => {
                Matcher::new(String::new(), symbol, pattern.clone()).map_err(|problem| at.error(problem))?;
                (Operator::Match, format!("^(?:{pattern})$").into())
            }
            ("=~" | "!~", _) => return Err(at.expected("a quoted regular expression")),
            ("<", literal) => (Operator::Less, literal),
            ("<=", literal) => (Operator::LessEqual, literal),
            (">", literal) => (Operator::Greater, literal),
            (_, literal) => (Operator::GreaterEqual, literal),
        };
        let test = subject.satisfies(|value| {
            let test = value.compare(operator, literal.clone());
            if symbol.starts_with('!') { test.negated() } else { test }
        });
        // Grafana's service graph links to spans by PromQL's `span_name`, which is the endpoint.
        let is_name = subject.kind == Kind::Name && symbol == "=" && literal != Literal::from("");
        let or_endpoint = |test| Predicate::Any(vec![test, field("endpoint").equals(literal.clone())]);
        Ok(if is_name { test.map(or_endpoint) } else { test })
    }

    fn literal(&mut self, kind: Kind) -> Result<Literal, Error> {
        let at = self.scanner;
        match kind {
            Kind::Keyword(words) => {
                let word = words.iter().find(|word| self.scanner.eat(word));
                let word =
                    word.ok_or_else(|| at.expected(&format!("one of {}, without quotes", words.join(", "))))?;
                Ok((*word).into())
            }
            Kind::Duration => self.number().map(Literal::Float),
            Kind::Any | Kind::Name => {
                let text =
                    self.scanner.string()?.or_else(|| self.eat_any(["true", "false"]).map(str::to_owned));
                let mut ahead = self.scanner;
                if text.is_none()
                    && let Ok(integer) = ahead.take_while(is_in_number).parse::<i64>()
                {
                    self.scanner = ahead;
                    return Ok(integer.into());
                }
                let unknown = |_| at.expected("a quoted string, a number, a duration, true, false or nil");
                text.map_or_else(
                    || self.number().map(Literal::Float).map_err(unknown),
                    |text| Ok(text.into()),
                )
            }
        }
    }

    /// Consumes a number, or a duration as nanoseconds.
    fn number(&mut self) -> Result<f64, Error> {
        let (at, text) = (self.scanner, self.scanner.take_while(is_in_number));
        let number = text.parse().ok().or_else(|| nanoseconds(text)).filter(|it: &f64| it.is_finite());
        number.ok_or_else(|| at.expected("a number or a duration such as 250ms"))
    }

    fn threshold(&mut self) -> Result<Threshold, Error> {
        let symbol = self.eat_any(["!=", ">=", "<=", ">", "<", "="]);
        let symbol = symbol.ok_or_else(|| self.scanner.expected("a comparison such as > 2"))?;
        Ok(Threshold { symbol, value: self.number()? })
    }

    fn matcher(&mut self) -> Result<Matcher, Error> {
        let symbol =
            self.eat_any(["=~", "!~", "!=", "="]).ok_or_else(|| self.scanner.expected("=, !=, =~ or !~"))?;
        let at = self.scanner;
        let text = self.scanner.string()?.ok_or_else(|| at.expected("a quoted string"))?;
        Matcher::new(String::new(), symbol, text).map_err(|problem| at.error(problem))
    }

    /// Consumes a name such as `span.http.route` or `span."a b"`.
    fn name(&mut self) -> Result<String, Error> {
        let name = self.scanner.take_while(|it| !it.is_whitespace() && !"{}()=~!<>&|^,\"".contains(it));
        let quoted = if name.ends_with('.') { self.scanner.string()? } else { None };
        Ok(format!("{name}{}", quoted.unwrap_or_default()))
    }

    fn shown_field(&mut self) -> Result<usize, Error> {
        self.count()?;
        let (at, name) = (self.scanner, self.name()?);
        self.show(&name, at)
    }

    /// Adds a field to the result, and returns its index.
    fn show(&mut self, name: &str, at: Scanner<'a>) -> Result<usize, Error> {
        let found = Field::find(name).ok_or_else(|| {
            at.expected(
                "an attribute that starts with span., resource. or a dot, or an intrinsic such as name, \
                 duration, status or kind",
            )
        })?;
        Ok(self.fields.iter().position(|known| *known == found).unwrap_or_else(|| {
            self.fields.push(found);
            self.fields.len() - 1
        }))
    }

    fn eat_any<const N: usize>(&mut self, tokens: [&'static str; N]) -> Option<&'static str> {
        tokens.into_iter().find(|token| self.scanner.eat(token))
    }

    fn count(&mut self) -> Result<(), Error> {
        self.parts += 1;
        if self.parts > PARTS_MAX {
            return Err(self.scanner.error(format!("more than {PARTS_MAX} conditions, spansets and stages")));
        }
        Ok(())
    }
}

fn is_in_number(letter: char) -> bool {
    letter.is_alphanumeric() || "-.".contains(letter)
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
