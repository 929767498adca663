//! Prometheus' dialect of templates, for the labels and annotations of alerts.

use std::{cell::RefCell, collections::HashMap, net::IpAddr};

use metaflow_promql::Series;
use metaflow_query::language::{Labels, SearchGuard, duration};
use metaflow_template::{Dialect, Scope, Template, Value, significant, url_escape};

/// Longer results are truncated.
pub const TEXT_BYTES_MAX: usize = 8 << 10;
/// Different queries in one evaluation of a rule, and their results together.
const QUERIES_MAX: usize = 100;
const QUERY_RESULTS_MAX: usize = 20_000;
const DIGITS: Option<usize> = Some(4);
const SMALL: [&str; 8] = ["m", "u", "n", "p", "f", "a", "z", "y"];

const DIALECT: Dialect = Dialect {
    functions: &[
        (0, 0, "now externalURL pathPrefix"),
        (1, 1, "query first value strvalue safeHtml graphLink tableLink stripPort stripDomain parseDuration"),
        (
            1,
            1,
            "humanize humanize1024 humanizeDuration humanizePercentage humanizeTimestamp toTime toDuration",
        ),
        (2, 2, "label sortByLabel"),
        (0, usize::MAX, "args"),
    ],
    variables: &[
        ("labels", "Labels"),
        ("value", "Value"),
        ("externalLabels", "ExternalLabels"),
        ("externalURL", "ExternalURL"),
    ],
};

/// Evaluates PromQL at the time of the rule.
pub type RunQuery<'a> = &'a dyn Fn(&str) -> Result<Vec<Series>, String>;

/// What the templates of one evaluation share.
pub struct Environment<'a> {
    base_url: &'a str,
    time: u32,
    run_query: RunQuery<'a>,
    /// By query, with the number of its results.
    queries: RefCell<HashMap<String, (Outcome, usize)>>,
}

type Outcome = Result<Value, String>;

/// The data of one alert.
pub struct Alert<'a> {
    environment: &'a Environment<'a>,
    labels: Value,
    value: f64,
}

pub fn parse(text: &str) -> Result<Template, String> {
    Template::parse(text, DIALECT)
}

impl<'a> Environment<'a> {
    pub fn new(base_url: &'a str, time: u32, run_query: RunQuery<'a>) -> Self {
        Self { base_url, time, run_query, queries: RefCell::default() }
    }

    pub fn alert(&'a self, labels: &Labels, value: f64) -> Alert<'a> {
        Alert { environment: self, labels: Value::labels(labels.iter()), value }
    }

    fn query(&self, text: &str) -> Outcome {
        let mut known = self.queries.borrow_mut();
        if let Some((outcome, _)) = known.get(text) {
            return outcome.clone();
        }
        if known.len() >= QUERIES_MAX {
            return Err(format!("the rule's templates have more than {QUERIES_MAX} different queries"));
        }
        let capacity = QUERY_RESULTS_MAX - known.values().map(|(_, count)| count).sum::<usize>();
        let sample = |it: &Series| {
            Value::map([("Labels", Value::labels(it.labels.iter())), ("Value", Value::Float(it.values[0]))])
        };
        let (outcome, count) = match (self.run_query)(text) {
            Ok(all) if all.len() <= capacity => {
                (Ok(Value::List(all.iter().map(sample).collect())), all.len())
            }
            Ok(_) => (Err(format!("the rule's templates query more than {QUERY_RESULTS_MAX} series")), 0),
            Err(error) => (Err(error), 0),
        };
        known.insert(text.to_owned(), (outcome.clone(), count));
        outcome
    }
}

impl Alert<'_> {
    pub fn expand(&self, template: &Template) -> Result<String, String> {
        let text = SearchGuard::run(|| Ok(()), |guard| template.render(self, guard));
        let text = text.map_err(|error| error.to_string())??;
        Ok(text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned())
    }
}

impl Scope for Alert<'_> {
    fn field(&self, name: &str) -> Outcome {
        Ok(match name {
            "Labels" => self.labels.clone(),
            "Value" => Value::Float(self.value),
            "ExternalLabels" => Value::labels([]),
            "ExternalURL" => self.environment.base_url.into(),
            _ => return Err(format!("there is no field {name:.40}; write a label as $labels.{name:.40}")),
        })
    }

    fn all(&self) -> Value {
        Value::map(DIALECT.variables.iter().filter_map(|(_, name)| Some((*name, self.field(name).ok()?))))
    }

    fn call(&self, name: &str, arguments: &[Value]) -> Outcome {
        let Environment { base_url, time, .. } = *self.environment;
        let label = |sample: &Value, name: &str| sample.field("Labels")?.field(name);
        Ok(match (name, arguments) {
            ("now", _) => Value::Float(time.into()),
            ("externalURL", _) => base_url.into(),
            ("pathPrefix", _) => {
                base_url.match_indices('/').nth(2).map_or("", |(at, _)| &base_url[at..]).into()
            }
            ("args", _) => Value::map((0..).map(|at| format!("arg{at}")).zip(arguments.iter().cloned())),
            ("query", [text]) => self.environment.query(&text.text())?,
            ("first", [Value::List(all)]) => {
                all.first().ok_or("first() called on vector with no elements")?.clone()
            }
            ("sortByLabel", [name, Value::List(all)]) => {
                let mut all = all.to_vec();
                all.sort_by_cached_key(|it| label(it, &name.text()).map(|value| value.text().into_owned()));
                Value::List(all.into())
            }
            ("first" | "sortByLabel", _) => return Err(format!("{name} needs the result of a query")),
            ("value", [sample]) => sample.field("Value")?,
            ("strvalue", [sample]) => label(sample, "__value__")?,
            ("label", [name, sample]) => label(sample, &name.text())?,
            _ => convert(name, &arguments[0])?,
        })
    }
}

