//! Lowers function calls: their syntax, alternative spellings, time buckets and scalar functions.

use std::time::Duration;

use sqlparser::ast::{
    self, DuplicateTreatment, FunctionArg, FunctionArgExpr, FunctionArgumentList, FunctionArguments,
    WindowType,
};

use super::{
    FUNCTIONS, Lowerer,
    expr::{Term, scalar, values},
};
use crate::{
    error::{Error, Position, clip, nearest},
    functions::{AGGREGATES, Function, SCALARS, Signature, WINDOWS},
    selection::{Expr, ExprKind, Fill, Literal, Name, Predicate, Scalar, Step, call::Callee},
    sql::{
        calendar::{self, Interval},
        constant::Constant,
        deepflow,
        syntax::{dotted, error_at, identifier, object_name},
        system,
    },
};

/// The scalar functions that are translated here, rather than taken from the allowlist.
pub(in crate::sql) const SPECIAL_FUNCTIONS: &str = "time now today yesterday date_trunc toStartOfInterval \
    toStartOfSecond toStartOfFiveMinutes toStartOfTenMinutes toStartOfFifteenMinutes Enum node_type icon_id \
    mask exist like notLike ilike notILike match closedUntil";
/// ClickHouse's fixed-width bucket functions, with their widths in seconds.
const BUCKETS: &[(&str, f64)] = &[
    ("tostartofsecond", 1.0),
    ("tostartofminute", 60.0),
    ("tostartoffiveminutes", 300.0),
    ("tostartoftenminutes", 600.0),
    ("tostartoffifteenminutes", 900.0),
    ("tostartofhour", 3_600.0),
    ("tostartofday", 86_400.0),
];
const UNITS: &[&str] = &["second", "minute", "hour", "day", "week", "month", "quarter", "year"];

/// A function call in any of its forms.
pub(super) struct Call<'a> {
    /// As written.
    pub(super) name: String,
    /// `f(parameters)(arguments)`.
    pub(super) parameters: Vec<&'a ast::Expr>,
    pub(super) arguments: Vec<&'a ast::Expr>,
    pub(super) is_distinct: bool,
    pub(super) filter: Option<&'a ast::Expr>,
    pub(super) over: Option<&'a WindowType>,
    pub(super) position: Position,
}

impl<'a> Call<'a> {
    pub(super) fn new(function: &'a ast::Function) -> Result<Self, Error> {
        let ast::Function {
            name,
            uses_odbc_syntax,
            parameters,
            args,
            within_group,
            filter,
            null_treatment,
            over,
        } = function;
        let Name { text: name, position } = object_name(name);
        let counts = name.eq_ignore_ascii_case("count");
        let list = |list: &'a FunctionArguments| match list {
            FunctionArguments::None => Some((false, vec![])),
            FunctionArguments::List(FunctionArgumentList { duplicate_treatment, args, clauses })
                if clauses.is_empty() =>
            {
                let is_distinct = *duplicate_treatment == Some(DuplicateTreatment::Distinct);
                let argument = |argument: &'a FunctionArg| match argument {
                    FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) => Some(expr),
                    _ => None,
                };
                match args.as_slice() {
                    [FunctionArg::Unnamed(FunctionArgExpr::Wildcard)] if counts => {
                        Some((is_distinct, vec![]))
                    }
                    args => Some((is_distinct, args.iter().map(argument).collect::<Option<_>>()?)),
                }
            }
            _ => None,
        };
        let is_plain = !uses_odbc_syntax && within_group.is_empty() && null_treatment.is_none();
        match (list(parameters), list(args)) {
            (Some((false, parameters)), Some((is_distinct, arguments)))
                if is_plain && (counts || !is_distinct) =>
            {
                let (filter, over) = (filter.as_deref(), over.as_ref());
                Ok(Self { name, parameters, arguments, is_distinct, filter, over, position })
            }
            _ => Err(unsupported_syntax(&name, position)),
        }
    }
}

fn unsupported_syntax(name: &str, at: Position) -> Error {
    Error::at(at, format!("unsupported call syntax for {}", clip(name))).hint("use function(argument, ...)")
}

