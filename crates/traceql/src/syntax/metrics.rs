//! Parses metrics queries. Each function of spans becomes a selector, and what is applied to those, PromQL.

use metaflow_query::language::Error;

use super::{Parser, expr::compare};
use crate::{
    expr::Expr,
    fields::Field,
    metrics::{Function, Leaf, Metrics},
    spanset::{Query, Stage},
    value::{Comparison, Type, Value},
};

const FUNCTIONS: [&str; 9] = [
    "rate",
    "count_over_time",
    "min_over_time",
    "max_over_time",
    "avg_over_time",
    "sum_over_time",
    "quantile_over_time",
    "histogram_over_time",
    "compare",
];
/// The values of each attribute that `compare` returns by default.
const COMPARED_VALUES: i64 = 10;

enum Operand {
    Number(Value),
    Series { promql: String, name: String, has_labels: bool },
}

impl Parser<'_> {
    /// Whether the rest of the query has a function of spans.
    pub(super) fn has_metrics(&self) -> bool {
        let mut ahead = self.clone();
        while let Some(letter) = ahead.scanner.peek() {
            if ahead.is_at_function() {
                return true;
            }
            match letter {
                '"' | '`' if ahead.scanner.string().is_err() => return false,
                '"' | '`' => {}
                '|' => _ = ahead.eat_any(["||", "|"]),
                _ => _ = ahead.scanner.take_while(|it| !"\"`|".contains(it)),
            }
        }
        false
    }

    pub(super) fn is_at_function(&self) -> bool {
        let mut ahead = self.scanner;
        ahead.eat("|") && FUNCTIONS.iter().any(|name| ahead.eat(name))
    }

    pub(super) fn metrics(&mut self) -> Result<Metrics, Error> {
        let (at, mut leaves) = (self.scanner, vec![]);
        let Operand::Series { promql, name, .. } = self.series(&mut leaves)? else {
            return Err(at.expected("a query such as {} | rate()"));
        };
        if promql != Leaf::selector(0) && leaves.iter().any(|it| matches!(it.function, Function::Compare(..)))
        {
            return Err(at.error("compare() must be the last stage"));
        }
        Ok(Metrics { promql, name, leaves })
    }

    /// Consumes a function of spans or arithmetic, and the stages after it.
    fn series(&mut self, leaves: &mut Vec<Leaf>) -> Result<Operand, Error> {
        let before = self.clone();
        let mut operand = match self.pipeline() {
            Ok(root) => self.function(root, leaves)?,
            Err(error) if before.scanner.peek() == Some('{') => return Err(error),
            Err(_) => {
                *self = before;
                self.terms(["+", "-"], leaves)?
            }
        };
        while let Operand::Series { promql, .. } = &mut operand {
            if let Some((symbol, _)) = self.comparison() {
                let limit = match self.scalar()? {
                    Value::Duration(nanos) => Value::Float(nanos as f64 / 1e9),
                    number => number,
                };
                *promql = format!("({promql} {} {limit})", if symbol == "=" { "==" } else { symbol });
            } else if self.scanner.eat("|") {
                let name = self
                    .eat_any(["topk", "bottomk"])
                    .ok_or_else(|| self.scanner.expected("topk or bottomk"))?;
                *promql = format!("{name}({}, {promql})", self.enclosed(Self::positive)?);
            } else {
                break;
            }
        }
        Ok(operand)
    }

    fn terms(&mut self, symbols: [&'static str; 2], leaves: &mut Vec<Leaf>) -> Result<Operand, Error> {
        let mut next =
            |it: &mut Self| if symbols[0] == "+" { it.terms(["*", "/"], leaves) } else { it.factor(leaves) };
        let mut left = next(self)?;
        while let Some(symbol) = self.eat_any(symbols).and_then(|it| it.chars().next()) {
            let at = self.scanner;
            left = left.apply(symbol, next(self)?);
            if matches!(left, Operand::Number(Value::Nil)) {
                return Err(at.error("division by zero"));
            }
        }
        Ok(left)
    }

    fn factor(&mut self, leaves: &mut Vec<Leaf>) -> Result<Operand, Error> {
        self.count()?;
        let at = self.scanner;
        if at.peek() == Some('(') {
            return self.enclosed(|it| it.series(leaves));
        }
        if self.scanner.eat("-") {
            return Ok(Operand::Number(Value::Int(0)).apply('-', self.nested(|it| it.factor(leaves))?));
        }
        match self.number() {
            Ok(number @ (Value::Int(_) | Value::Float(_))) => Ok(Operand::Number(number)),
            _ => Err(at.expected("a number, or a query in parentheses such as ({} | rate())")),
        }
    }

    fn function(&mut self, root: Stage, leaves: &mut Vec<Leaf>) -> Result<Operand, Error> {
        let name = self.scanner.eat("|").then(|| self.eat_any(FUNCTIONS)).flatten();
        let name = name.ok_or_else(|| self.scanner.expected("| and a function such as rate()"))?;
        let (function, subject) = self.enclosed(|it| it.arguments(name))?;
        let by = if name == "compare" {
            let intrinsics = ["name", "kind", "status", "statusMessage"].into_iter().filter_map(Field::find);
            let maps = [Field::all_of("span", "attribute"), Field::all_of("resource", "resource")];
            intrinsics.chain(maps).map(|field| self.add(field)).collect()
        } else if self.scanner.eat("by") {
            self.enclosed(Self::field_list)?
        } else {
            vec![]
        };
        let has_labels = !by.is_empty() || function.has_buckets();
        let promql = Leaf::selector(leaves.len());
        leaves.push(Leaf {
            query: Query { root, fields: std::mem::take(&mut self.fields) },
            function,
            subject,
            by,
        });
        Ok(Operand::Series { promql, name: name.to_owned(), has_labels })
    }

    fn arguments(&mut self, name: &str) -> Result<(Function, Option<usize>), Error> {
        let at = self.scanner;
        let subject = match name {
            "rate" => return Ok((Function::Rate, None)),
            "count_over_time" => return Ok((Function::Count, None)),
            "compare" => return Ok((self.compared()?, None)),
            _ => self.field()?,
        };
        self.check(&Expr::Field(subject), Type::Number, at)?;
        let function = match name {
            "min_over_time" => Function::Min,
            "max_over_time" => Function::Max,
            "avg_over_time" => Function::Avg,
            "sum_over_time" => Function::Sum,
            "histogram_over_time" => Function::Histogram,
            _ => {
                let mut levels = vec![];
                while levels.is_empty() || self.scanner.peek() == Some(',') {
                    self.scanner.expect(",")?;
                    let (at, level) =
                        (self.scanner, self.scalar()?.number().filter(|it| (0.0..=1.0).contains(it)));
                    let level = level.ok_or_else(|| at.expected("a quantile from 0 to 1"))?;
                    levels.extend((!levels.contains(&level)).then_some(level));
                }
                Function::Quantiles(levels)
            }
        };
        Ok((function, Some(subject)))
    }

    fn compared(&mut self) -> Result<Function, Error> {
        self.scanner.expect("{")?;
        let mut selection = self.filter()?;
        let values = if self.scanner.eat(",") { self.positive()? } else { COMPARED_VALUES };
        if self.scanner.peek() == Some(',') {
            for how in [Comparison::Greater, Comparison::LessEqual] {
                self.scanner.expect(",")?;
                let bound =
                    compare(Expr::Field(self.add(Field::start())), how, Value::Int(self.positive()? / 1_000));
                selection = Expr::And(Box::new([selection, bound]));
            }
        }
        Ok(Function::Compare(selection, values as usize))
    }

    fn positive(&mut self) -> Result<i64, Error> {
        let at = self.scanner;
        if let Value::Int(number @ 1..) = self.scalar()? {
            Ok(number)
        } else {
            Err(at.expected("a positive integer"))
        }
    }
}

impl Operand {
    fn apply(self, symbol: char, other: Self) -> Self {
        use Operand::{Number, Series};
        // A division by zero has no result.
        let right = |promql: String| if symbol == '/' { format!("({promql} != 0)") } else { promql };
        match (self, other) {
            (Number(left), Number(right)) => Number(left.apply(symbol, &right)),
            (Number(number), Series { promql, name, has_labels }) => {
                Series { promql: format!("({number} {symbol} {})", right(promql)), name, has_labels }
            }
            (Series { promql, name, has_labels }, Number(number)) => {
                Series { promql: format!("({promql} {symbol} {number})"), name, has_labels }
            }
            (
                Series { promql, name, has_labels },
                Series { promql: other, name: other_name, has_labels: other_has },
            ) => {
                // A series without labels is combined with each on the other side.
                let matching = match (has_labels, other_has) {
                    (true, false) => "on() group_left()",
                    (false, true) => "on() group_right()",
                    _ => "",
                };
                Series {
                    promql: format!("({promql} {symbol} {matching} {})", right(other)),
                    name: format!("({name} {symbol} {other_name})"),
                    has_labels: has_labels || other_has,
                }
            }
        }
    }
}