fn convert(function: &str, value: &Value) -> Outcome {
    let text = value.text();
    let invalid = |what| format!("{function} needs a {what}, not {text:.40}");
    let (host, port) = match text.rsplit_once(':') {
        Some((host, _)) if host.ends_with(']') || !host.contains(':') => {
            (host.trim_matches(['[', ']']), &text[host.len()..])
        }
        _ => (&*text, ""),
    };
    Ok(match function {
        "safeHtml" => value.clone(),
        "graphLink" | "tableLink" => format!("/explore?query={}", url_escape(&text)).into(),
        "stripPort" => host.into(),
        "stripDomain" if host.parse::<IpAddr>().is_ok() => value.clone(),
        "stripDomain" => [host.split('.').next().unwrap_or(host), port].concat().into(),
        "parseDuration" => {
            let (sign, size) = text.strip_prefix('-').map_or((1.0, &*text), |size| (-1.0, size));
            Value::Float(sign * duration::seconds(size).ok_or_else(|| invalid("duration"))?)
        }
        _ => humanize(function, value.number().ok_or_else(|| invalid("number"))?),
    })
}

fn humanize(function: &str, number: f64) -> Value {
    let time = || Value::time((number * 1e9) as i64 / 1_000_000 * 1_000_000);
    Value::from(match function {
        "humanizePercentage" => significant(number * 100.0, DIGITS) + "%",
        _ if !number.is_finite() => significant(number, DIGITS),
        "toTime" => return time(),
        "toDuration" => return Value::Duration((number * 1e9) as i64),
        "humanizeTimestamp" => time().text().into_owned(),
        "humanizeDuration" => duration(number),
        "humanize1024" => scaled(number, 1_024.0, &["ki", "Mi", "Gi", "Ti", "Pi", "Ei", "Zi", "Yi"]),
        _ if number != 0.0 && number.abs() < 1.0 => scaled(number, 0.001, &SMALL),
        _ => scaled(number, 1_000.0, &["k", "M", "G", "T", "P", "E", "Z", "Y"]),
    })
}

/// Divides by `step` until the value is between 1 and the next step, and appends the prefix for that.
fn scaled(mut value: f64, step: f64, prefixes: &[&str]) -> String {
    let mut chosen = "";
    for prefix in prefixes {
        let is_in_range = if step > 1.0 { value.abs() < step } else { value.abs() >= 1.0 };
        if is_in_range {
            break;
        }
        (value, chosen) = (value / step, prefix);
    }
    significant(value, DIGITS) + chosen
}

fn duration(seconds: f64) -> String {
    if seconds == 0.0 || (1.0..60.0).contains(&seconds.abs()) {
        return significant(seconds, DIGITS) + "s";
    }
    if seconds.abs() < 1.0 {
        return scaled(seconds, 0.001, &SMALL) + "s";
    }
    let whole = seconds.abs() as u64;
    let parts = [(whole / 86_400, 'd'), (whole / 3_600 % 24, 'h'), (whole / 60 % 60, 'm'), (whole % 60, 's')];
    let parts = parts.iter().skip_while(|(count, _)| *count == 0);
    let parts: Vec<_> = parts.map(|(count, unit)| format!("{count}{unit}")).collect();
    format!("{}{}", if seconds < 0.0 { "-" } else { "" }, parts.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::sample;

    #[test]
    fn templates_have_the_data_and_functions_of_prometheus() {
        let labels = Labels::from_iter([("job", "api"), ("k8s.app", "{{ $value }}")]);
        let run = |query: &str| Ok(vec![sample([("q", query)], 2.0), sample([("q", "a")], 3.0)]);
        let environment = Environment::new("http://ui/mf", 60, &run);
        for (text, value, expected) in [
            ("{{ $labels.job }}: {{$value}}{{ $labels.none }}{{ $externalLabels.a }}", 1.5, "api: 1.5"),
            ("{{ .Labels.job | toUpper }} {{ .Value }}", f64::INFINITY, "API +Inf"),
            ("{{ index $labels \"k8s.app\" }}", 0.0, "{{ $value }}"),
            ("{{ $value | humanize }} {{ humanize1024 $value }}", 1_234_567.0, "1.235M 1.177Mi"),
            ("{{ $value|humanize }} {{ $value | humanizeDuration }}", 0.012_5, "12.5m 12.5ms"),
            ("{{ $value | humanizePercentage }}", 0.123_456, "12.35%"),
            ("{{ $value | humanizeDuration }}", 3_601.5, "1h 0m 1s"),
            ("{{ now | humanizeTimestamp }} {{ pathPrefix }}", 0.0, "1970-01-01 00:01:00 +0000 UTC /mf"),
            ("{{ stripPort `[::1]:80` }} {{ stripDomain `a.b:80` }}", 0.0, "::1 a:80"),
            ("{{ with query $labels.job }}{{ . | first | label `q` }}{{ end }}", 0.0, "api"),
            ("{{ range query `z` | sortByLabel `q` }}{{ .Labels.q }}{{ value . }}{{ end }}", 0.0, "a3z2"),
            ("{{ repeat 9000 `€` }}", 0.0, &"€".repeat(TEXT_BYTES_MAX / 3)),
        ] {
            let actual = environment.alert(&labels, value).expand(&parse(text).unwrap());
            assert_eq!(actual.as_deref(), Ok(expected), "{text}");
        }
    }
}