impl Lowerer<'_> {
    pub(super) fn function(self, function: &ast::Function) -> Result<Term, Error> {
        let call = Call::new(function)?;
        if let Some(aggregate) = self.aggregate(&call)? {
            return Ok(aggregate.into());
        }
        let (name, at) = (call.name.to_ascii_lowercase(), call.position);
        if !call.parameters.is_empty() || call.filter.is_some() || call.over.is_some() {
            let is_known = Function::find(SCALARS, &name).is_some();
            return Err(if is_known { unsupported_syntax(&call.name, at) } else { unknown(&call.name, at) });
        }
        if self.context.is_export
            && call.arguments.is_empty()
            && let Some(text) = system::function(&name, self.context.request)
        {
            return Ok(Term::Constant(Constant::Text(text.to_owned()), at));
        }
        if let Some(predicate) = self.condition_function(&name, &call.arguments)? {
            return Ok(Callee::Condition(predicate).with(vec![], at).into());
        }
        if let ("enum", [tag]) = (name.as_str(), call.arguments.as_slice())
            && let Some(text) = identifier(tag).map(|tag| format!("{}_str", dotted(tag)))
            && self.table().is_some_and(|family| deepflow::definition(family, &text).is_some())
        {
            return self.column(0, &text, at);
        }
        let mut arguments = Vec::with_capacity(call.arguments.len());
        for (index, argument) in call.arguments.iter().enumerate() {
            arguments.push(match (index, argument, identifier(argument)) {
                (0, ast::Expr::Lambda(lambda), _) if name.starts_with("array") => self.lambda(lambda)?,
                // The fill value may be the bare word `none`.
                (3, _, Some(word)) if name == "time" => Term::Constant(Constant::Text(dotted(word)), at),
                _ => self.term(argument)?,
            });
        }
        match (name.as_str(), call.arguments.get(2)) {
            ("time", Some(window)) if arguments[2].constant().and_then(Constant::number) != Some(1.0) => {
                Err(error_at(window, "a window over several buckets is not supported").hint("write 1"))
            }
            // An export would show a timestamp as a date.
            ("tounixtimestamp", _) if self.context.is_export => {
                Ok(match self.scalar_call(&call.name, arguments, at)? {
                    Term::Constant(Constant::Timestamp(micros), at) => {
                        Term::Constant(Constant::Integer((micros / 1_000_000).into()), at)
                    }
                    term => term,
                })
            }
            _ => self.scalar_call(&call.name, arguments, at),
        }
    }

    pub(super) fn scalar_call(
        self,
        name: &str,
        mut arguments: Vec<Term>,
        at: Position,
    ) -> Result<Term, Error> {
        let lower = name.to_ascii_lowercase();
        let constants: Option<Vec<_>> = arguments.iter().map(|it| it.constant().cloned()).collect();
        if let Some(constants) = constants.filter(|_| calendar::is_function(name)) {
            return match self.context.clock.function(name, &constants) {
                Some(value) => Ok(Term::Constant(value, at)),
                None => Err(Error::at(at, format!("invalid arguments for {}", clip(name)))
                    .hint("e.g. now(), today(), toDateTime('2026-01-02 03:04:05', 'Europe/Berlin')")),
            };
        }
        let width = BUCKETS.iter().find(|(name, _)| *name == lower).map(|(_, seconds)| *seconds);
        let last = arguments.last().and_then(Term::constant).cloned();
        match (lower.as_str(), arguments.len(), last) {
            (_, 1, _) if width.is_some() => bucket(arguments.remove(0), width, None, at),
            ("time", 2..=4, _) => {
                let fill = arguments.get(3).map_or(Ok(None), fill_value)?;
                let seconds = arguments[1].constant().and_then(Constant::number);
                bucket(arguments.remove(0), seconds, fill, at)
            }
            ("tostartofinterval", 2, Some(Constant::Interval(width))) => {
                interval_start(arguments.remove(0), width, at)
            }
            ("time" | "tostartofinterval", ..) => Err(invalid_bucket(at)),
            ("date_trunc" | "datetrunc", 2, _) => {
                let is_unit = |unit: &&&str| match arguments[0].constant() {
                    Some(Constant::Text(text)) => text.eq_ignore_ascii_case(unit),
                    _ => false,
                };
                let name = match UNITS.iter().find(is_unit) {
                    Some(&"week") => "toMonday".to_owned(),
                    Some(unit) => format!("toStartOf{unit}"),
                    None => {
                        return Err(Error::at(at, "invalid unit").hint(format!("use {}", UNITS.join(", "))));
                    }
                };
                self.scalar_call(&name, arguments.split_off(1), at)
            }
            ("if" | "multiif", count, _) => {
                let argument = |(index, term): (usize, Term)| match index % 2 == 0 && index + 1 < count {
                    true => Ok(Callee::Condition(term.into_predicate()?).with(vec![], at)),
                    false => term.into_value(),
                };
                Ok(scalar(
                    name,
                    arguments.into_iter().enumerate().map(argument).collect::<Result<_, Error>>()?,
                    at,
                )
                .into())
            }
            _ => own_function(name, values(arguments)?, at).map(Term::from),
        }
    }
}

