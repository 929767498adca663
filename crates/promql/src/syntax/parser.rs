//! A precedence-climbing parser that checks types as it builds the tree.

use std::collections::BTreeSet;

use metaflow_query::language::{DEPTH_MAX, Error, Matcher, Pattern, Scanner};

use super::{
    Aggregation, Aggregator, Binary, Dialect, Expr, Grouping, Kind, Modifiers, Node, Operator, Query, Shift,
    Side, Steps, duration,
    function::{self, Function},
    operator, selector,
};

/// Maximum number of regular expressions in matchers, which stay compiled for as long as the query runs.
const REGEXES_MAX: usize = 128;

struct Parser<'a> {
    scanner: Scanner<'a>,
    steps: Steps,
    dialect: Dialect<'a>,
    is_logql: bool,
    named_labels: BTreeSet<String>,
    regexes: usize,
}

pub(super) fn parse(text: &str, steps: Steps, dialect: Dialect<'_>, is_logql: bool) -> Result<Query, Error> {
    let mut parser = Parser {
        scanner: Scanner::new(text),
        steps,
        dialect,
        is_logql,
        named_labels: BTreeSet::new(),
        regexes: 0,
    };
    let root = parser.expression(0)?;
    if parser.scanner.peek().is_some() {
        return Err(parser.scanner.expected("an operator or the end of the query"));
    }
    Ok(Query { root, steps, named_labels: parser.named_labels })
}

