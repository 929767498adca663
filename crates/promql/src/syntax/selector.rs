//! Parses label matchers, and the ranges and modifiers that follow an expression.

use metaflow_query::language::{Error, Matcher, NAME, Scanner, TIME_MS_MAX};

use super::{
    Expr, Kind, Node, Range, RangeInput, Steps,
    duration::{self, positive_ms},
};

/// The step of a subquery that has none: Prometheus' default evaluation interval.
const SUBQUERY_STEP_MS: i64 = 60_000;

/// Consumes the braces of a selector, if any, after its metric name, if any.
pub(super) fn matchers(scanner: &mut Scanner<'_>, metric: Option<&str>) -> Result<Vec<Matcher>, Error> {
    let at = *scanner;
    let mut matchers = vec![];
    if scanner.eat("{") {
        while !scanner.eat("}") {
            matchers.push(matcher(scanner)?);
            if !scanner.eat(",") && scanner.peek() != Some('}') {
                return Err(scanner.expected(r#""," or "}""#));
            }
        }
    }
    if let Some(metric) = metric {
        if matchers.iter().any(|matcher| matcher.name == NAME) {
            return Err(at.error("the metric name is set twice"));
        }
        matchers.insert(0, Matcher::equal(NAME.to_owned(), metric.to_owned()));
    }
    if matchers.iter().all(|matcher| matcher.accepts("")) {
        return Err(at.error("a selector needs a metric name or a matcher that rejects the empty string"));
    }
    Ok(matchers)
}

fn matcher(scanner: &mut Scanner<'_>) -> Result<Matcher, Error> {
    let is_quoted = matches!(scanner.peek(), Some('"' | '\'' | '`'));
    let name = scanner.label()?;
    let Some(operator) = ["=~", "!~", "!=", "="].into_iter().find(|symbol| scanner.eat(symbol)) else {
        let metric = is_quoted.then(|| Matcher::equal(NAME.to_owned(), name));
        return metric.ok_or_else(|| scanner.expected("one of =, !=, =~ and !~"));
    };
    let at = *scanner;
    let text = scanner.string()?.ok_or_else(|| at.expected("a quoted label value"))?;
    Matcher::new(name, operator, text).map_err(|message| at.error(message))
}

/// Consumes `[range]` or `[range:step]` after its opening bracket.
pub(super) fn range(
    scanner: &mut Scanner<'_>,
    steps: Steps,
    inner: Expr,
    is_parenthesized: bool,
) -> Result<Node, Error> {
    let at = *scanner;
    let range_ms = positive_ms(scanner, steps)?;
    let input = if scanner.eat(":") {
        if inner.kind != Kind::Vector {
            return Err(at.error(format!("a subquery needs an instant vector, not {}", inner.kind.name())));
        }
        let has_step = scanner.peek() != Some(']');
        let step_ms = if has_step { positive_ms(scanner, steps)? } else { SUBQUERY_STEP_MS };
        RangeInput::Subquery { inner, step_ms }
    } else {
        match inner.node {
            Node::Selector(_, shift) if shift.at_ms.or(shift.offset_ms).is_some() => {
                return Err(at.error("offset and @ must follow the range"));
            }
            Node::Selector(matchers, _) if !is_parenthesized => RangeInput::Selector(matchers),
            _ => return Err(at.error("a range must follow a selector; for a subquery, write [5m:]")),
        }
    };
    scanner.expect("]")?;
    Ok(Node::Range(Box::new(Range { input, range_ms, shift: super::Shift::default() })))
}

/// Consumes the `offset` and `@` modifiers of `node`.
pub(super) fn shift(scanner: &mut Scanner<'_>, steps: Steps, node: &mut Node) -> Result<(), Error> {
    let shift = match node {
        Node::Selector(_, shift) => shift,
        Node::Range(range) => &mut range.shift,
        _ => return Ok(()),
    };
    loop {
        let at = *scanner;
        let earlier = if scanner.eat("offset") {
            shift.offset_ms.replace(duration::offset_ms(scanner, steps)?)
        } else if scanner.eat("@") {
            shift.at_ms.replace(timestamp_ms(scanner, steps)?)
        } else {
            return Ok(());
        };
        if earlier.is_some() {
            return Err(at.error("this modifier is set twice"));
        }
    }
}

fn timestamp_ms(scanner: &mut Scanner<'_>, steps: Steps) -> Result<i64, Error> {
    for (name, time_ms) in [("start", steps.start_ms), ("end", steps.end_ms)] {
        if scanner.eat(name) {
            return scanner.expect("(").and_then(|()| scanner.expect(")")).map(|()| time_ms);
        }
    }
    let at = *scanner;
    let sign = duration::sign(scanner).unwrap_or(1.0);
    let time_ms = scanner.number()?.map(|seconds| (sign * seconds * 1e3).round());
    let time_ms = time_ms.filter(|ms| ms.abs() <= TIME_MS_MAX as f64);
    time_ms.map(|ms| ms as i64).ok_or_else(|| at.expected("a Unix time, start() or end()"))
}