/// Lowers the functions that a selection has a form for, and otherwise looks in the allowlist.
fn own_function(name: &str, mut arguments: Vec<Expr>, at: Position) -> Result<Expr, Error> {
    let integer = match arguments.get(1).map(|argument| &argument.kind) {
        Some(ExprKind::Literal(Literal::Integer(number))) => Some(*number),
        _ => None,
    };
    let (count, tag) = (arguments.len(), arguments.first().and_then(Expr::as_field));
    let mut next = || Box::new(arguments.remove(0));
    let kind = match (name.to_ascii_lowercase().as_str(), count, tag, integer) {
        ("enum", 1, ..) => {
            let value = next();
            // Anything but a column already has its display value.
            let is_column =
                value.as_field().is_some() || matches!(value.callee(), Some(Callee::Input { .. }));
            if is_column { ExprKind::EnumName(value) } else { value.kind }
        }
        ("node_type", 1, Some(tag), _) => ExprKind::NodeType(tag),
        ("icon_id", 1, Some(tag), _) => ExprKind::IconId(tag),
        ("node_type" | "icon_id", ..) => {
            return Err(
                Error::at(at, "expected a tag name").hint("use it in the SELECT that reads the table")
            );
        }
        ("round", 1, ..) => ExprKind::Scalar(Scalar::Round { digits: None }, next()),
        ("round", 2, _, Some(digits)) => {
            ExprKind::Scalar(Scalar::Round { digits: Some(digits.clamp(-30, 30) as i8) }, next())
        }
        ("floor", 1, ..) => ExprKind::Scalar(Scalar::Floor, next()),
        ("ceil" | "ceiling", 1, ..) => ExprKind::Scalar(Scalar::Ceil, next()),
        ("abs", 1, ..) => ExprKind::Scalar(Scalar::Abs, next()),
        ("persecond", 1, ..) => ExprKind::PerSecond(next()),
        ("percentage", 2, ..) => ExprKind::Percentage(next(), next()),
        ("mask", 2, _, Some(bits @ 0..=128)) => return Ok(Callee::Mask(bits as u8).with(vec![*next()], at)),
        ("mask", ..) => return Err(Error::at(at, "invalid arguments for mask").hint("e.g. mask(ip_0, 24)")),
        (name @ ("empty" | "notempty"), 1, Some(_), _) => {
            let exists = Predicate::Exists(*next());
            return Ok(
                Callee::Condition(if name == "empty" { exists.negated() } else { exists }).with(vec![], at)
            );
        }
        _ => {
            let function = Function::find(SCALARS, name).ok_or_else(|| invalid_call(name, count, at))?;
            return Ok(Callee::Scalar(function).with(arguments, at));
        }
    };
    Ok(Expr { kind, position: at })
}

fn bucket(time: Term, seconds: Option<f64>, fill: Option<Fill>, at: Position) -> Result<Term, Error> {
    let seconds = seconds.filter(|seconds| (0.000_001..=Step::WIDTH_MAX.as_secs_f64()).contains(seconds));
    let width = Duration::from_micros((seconds.ok_or_else(|| invalid_bucket(at))? * 1e6).round() as u64);
    Ok(Callee::Bucket(Step { width, fill }).with(vec![time.into_value()?], at).into())
}

/// Lowers `toStartOfInterval`. Weeks start on Monday.
fn interval_start(time: Term, width: Interval, at: Position) -> Result<Term, Error> {
    let (unit, count) = match width {
        Interval { months: 0, days: 0, micros } => return bucket(time, Some(micros as f64 / 1e6), None, at),
        Interval { months: 0, days, micros: 0 } if days % 7 == 0 => ("toIntervalWeek", days / 7),
        Interval { months: 0, days, micros: 0 } => {
            return bucket(time, Some(days as f64 * 86_400.0), None, at);
        }
        Interval { months, days: 0, micros: 0 } => ("toIntervalMonth", months),
        _ => return Err(invalid_bucket(at)),
    };
    let call = |name, signature, arguments| Callee::Scalar(Function { name, signature }).with(arguments, at);
    let width = call(unit, Signature::Other, vec![Literal::Integer(count.into()).into()]);
    Ok(call("toStartOfInterval", Signature::Timestamp, vec![time.into_value()?, width]).into())
}

fn invalid_bucket(at: Position) -> Error {
    Error::at(at, "invalid time bucket").hint("use time(time, 60) for 60 s buckets")
}

fn fill_value(term: &Term) -> Result<Option<Fill>, Error> {
    match term.constant() {
        Some(Constant::Null) => Ok(Some(Fill::Null)),
        Some(Constant::Text(text)) if text.eq_ignore_ascii_case("null") => Ok(Some(Fill::Null)),
        Some(Constant::Text(text)) if text.is_empty() || text.eq_ignore_ascii_case("none") => Ok(None),
        Some(Constant::Text(text)) if text == "0" => Ok(Some(Fill::Zero)),
        Some(constant) if constant.number() == Some(0.0) => Ok(Some(Fill::Zero)),
        _ => Err(Error::at(term.position(), "invalid fill value").hint("use 0, null or none")),
    }
}

/// The error for a call that matches no function.
pub(super) fn invalid_call(name: &str, count: usize, at: Position) -> Error {
    match FUNCTIONS.iter().find(|function| function.name.eq_ignore_ascii_case(name)) {
        Some(known) => Error::at(at, format!("{} does not take {count} arguments", known.name))
            .hint(format!("use {}({})", known.name, known.arguments)),
        None => unknown(name, at),
    }
}

fn unknown(name: &str, at: Position) -> Error {
    let allowed = [SCALARS, AGGREGATES, WINDOWS].into_iter().flat_map(Function::all).map(|it| it.name);
    let own = FUNCTIONS.iter().map(|function| function.name).chain(SPECIAL_FUNCTIONS.split(' '));
    Error::at(at, format!("unknown function {}", clip(name))).hint(nearest(
        name,
        own.chain(allowed),
        "SHOW FUNCTIONS lists the functions",
    ))
}
