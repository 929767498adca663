//! Metrics in the Prometheus data model. Decoders of other protocols translate names and split explicit
//! histograms and summaries into `_bucket`, `_sum` and `_count` series.

use crate::Labels;

/// The NaN that marks the end of a series. Compare it with `f64::to_bits`.
pub const STALE_NAN_BITS: u64 = 0x7ff0_0000_0000_0002;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Series {
    /// Never empty.
    pub name: String,
    /// Without `__name__` and without empty values. With `name`, they identify the series.
    pub labels: Labels,
    /// As in [`Attributes`](crate::Attributes), by the names of `labels`. Only set for OTLP.
    pub label_types: Labels,
    /// Each sample or histogram is the change since the previous one (OTLP's delta temporality).
    pub is_delta: bool,
    /// The start and end of a delta or a cumulative point in Unix nanoseconds, or 0 if the sender gave none.
    pub interval_ns: [i64; 2],
    /// Set if the decoder has translated the names or rounded the time. The series then has one point.
    pub original: Option<Original>,
    /// In the order sent.
    pub samples: Vec<Sample>,
    pub histograms: Vec<Histogram>,
    pub exemplars: Vec<Exemplar>,
}

/// What told a point from others when it was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Original {
    /// A hash of its name and labels, which is not to be stored.
    pub spelling: u32,
    /// The part of its time that is finer than milliseconds.
    pub nanos: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sample {
    /// Since the Unix epoch. Any value is possible, including negative ones.
    pub time_ms: i64,
    pub value: f64,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Exemplar {
    pub time_ms: i64,
    pub value: f64,
    /// Usually `trace_id` and `span_id`.
    pub labels: Labels,
}

/// A Prometheus native histogram or an OTLP exponential histogram.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Histogram {
    pub time_ms: i64,
    pub count: f64,
    /// [`STALE_NAN_BITS`] marks the end of the series; another NaN means that the sender gave no sum.
    pub sum: f64,
    /// From -4 to 8, where bucket `i` has the upper bound `2^(i * 2^-schema)`; or -53, where it has the upper
    /// bound `custom_bounds[i]`, or infinity after the last.
    pub schema: i32,
    pub zero_threshold: f64,
    pub zero_count: f64,
    /// By ascending index, without empty buckets.
    pub positive: Vec<Bucket>,
    pub negative: Vec<Bucket>,
    pub custom_bounds: Vec<f64>,
    /// The counts can go down without a reset.
    pub is_gauge: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Bucket {
    pub index: i32,
    /// Observations in this bucket alone.
    pub count: f64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metadata {
    /// The metric family. Remote write 2.0 sends metadata per series, so there it can end in `_bucket`.
    pub name: String,
    pub kind: MetricType,
    pub help: String,
    pub unit: String,
}

/// Numbered as in remote write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MetricType {
    #[default]
    Unknown = 0,
    Counter = 1,
    Gauge = 2,
    Histogram = 3,
    GaugeHistogram = 4,
    Summary = 5,
    Info = 6,
    StateSet = 7,
}

impl MetricType {
    /// The name in the Prometheus HTTP API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
            Self::GaugeHistogram => "gaugehistogram",
            Self::Summary => "summary",
            Self::Info => "info",
            Self::StateSet => "stateset",
        }
    }
}
