//! Parses TraceQL and checks its types. This file has the pipelines of spansets.

mod expr;
mod metrics;

use metaflow_query::language::{Error, Scanner, check_length};

use crate::{
    expr::Expr,
    fields::Field,
    metrics::Metrics,
    spanset::{Aggregate, Combination, Query, Stage},
    trace::Relation,
    value::{Comparison, Type, Value},
};

/// Maximum number of operands and stages, which also bounds the height of the tree.
const PARTS_MAX: usize = 200;
/// Each level of parentheses takes several large stack frames.
const DEPTH_MAX: usize = 32;

const RELATIONS: [(&str, Relation); 5] = [
    (">>", Relation::Descendant),
    ("<<", Relation::Ancestor),
    (">", Relation::Child),
    ("<", Relation::Parent),
    ("~", Relation::Sibling),
];

#[derive(Debug)]
pub(crate) enum Parsed {
    Search(Query),
    Metrics(Metrics),
}

#[derive(Clone)]
struct Parser<'a> {
    scanner: Scanner<'a>,
    /// Of the current pipeline.
    fields: Vec<Field>,
    parts: usize,
    depth: usize,
}

pub(crate) fn parse(text: &str) -> Result<Parsed, Error> {
    check_length(text)?;
    let mut parser = Parser { scanner: Scanner::new(text), fields: vec![], parts: 0, depth: 0 };
    let parsed = match parser.has_metrics() {
        true => Parsed::Metrics(parser.metrics()?),
        false => {
            Parsed::Search(Query { root: parser.pipeline()?, fields: std::mem::take(&mut parser.fields) })
        }
    };
    // Hints only tune how Tempo runs a query.
    while parser.scanner.eat("with") {
        parser.enclosed(|it| Ok(it.scanner.take_while(|letter| letter != ')')))?;
    }
    match parser.scanner.peek() {
        None => Ok(parsed),
        Some(_) => Err(parser.scanner.expected("an operator such as && or >>, | and a stage, or the end")),
    }
}

impl Parser<'_> {
    fn pipeline(&mut self) -> Result<Stage, Error> {
        let mut input = self.stage()?;
        while !self.is_at_function() && self.scanner.eat("|") {
            self.count()?;
            let next = if self.scanner.eat("coalesce") {
                self.enclosed(|_| Ok(Stage::Coalesce))
            } else {
                self.stage()
            };
            input = Stage::Pipe(Box::new([input, next?]));
        }
        Ok(input)
    }

    fn stage(&mut self) -> Result<Stage, Error> {
        let at = self.scanner;
        if self.scanner.eat("select") {
            self.enclosed(Self::field_list)?;
            return Ok(Stage::Filter(Expr::Constant(Value::Bool(true))));
        }
        if self.scanner.eat("by") {
            let key = self.enclosed(|it| it.of_span(Type::Any))?;
            return Ok(Stage::By(self.since(at), key));
        }
        if let Some((name, aggregate)) = self.aggregate()? {
            return Ok(Stage::Having(name, aggregate, self.required_comparison()?, self.scalar()?));
        }
        if self.scanner.peek().is_some_and(|it| it.is_ascii_digit()) {
            let (limit, how) = (self.scalar()?, self.required_comparison()?);
            let (name, aggregate) =
                self.aggregate()?.ok_or_else(|| self.scanner.expected("count, avg, min, max or sum"))?;
            return Ok(Stage::Having(name, aggregate, how.flipped(), limit));
        }
        self.logical()
    }

    fn aggregate(&mut self) -> Result<Option<(String, Aggregate)>, Error> {
        let at = self.scanner;
        let Some(name) = self.eat_any(["count", "avg", "min", "max", "sum"]) else { return Ok(None) };
        let aggregate = self.enclosed(|it| match name {
            "count" => Ok(Aggregate::Count),
            "avg" => it.of_span(Type::Number).map(Aggregate::Avg),
            "min" => it.of_span(Type::Number).map(Aggregate::Min),
            "max" => it.of_span(Type::Number).map(Aggregate::Max),
            _ => it.of_span(Type::Number).map(Aggregate::Sum),
        })?;
        Ok(Some((self.since(at), aggregate)))
    }

    /// As in Tempo, `&&` and `||` have the same precedence.
    fn logical(&mut self) -> Result<Stage, Error> {
        let mut left = self.structural()?;
        while let Some(operator) = self.eat_any(["&&", "||"]) {
            let how = if operator == "&&" { Combination::Both } else { Combination::Either };
            left = Stage::Combine(how, Box::new([left, self.structural()?]));
        }
        Ok(left)
    }

    fn structural(&mut self) -> Result<Stage, Error> {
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
            left = Stage::Combine(how, Box::new([left, self.spanset()?]));
        }
    }

    fn spanset(&mut self) -> Result<Stage, Error> {
        self.count()?;
        if self.scanner.peek() == Some('(') {
            return self.enclosed(Self::pipeline);
        }
        if !self.scanner.eat("{") {
            return Err(self.scanner.expected(
                "a spanset such as { resource.service.name = \"cart\" }, or a stage such as count() > 1",
            ));
        }
        self.filter().map(Stage::Filter)
    }

    /// Consumes what follows `{`.
    fn filter(&mut self) -> Result<Expr, Error> {
        let is_empty = self.scanner.peek() == Some('}');
        let condition = if is_empty { Expr::Constant(Value::Bool(true)) } else { self.condition()? };
        if self.scanner.eat("}") { Ok(condition) } else { Err(self.scanner.expected("an operator or }")) }
    }

    fn field_list(&mut self) -> Result<Vec<usize>, Error> {
        let mut all = vec![self.field()?];
        while self.scanner.eat(",") {
            self.count()?;
            all.push(self.field()?);
        }
        Ok(all)
    }

    fn comparison(&mut self) -> Option<(&'static str, Comparison)> {
        Comparison::ALL.into_iter().find(|(symbol, _)| self.scanner.eat(symbol))
    }

    fn required_comparison(&mut self) -> Result<Comparison, Error> {
        Ok(self.comparison().ok_or_else(|| self.scanner.expected("a comparison such as > 2"))?.1)
    }

    fn enclosed<T>(&mut self, inner: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        self.scanner.expect("(")?;
        let result = self.nested(inner)?;
        self.scanner.expect(")").map(|()| result)
    }

    fn nested<T>(&mut self, inner: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        if self.depth == DEPTH_MAX {
            return Err(self.scanner.error(format!("the expression is more than {DEPTH_MAX} levels deep")));
        }
        self.depth += 1;
        inner(self).inspect(|_| self.depth -= 1)
    }

    /// The text from there to here.
    fn since(&self, mut start: Scanner<'_>) -> String {
        let (all, rest) = (start.take_while(|_| true), { self.scanner }.take_while(|_| true));
        all[..all.len() - rest.len()].trim_end().to_owned()
    }

    fn eat_any<const N: usize>(&mut self, tokens: [&'static str; N]) -> Option<&'static str> {
        tokens.into_iter().find(|token| self.scanner.eat(token))
    }

    fn count(&mut self) -> Result<(), Error> {
        self.parts += 1;
        if self.parts > PARTS_MAX {
            return Err(self.scanner.error(format!("more than {PARTS_MAX} operands, spansets and stages")));
        }
        Ok(())
    }
}
