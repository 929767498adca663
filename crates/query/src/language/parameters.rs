//! Request parameters, in Prometheus' formats for times, durations and names.

use std::time::Duration;

use jiff::Timestamp;

use super::{Error, TIME_MS_MAX, duration};

/// The names and values of a request's parameters. An empty value counts as missing.
#[derive(Debug)]
pub struct Parameters(Vec<(String, String)>);

impl Parameters {
    /// The parameter with the tenants to read, separated by `|`, as in the header `X-Scope-OrgID`.
    pub const TENANT: &str = "tenant";

    /// Decodes a form body and a query string. The body takes precedence.
    pub fn parse(body: &[u8], query: &str) -> Self {
        let pairs = form_urlencoded::parse(body).chain(form_urlencoded::parse(query.as_bytes()));
        Self(
            pairs.filter(|(_, value)| !value.is_empty()).map(|(name, it)| (name.into(), it.into())).collect(),
        )
    }

    /// Adds a parameter that takes precedence, unless it is empty.
    pub fn with(mut self, name: &str, value: &str) -> Self {
        self.0.splice(..0, (!value.is_empty()).then(|| (name.to_owned(), value.to_owned())));
        self
    }

    /// The tenants to read. Empty means all.
    pub fn tenants(&self) -> Result<Vec<String>, Error> {
        const TENANTS_MAX: usize = 100;
        let parse = |text: &str| {
            (text.split('|').count() <= TENANTS_MAX).then(|| text.split('|').map(str::to_owned).collect())
        };
        let expected = format!("a list of up to {TENANTS_MAX} tenants");
        Ok(self.parsed(Self::TENANT, &expected, parse)?.unwrap_or_default())
    }

    /// The time limit that the client requested.
    pub fn timeout(&self) -> Result<Option<Duration>, Error> {
        Ok(self.duration("timeout")?.map(|ms| Duration::from_millis(ms.unsigned_abs())))
    }

    pub fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(own, _)| own == name).map(|(_, value)| value.as_str())
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.all(name).next()
    }

    pub fn required(&self, name: &str) -> Result<&str, Error> {
        self.get(name).ok_or_else(|| missing(name))
    }

    /// The maximum number of results.
    pub fn limit(&self) -> Result<usize, Error> {
        let limit = self.parsed("limit", "an integer", |text| text.parse::<i64>().ok())?;
        Ok(limit.and_then(|it| usize::try_from(it).ok()).filter(|it| *it > 0).unwrap_or(usize::MAX))
    }

    pub fn time(&self, name: &str) -> Result<Option<i64>, Error> {
        self.parsed(name, "Unix seconds or an RFC 3339 time", time_ms)
    }

    /// The start, end and step of a range query, in milliseconds.
    pub fn range(&self) -> Result<(i64, i64, i64), Error> {
        let time = |name| self.time(name)?.ok_or_else(|| missing(name));
        Ok((time("start")?, time("end")?, self.duration("step")?.ok_or_else(|| missing("step"))?))
    }

    /// A duration in milliseconds.
    pub fn duration(&self, name: &str) -> Result<Option<i64>, Error> {
        self.parsed(name, "a positive number of seconds or a duration such as 30s", |text| {
            let seconds = text.parse().ok().or_else(|| duration::seconds(text))?;
            duration::milliseconds(seconds).filter(|ms| *ms > 0)
        })
    }

    /// Parses a parameter. `format` describes what `parse` accepts.
    pub fn parsed<T>(
        &self,
        name: &str,
        format: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, Error> {
        let invalid = |text| Error::Invalid(format!("invalid parameter {name}: {text:.40} is not {format}"));
        self.get(name).map(|text| parse(text).ok_or_else(|| invalid(text))).transpose()
    }
}

/// Decodes a name such as `U__k8s_2e_label_2e_app`, which is how clients put any label into a path.
pub fn unescape_name(name: &str) -> String {
    let unescape = |mut rest: &str| {
        let mut plain = String::new();
        while let Some((before, after)) = rest.split_once('_') {
            let (code, after) = after.split_once('_')?;
            plain.push_str(before);
            plain.push(if code.is_empty() {
                '_'
            } else {
                char::from_u32(u32::from_str_radix(code, 16).ok()?)?
            });
            rest = after;
        }
        Some(plain + rest)
    };
    name.strip_prefix("U__").and_then(unescape).filter(|it| !it.is_empty()).unwrap_or_else(|| name.to_owned())
}

fn missing(name: &str) -> Error {
    Error::Invalid(format!("the parameter {name} is missing"))
}

fn time_ms(text: &str) -> Option<i64> {
    match text.parse::<f64>() {
        Ok(seconds) => {
            seconds.is_finite().then(|| ((seconds * 1e3).round() as i64).clamp(-TIME_MS_MAX, TIME_MS_MAX))
        }
        // The Go client's ends of time.
        Err(_) if text.starts_with("-292273086-") => Some(-TIME_MS_MAX),
        Err(_) if text.starts_with("292277025-") => Some(TIME_MS_MAX),
        Err(_) => text.parse::<Timestamp>().ok().map(Timestamp::as_millisecond),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_seconds_or_dates() {
        for (text, expected) in [
            ("1.2345e3", Some(1_234_500)),
            ("1970-01-01T01:00:01.5+01:00", Some(1_500)),
            ("1e300", Some(TIME_MS_MAX)),
            ("NaN", None),
            ("1970-01-01", None),
        ] {
            assert_eq!(time_ms(text), expected, "{text}");
        }
    }

    #[test]
    fn escaped_names_are_decoded_and_others_kept() {
        for (name, expected) in
            [("U__k8s_2e_label_2e_my__app", "k8s.label.my_app"), ("a_2e_b", "a_2e_b"), ("U__a_b", "U__a_b")]
        {
            assert_eq!(unescape_name(name), expected);
        }
    }
}
