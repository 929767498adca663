//! Turns a condition into two that ClickHouse evaluates: the rows that may pass it, and those that do.
//!
//! They are the same for most comparisons with a constant. The rows in between, such as those with arrays or
//! events, are decided by `expr`.

use metaflow_query::language::{Matcher, Pattern};
use metaflow_query::selection::{Expr as Sql, Literal, Operator, Predicate, field};

use crate::{
    expr::Expr,
    fields::{Derived, Field, Format, Item, Source},
    value::{Comparison, Value},
    view::{View, text},
};

/// The compiler refuses longer patterns.
const PATTERN_BYTES_MAX: usize = 1_000;
/// The dictionary may shorten longer names.
const SERVICE_BYTES_MAX: usize = 100;

pub(crate) struct Bounds {
    pub(crate) possible: Predicate,
    pub(crate) certain: Predicate,
}

/// What a field's value is tested for.
#[derive(Clone, Copy)]
enum Test<'a> {
    Exists,
    Compare(Comparison, &'a Value),
    Matches(&'a Matcher),
}

impl Bounds {
    pub(crate) fn of(expr: &Expr, fields: &[Field], view: View) -> Self {
        let of = |expr| Self::of(expr, fields, view);
        let (subject, test) = match expr {
            Expr::Constant(value) => return Self::exact(Predicate::constant(*value == Value::Bool(true))),
            Expr::And(both) => return Self::join(both.iter().map(of), all),
            Expr::Or(both) => return Self::join(both.iter().map(of), any),
            Expr::Not(inner) => {
                let Self { possible, certain } = of(inner);
                return Self { possible: not(certain), certain: not(possible) };
            }
            Expr::Exists(inner) => (&**inner, Test::Exists),
            Expr::Matches(inner, matcher) => (&**inner, Test::Matches(matcher)),
            Expr::Compare(how, both) => match &**both {
                [subject, Expr::Constant(value)] => (subject, Test::Compare(*how, value)),
                _ => return Self::at_most(all(both.iter().map(|it| may_exist(it, fields, view)).collect())),
            },
            Expr::Field(_) | Expr::Arithmetic(..) => return Self::at_most(may_exist(expr, fields, view)),
        };
        match subject {
            Expr::Field(at) => Self::of_field(&fields[*at], test, view),
            _ => Self::at_most(may_exist(subject, fields, view)),
        }
    }

    /// A condition on the root span of any trace that has a span for which `expr` holds.
    pub(crate) fn of_root(expr: &Expr, fields: &[Field], view: View) -> Predicate {
        let each = |both: &[Expr; 2]| both.iter().map(|it| Self::of_root(it, fields, view)).collect();
        let (at, constant) = match expr {
            Expr::And(both) => return all(each(both)),
            Expr::Or(both) => return any(each(both)),
            Expr::Compare(Comparison::Equal, both) => match &**both {
                // A trace without a root has empty names, and long ones are shortened.
                [Expr::Field(at), Expr::Constant(constant @ Value::Text(text))]
                    if (1..PATTERN_BYTES_MAX).contains(&text.len()) =>
                {
                    (*at, constant)
                }
                _ => return Predicate::constant(true),
            },
            _ => return Predicate::constant(true),
        };
        let subject = match fields[at].derived {
            Some(Derived::RootService) => Field::service(),
            Some(Derived::RootName) => Field::name(),
            _ => return Predicate::constant(true),
        };
        let tests = [(subject, constant), (Field::is_root(), &Value::Bool(true))];
        let possible =
            |(it, value)| Self::of_field(&it, Test::Compare(Comparison::Equal, value), view).possible;
        all(tests.into_iter().map(possible).collect())
    }

    fn of_field(subject: &Field, test: Test<'_>, view: View) -> Self {
        if subject.needs_trace(view) {
            return Self::at_most(Predicate::constant(true));
        }
        let of_source = |source: &Source| {
            let rows = all(vec![source.rows.clone(), indexed(source, test)]);
            Self::join([Self::exact(rows), Self::of_source(source, test)], all)
        };
        Self::join(subject.sources(view).iter().map(of_source), any)
    }

    fn of_source(Source { value, format, .. }: &Source, test: Test<'_>) -> Self {
        let unknown = || Self::at_most(Predicate::constant(true));
        let on = |value: Sql| test.on(value).map_or_else(unknown, Self::exact);
        let constant = if let Test::Compare(_, constant) = test { Some(constant) } else { None };
        let is_number = constant.is_some_and(|it| it.number().is_some());
        let is_text = matches!(constant, None | Some(Value::Text(_)));
        match (format, test) {
            (Format::Items(_, Item::Attribute(key)), _) => {
                Self::at_most(all(vec![contains(value, key), test.within(value)]))
            }
            (Format::Items(_, Item::Name), _) => Self::at_most(test.within(value)),
            (Format::Items(..) | Format::Map(_), _) => unknown(),
            (_, Test::Exists) => Self::exact(Predicate::constant(true)),
            (Format::Typed(kind), _) => {
                let typed = |name, bounds| Self::join([Self::exact(kind.clone().equals(name)), bounds], all);
                let parsed = |function| on(Sql::call(function, [value.clone()]));
                let mut cases = match constant {
                    _ if is_text => vec![typed("", on(value.clone()))],
                    _ if is_number => vec![
                        typed("int", parsed("toInt64OrZero")),
                        typed("double", parsed("toFloat64OrZero")),
                    ],
                    Some(Value::Bool(_)) => vec![typed("bool", on(value.clone()))],
                    _ => vec![],
                };
                cases.push(Self::at_most(all(vec![
                    kind.clone().compare(Operator::Like, "array%"),
                    test.within(value),
                ])));
                Self::join(cases, any)
            }
            (Format::Bool, Test::Compare(Comparison::Equal, Value::Bool(truth))) => {
                Self::exact(value.clone().equals(u8::from(*truth)))
            }
            (Format::Int | Format::Duration, _) if is_number => on(value.clone()),
            (Format::Text | Format::Observed, _) if is_text => on(value.clone()),
            (Format::Keyword, _) => on(value.clone()),
            (Format::Int | Format::Duration | Format::Text, _) => Self::exact(Predicate::constant(false)),
            (Format::Observed | Format::Bool, _) => unknown(),
        }
    }

    fn exact(condition: Predicate) -> Self {
        Self { possible: condition.clone(), certain: condition }
    }

    fn at_most(possible: Predicate) -> Self {
        Self { possible, certain: Predicate::constant(false) }
    }

    fn join(terms: impl IntoIterator<Item = Self>, how: fn(Vec<Predicate>) -> Predicate) -> Self {
        let (possible, certain) = terms.into_iter().map(|it| (it.possible, it.certain)).unzip();
        Self { possible: how(possible), certain: how(certain) }
    }
}

impl Test<'_> {
    /// The test on a value of the right type.
    fn on(self, value: Sql) -> Option<Predicate> {
        let (condition, is_negated) = match self {
            Self::Exists => return None,
            Self::Matches(Matcher { pattern: Pattern::OneOf(values), is_negated, .. }) => {
                (value.is_in(values), *is_negated)
            }
            Self::Matches(Matcher { pattern: Pattern::Regex(regex), is_negated, .. })
                if regex.as_str().len() <= PATTERN_BYTES_MAX =>
            {
                (value.compare(Operator::Match, regex.as_str()), *is_negated)
            }
            Self::Matches(_) => return None,
            Self::Compare(how, constant) => {
                let literal: Literal = match constant {
                    Value::Int(number) | Value::Duration(number) => (*number).into(),
                    Value::Float(number) => Some(*number).filter(|it| it.is_finite())?.into(),
                    other => other.to_string().into(),
                };
                let operator = match how {
                    Comparison::Equal | Comparison::NotEqual => Operator::Equal,
                    Comparison::Less => Operator::Less,
                    Comparison::LessEqual => Operator::LessEqual,
                    Comparison::Greater => Operator::Greater,
                    Comparison::GreaterEqual => Operator::GreaterEqual,
                };
                // SQL orders attributes as numbers if it can.
                let is_ordered_text = !how.is_equality() && matches!(constant, Value::Text(_));
                let value = if is_ordered_text { Sql::call("toString", [value]) } else { value };
                (value.compare(operator, literal), how == Comparison::NotEqual)
            }
        };
        Some(if is_negated { condition.negated() } else { condition })
    }

    /// A condition on JSON in which some value passes the test.
    fn within(self, json: &Sql) -> Predicate {
        match self {
            Self::Compare(Comparison::Equal, Value::Text(part)) => contains(json, part),
            _ => Predicate::constant(true),
        }
    }
}