impl Parser<'_> {
    fn expression(&mut self, precedence_min: u8) -> Result<Expr, Error> {
        self.scanner.enter()?;
        let sign = if self.is_logql { None } else { duration::sign(&mut self.scanner) };
        let mut left = match sign {
            Some(sign) => self.signed(sign)?,
            None => self.operand()?,
        };
        loop {
            let at = self.scanner;
            let Some((operator, precedence)) = operator::eat(&mut self.scanner, precedence_min) else {
                break;
            };
            let modifiers = self.modifiers()?;
            let mut binary =
                Box::new(Binary { left, right: self.expression(precedence)?, operator, modifiers });
            if self.is_logql {
                operator::adapt_to_logql(&mut binary);
            }
            let kind = check(&binary).map_err(|problem| at.error(problem))?;
            left = self.build(Node::Binary(binary), kind)?;
        }
        self.scanner.leave();
        Ok(left)
    }

    fn signed(&mut self, sign: f64) -> Result<Expr, Error> {
        let at = self.scanner;
        let inner = self.expression(operator::POWER)?;
        match inner.kind {
            Kind::Text | Kind::Matrix => Err(at.error(format!("{} cannot have a sign", inner.kind.name()))),
            _ if sign > 0.0 => Ok(inner),
            kind => self.build(Node::Negate(Box::new(inner)), kind),
        }
    }

    fn operand(&mut self) -> Result<Expr, Error> {
        let mut is_parenthesized = self.scanner.eat("(");
        let mut expr = if is_parenthesized { self.expression(0)? } else { self.primary()? };
        if is_parenthesized {
            self.scanner.expect(")")?;
        }
        loop {
            if !is_parenthesized {
                selector::shift(&mut self.scanner, self.steps, &mut expr.node)?;
            }
            if !self.scanner.eat("[") {
                return Ok(expr);
            }
            let range = selector::range(&mut self.scanner, self.steps, expr, is_parenthesized)?;
            (expr, is_parenthesized) = (self.build(range, Kind::Matrix)?, false);
        }
    }

    fn primary(&mut self) -> Result<Expr, Error> {
        if let Some(meaning) = (self.dialect)(&mut self.scanner)? {
            return Ok(Query::parse(&meaning, self.steps)?.root);
        }
        let at = self.scanner;
        let special = [("inf", f64::INFINITY), ("nan", f64::NAN)];
        let special = special.into_iter().find(|(name, _)| self.scanner.eat(name));
        if let Some(number) = special.map_or_else(|| self.scanner.number(), |(_, it)| Ok(Some(it)))? {
            return self.build(Node::Number(number), Kind::Scalar);
        }
        if let Some(text) = self.scanner.string()? {
            return self.build(Node::Text(text), Kind::Text);
        }
        let name = self.scanner.identifier();
        if let Some((aggregator, parameter)) = name.and_then(function::aggregator) {
            let grouping = self.grouping("by", "without")?;
            if grouping.is_some() || self.scanner.peek() == Some('(') {
                return self.aggregation(aggregator, parameter, grouping);
            }
        }
        match (name, self.scanner.peek()) {
            (Some(name), Some('(')) => self.call(name, at),
            (Some(_), _) | (None, Some('{')) => self.selector(name),
            (None, _) => Err(at.expected("an expression")),
        }
    }

    fn selector(&mut self, metric: Option<&str>) -> Result<Expr, Error> {
        let matchers = selector::matchers(&mut self.scanner, metric)?;
        // Dashboards send this for "All". Splitting series by such a tag would only make them expensive.
        let selects =
            |it: &&Matcher| !matches!(it.pattern, Pattern::Regex(_)) || it.is_negated || it.text != ".*";
        self.named_labels.extend(matchers.iter().filter(selects).map(|matcher| matcher.name.clone()));
        self.regexes += matchers.iter().filter(|it| matches!(it.pattern, Pattern::Regex(_))).count();
        if self.regexes > REGEXES_MAX {
            return Err(self.scanner.error(format!("more than {REGEXES_MAX} regular expressions")));
        }
        self.build(Node::Selector(matchers, Shift::default()), Kind::Vector)
    }

    fn call(&mut self, name: &str, at: Scanner<'_>) -> Result<Expr, Error> {
        let Some(function) = function::find(name) else {
            return Err(at.error(format!("unknown function {name:.40}; experimental ones are not supported")));
        };
        let signature = function.signature();
        let arguments = self.arguments(signature.parameters, signature.count)?;
        let sources = match function {
            Function::LabelReplace => &arguments[3..4],
            Function::LabelJoin => &arguments[3..],
            _ => &[],
        };
        self.named_labels.extend(sources.iter().map(|label| label.text().to_owned()));
        self.build(Node::Call(function, arguments), signature.result)
    }

    fn aggregation(
        &mut self,
        aggregator: Aggregator,
        parameter: Option<Kind>,
        mut grouping: Option<Grouping>,
    ) -> Result<Expr, Error> {
        let kinds: Vec<Kind> = parameter.into_iter().chain([Kind::Vector]).collect();
        let mut arguments = self.arguments(&kinds, kinds.len()..=kinds.len())?;
        if grouping.is_none() {
            grouping = self.grouping("by", "without")?;
        }
        let grouping = grouping.unwrap_or_else(|| Grouping::Only(BTreeSet::new()));
        let (input, parameter) = (arguments.remove(kinds.len() - 1), arguments.pop());
        let aggregation = Aggregation { aggregator, grouping, parameter, input };
        self.build(Node::Aggregation(Box::new(aggregation)), Kind::Vector)
    }

    /// Consumes an argument list. Arguments beyond `kinds` have the last kind.
    fn arguments(
        &mut self,
        kinds: &[Kind],
        count: std::ops::RangeInclusive<usize>,
    ) -> Result<Vec<Expr>, Error> {
        let mut arguments = vec![];
        self.scanner.expect("(")?;
        while self.scanner.peek() != Some(')') {
            if !arguments.is_empty() && !self.scanner.eat(",") {
                return Err(self.scanner.expected(r#""," or ")""#));
            }
            let at = self.scanner;
            let kind = kinds.get(arguments.len()).or_else(|| kinds.last());
            let Some(kind) = kind.filter(|_| arguments.len() < *count.end()) else {
                return Err(at.error(format!("too many arguments; expected {}", count.end())));
            };
            let argument = self.expression(0)?;
            if argument.kind != *kind {
                return Err(at.error(format!("expected {}, found {}", kind.name(), argument.kind.name())));
            }
            arguments.push(argument);
        }
        if arguments.len() < *count.start() {
            return Err(self.scanner.error(format!("too few arguments; expected {}", count.start())));
        }
        self.scanner.expect(")")?;
        Ok(arguments)
    }

    fn modifiers(&mut self) -> Result<Modifiers, Error> {
        let returns_bool = self.scanner.eat("bool");
        let matching = self.grouping("on", "ignoring")?;
        let sides = [("group_left", Side::Left), ("group_right", Side::Right)];
        let mut many = None;
        if matching.is_some()
            && let Some((_, side)) = sides.into_iter().find(|(keyword, _)| self.scanner.eat(keyword))
        {
            let copied = if self.scanner.peek() == Some('(') { self.labels()? } else { BTreeSet::new() };
            self.named_labels.extend(copied.iter().cloned());
            many = Some((side, copied));
        }
        Ok(Modifiers { returns_bool, matching, many })
    }

    fn grouping(&mut self, only: &str, except: &str) -> Result<Option<Grouping>, Error> {
        if self.scanner.eat(only) {
            let labels = self.labels()?;
            self.named_labels.extend(labels.iter().cloned());
            return Ok(Some(Grouping::Only(labels)));
        }
        self.scanner.eat(except).then(|| self.labels().map(Grouping::Except)).transpose()
    }

    fn labels(&mut self) -> Result<BTreeSet<String>, Error> {
        let mut labels = BTreeSet::new();
        self.scanner.expect("(")?;
        while !self.scanner.eat(")") {
            labels.insert(self.scanner.label()?);
            if !self.scanner.eat(",") && self.scanner.peek() != Some(')') {
                return Err(self.scanner.expected(r#""," or ")""#));
            }
        }
        Ok(labels)
    }

    /// Limits the tree's height, which a chain such as `1+1+1` increases without recursion in the parser.
    fn build(&self, node: Node, kind: Kind) -> Result<Expr, Error> {
        let depth = 1 + node.children().iter().map(|child| child.depth).max().unwrap_or(0);
        if depth > DEPTH_MAX { Err(self.scanner.too_deep()) } else { Ok(Expr { node, kind, depth }) }
    }
}

/// Checks the operands and modifiers of a binary expression, and returns its type.
fn check(Binary { left, right, operator, modifiers }: &Binary) -> Result<Kind, &'static str> {
    let Modifiers { returns_bool, matching, many } = modifiers;
    let count = |kind| usize::from(left.kind == kind) + usize::from(right.kind == kind);
    let (scalars, vectors) = (count(Kind::Scalar), count(Kind::Vector));
    let is_comparison = matches!(operator, Operator::Comparison(..));
    let is_set = matches!(operator, Operator::And | Operator::Or | Operator::Unless);
    let has_labels =
        matches!(matching, Some(Grouping::Only(labels) | Grouping::Except(labels)) if !labels.is_empty());
    let copies_matched =
        matches!((matching, many), (Some(Grouping::Only(on)), Some((_, copied))) if !on.is_disjoint(copied));
    let problems = [
        (scalars + vectors < 2, "operands must be scalars or instant vectors"),
        (*returns_bool && !is_comparison, "only comparisons can have the bool modifier"),
        (scalars == 2 && is_comparison && !returns_bool, "a comparison of scalars needs the bool modifier"),
        (scalars > 0 && is_set, "and, or and unless need two instant vectors"),
        (scalars > 0 && has_labels, "on and ignoring need two instant vectors"),
        (is_set && many.is_some(), "and, or and unless cannot have group_left or group_right"),
        (copies_matched, "a label cannot be in both on and group_left or group_right"),
    ];
    match problems.into_iter().find(|(applies, _)| *applies) {
        Some((_, problem)) => Err(problem),
        None => Ok(if scalars == 2 { Kind::Scalar } else { Kind::Vector }),
    }
}
