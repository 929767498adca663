//! What every decoder produces. Metrics follow the Prometheus data model; logs, spans and resources follow
//! OpenTelemetry's, with attribute values as text.

mod labels;
mod metrics;
mod spans;

pub use labels::Labels;
pub use metrics::{
    Bucket, Exemplar, Histogram, Metadata, MetricType, Original, STALE_NAN_BITS, Sample, Series,
};
pub use spans::{Attributes, Event, Link, ResourceDetails, Scope, Span, SpanKind, Status};

use crate::{Error, Rejected};

/// As in Loki.
const TENANT_BYTES_MAX: usize = 150;

/// The content of one request.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Batch {
    pub groups: Vec<Group>,
    /// At most one entry per metric name.
    pub metadata: Vec<Metadata>,
    /// What the decoder left out. The caller adds what it rejects itself.
    pub rejected: Rejected,
}

/// Telemetry about one resource.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Group {
    /// Attributes by OpenTelemetry's names, such as `service.name`, `host.name` and `k8s.pod.uid`.
    ///
    /// Empty for remote write, Influx and Loki, which have no resources: there, the labels of each series
    /// (`job`, `instance`, `host`) or of the stream identify the source.
    pub resource: Labels,
    /// Only set for OTLP.
    pub resource_details: ResourceDetails,
    /// The same series can occur more than once in a batch.
    pub series: Vec<Series>,
    /// The stream labels of `logs`, with names that are valid in LogQL. Always has `service_name` if there
    /// are logs.
    pub stream: Labels,
    /// The tenant of its items, or empty.
    pub tenant: String,
    /// In the order sent.
    pub logs: Vec<LogRecord>,
    pub spans: Vec<Span>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct LogRecord {
    /// Since the Unix epoch; the time of the request if the sender gave none.
    pub time_ns: i64,
    /// OpenTelemetry's severity number: 0 is unknown, 1 trace, 5 debug, 9 info, 13 warn, 17 error, 21 fatal,
    /// and at most 24. It is detected if the sender gave none.
    pub severity: u8,
    /// OTLP's two fields, as sent.
    pub severity_number: u8,
    pub severity_text: String,
    /// A structured body is JSON.
    pub body: String,
    /// Includes Loki's structured metadata.
    pub attributes: Labels,
    /// As in [`Attributes`]. Only set for OTLP. The body's type has the empty name.
    pub attribute_types: Labels,
    /// As in [`Span`], or empty.
    pub trace_id: String,
    pub span_id: String,
}

/// How the sender of a request relates to the source of its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SenderKind {
    /// The receiver has collected the data itself, so nothing retries it.
    Receiver,
    /// An SDK, which sends its own data.
    Source,
    /// A collector or proxy, whose address says nothing about the source.
    Relay,
    Unknown,
}

/// The number of items of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub samples: u64,
    pub histograms: u64,
    pub exemplars: u64,
    pub logs: u64,
    pub spans: u64,
}

impl Batch {
    /// Assigns the items to the tenant in a request's `X-Scope-OrgID` header, which may be empty.
    pub fn with_tenant(mut self, tenant: &str) -> Result<Self, Error> {
        for group in &mut self.groups {
            if tenant.len() > TENANT_BYTES_MAX || tenant.contains('|') {
                let problem = format!("expected one tenant of at most {TENANT_BYTES_MAX} bytes");
                return Err(Error::Malformed { field: "X-Scope-OrgID".to_owned(), problem });
            }
            tenant.clone_into(&mut group.tenant);
        }
        Ok(self)
    }

    pub fn counts(&self) -> Counts {
        let mut counts = Counts::default();
        for group in &self.groups {
            counts.logs += group.logs.len() as u64;
            counts.spans += group.spans.len() as u64;
            for series in &group.series {
                counts.samples += series.samples.len() as u64;
                counts.histograms += series.histograms.len() as u64;
                counts.exemplars += series.exemplars.len() as u64;
            }
        }
        counts
    }
}