/// The same test on a column with an index, which has the service's name unless that is a placeholder.
fn indexed(source: &Source, test: Test<'_>) -> Predicate {
    match test {
        Test::Compare(Comparison::Equal, Value::Text(name))
            if source.value == field("resource.service.name")
                && name != "unknown_service"
                && name.len() <= SERVICE_BYTES_MAX =>
        {
            field("app_service").equals(name)
        }
        _ => Predicate::constant(true),
    }
}

/// What a condition's `name = X` implies for a request's IDs, so that ClickHouse need not build the name of
/// every row. That only works in a top-level `AND` term.
pub(crate) fn may_have_name(expr: &Expr, fields: &[Field], view: View) -> Predicate {
    if let Expr::And(both) = expr {
        return all(both.iter().map(|it| may_have_name(it, fields, view)).collect());
    }
    // It is parsed as `name = X || endpoint = X`, and nothing else has that field.
    if let Expr::Or(either) = expr
        && let Expr::Compare(Comparison::Equal, both) = &either[1]
        && let [Expr::Field(at), Expr::Constant(Value::Text(name))] = &**both
        && (view != View::Spans && fields[*at] == Field::endpoint() && name.len() < PATTERN_BYTES_MAX)
    {
        // A name ends with its endpoint, less trailing spaces. A condition on the operation has no index.
        let word = name.rsplit(' ').next().unwrap_or(name).replace(['\\', '%'], "_");
        let ends_with = |end: &str| field("endpoint").compare(Operator::Like, format!("%{end}"));
        return any(vec![Predicate::Exists(field("endpoint")).negated(), ends_with(&word), ends_with(" ")]);
    }
    Predicate::constant(true)
}

