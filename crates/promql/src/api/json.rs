//! Response bodies. Values are strings, because JSON has no NaN or infinity.

use std::io;

use metaflow_query::language::{Error, Labels};
use metaflow_schema::native_histogram::NativeHistogram;
use serde::{Serialize, Serializer, ser::SerializeMap};

use crate::{
    Evaluation, Notes, Series, Value,
    eval::{distribution, math},
};

/// Maximum size of a result, as for SQL.
const BYTES_MAX: usize = 64 << 20;

/// A successful response, to which the caller may add notes.
#[derive(Debug)]
pub struct Reply {
    /// The body up to the end of `data`.
    pub(super) start: Vec<u8>,
    pub notes: Notes,
}

/// The `data` of a query.
pub(super) struct QueryData<'a> {
    pub(super) value: &'a Value,
    pub(super) time_ms: i64,
}

#[derive(Serialize)]
struct Sample<'a> {
    metric: &'a Labels,
    value: (Time, Number),
}

/// A series of a matrix or, with `is_instant`, its only sample.
struct Samples<'a> {
    series: &'a Series,
    is_instant: bool,
}

#[derive(Serialize)]
struct Histogram {
    count: Number,
    sum: Number,
    /// Which bounds are inclusive, the bounds, and the count.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    buckets: Vec<(u8, Number, Number, Number)>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Failure<'a> {
    status: &'a str,
    error_type: &'a str,
    error: &'a str,
}

/// A list that is serialized without being collected.
struct List<I>(I);

/// Unix milliseconds, written as seconds.
pub(super) struct Time(pub(super) i64);

pub(super) struct Number(pub(super) f64);

/// A buffer that refuses to exceed [`BYTES_MAX`].
struct Bounded(Vec<u8>);

/// The body of a failed request. `kind` is one of Prometheus' error types, such as `bad_data`.
pub fn error_body(kind: &str, message: &str) -> Vec<u8> {
    let failure = Failure { status: "error", error_type: kind, error: message };
    serde_json::to_vec(&failure).expect("strings can be serialized")
}

impl Reply {
    /// The result of a query. `time_ms` is the time of an instant query.
    pub fn of_query(Evaluation { value, notes }: Evaluation, time_ms: i64) -> Result<Self, Error> {
        Ok(Self { notes, ..Self::new(&QueryData { value: &value, time_ms })? })
    }

    pub fn new(data: &impl Serialize) -> Result<Self, Error> {
        let mut body = Bounded(br#"{"status":"success","data":"#.to_vec());
        serde_json::to_writer(&mut body, data)
            .map_err(|_| Error::TooLarge(format!("the response exceeds {} MiB", BYTES_MAX >> 20)))?;
        Ok(Self { start: body.0, notes: Notes::default() })
    }

    pub fn into_body(self) -> Vec<u8> {
        let Self { start: mut body, notes: Notes { warnings, infos } } = self;
        for (name, notes) in [("warnings", warnings), ("infos", infos)] {
            if !notes.is_empty() {
                body.extend(format!(",\"{name}\":{}", serde_json::Value::from_iter(notes)).bytes());
            }
        }
        body.push(b'}');
        body
    }
}

/// Grafana needs `resultType` before `result`.
impl Serialize for QueryData<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        fn data<S: Serializer>(
            serializer: S,
            kind: &str,
            result: &impl Serialize,
        ) -> Result<S::Ok, S::Error> {
            let mut map = serializer.serialize_map(Some(2))?;
            map.serialize_entry("resultType", kind)?;
            map.serialize_entry("result", result)?;
            map.end()
        }
        let time = || Time(self.time_ms);
        match self.value {
            Value::Scalar(value) => data(serializer, "scalar", &(time(), Number(*value))),
            Value::Text(text) => data(serializer, "string", &(time(), text)),
            Value::Vector(all) => {
                let samples = all.iter().map(|(metric, it)| Sample { metric, value: (time(), Number(*it)) });
                data(serializer, "vector", &samples.collect::<Vec<_>>())
            }
            Value::MixedVector(all) => data(
                serializer,
                "vector",
                &List(all.iter().map(|series| Samples { series, is_instant: true })),
            ),
            Value::Matrix(all) => data(
                serializer,
                "matrix",
                &List(all.iter().map(|series| Samples { series, is_instant: false })),
            ),
        }
    }
}

impl Serialize for Samples<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        fn entry<M: SerializeMap>(
            map: &mut M,
            key: &str,
            is_instant: bool,
            points: impl Iterator<Item: Serialize> + Clone,
        ) -> Result<(), M::Error> {
            match points.clone().next() {
                None => Ok(()),
                Some(only) if is_instant => map.serialize_entry(key, &only),
                Some(_) => map.serialize_entry(&format!("{key}s"), &List(points)),
            }
        }
        let Self { series, is_instant } = *self;
        let all = series.times_ms.iter().enumerate().map(|(at, time_ms)| (at, Time(*time_ms)));
        let floats = all.clone().filter(|(at, _)| series.histogram(*at).is_none());
        let histograms = all.filter_map(|(at, time)| Some((time, Histogram::new(series.histogram(at)?))));
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("metric", &series.labels)?;
        entry(&mut map, "value", is_instant, floats.map(|(at, time)| (time, Number(series.values[at]))))?;
        entry(&mut map, "histogram", is_instant, histograms)?;
        map.end()
    }
}

impl<I: Iterator<Item: Serialize> + Clone> Serialize for List<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.clone())
    }
}

impl Histogram {
    fn new(histogram: &NativeHistogram) -> Self {
        let bucket = |distribution::Bucket { lower, upper, count }| {
            const UPPER: u8 = 0;
            const LOWER: u8 = 1;
            const BOTH: u8 = 3;
            let inclusive = match histogram.is_custom() {
                true if lower == f64::NEG_INFINITY => BOTH,
                false if upper < 0.0 => LOWER,
                false if lower <= 0.0 => BOTH,
                _ => UPPER,
            };
            (inclusive, Number(lower), Number(upper), Number(count))
        };
        let buckets = distribution::buckets(histogram).map(bucket).collect();
        Self { count: Number(histogram.count), sum: Number(histogram.sum), buckets }
    }
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 % 1_000 {
            0 => serializer.serialize_i64(self.0 / 1_000),
            _ => serializer.serialize_f64(self.0 as f64 / 1e3),
        }
    }
}

impl Serialize for Number {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0.is_finite() && self.0 != 0.0 && !(1e-6..1e21).contains(&self.0.abs()) {
            return serializer.collect_str(&format_args!("{:e}", self.0));
        }
        serializer.serialize_str(&math::format(self.0))
    }
}

impl io::Write for Bounded {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > BYTES_MAX {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