/// Arithmetic on a missing field has no result.
fn may_exist(expr: &Expr, fields: &[Field], view: View) -> Predicate {
    match expr {
        Expr::Field(at) => Bounds::of_field(&fields[*at], Test::Exists, view).possible,
        Expr::Arithmetic(_, both) => all(both.iter().map(|it| may_exist(it, fields, view)).collect()),
        _ => Predicate::constant(true),
    }
}

/// Holds for JSON that has this string.
fn contains(json: &Sql, string: &str) -> Predicate {
    let unescaped =
        string.split(|it: char| it.is_control() || "\"\\/".contains(it)).max_by_key(|it| it.len());
    Predicate::Holds(Sql::call("position", [json.clone(), text(unescaped.unwrap_or_default())]))
}

pub(crate) fn all(terms: Vec<Predicate>) -> Predicate {
    simplified(terms, true, Predicate::All)
}

fn any(terms: Vec<Predicate>) -> Predicate {
    simplified(terms, false, Predicate::Any)
}

fn not(term: Predicate) -> Predicate {
    let truth = [true, false].into_iter().find(|it| term == Predicate::constant(*it));
    truth.map_or_else(|| term.negated(), |truth| Predicate::constant(!truth))
}

/// Folds constants, so that a view without possible rows is not read.
fn simplified(mut terms: Vec<Predicate>, neutral: bool, join: fn(Vec<Predicate>) -> Predicate) -> Predicate {
    terms.retain(|term| *term != Predicate::constant(neutral));
    if terms.contains(&Predicate::constant(!neutral)) {
        return Predicate::constant(!neutral);
    }
    if terms.len() == 1 { terms.remove(0) } else { join(terms) }
}
