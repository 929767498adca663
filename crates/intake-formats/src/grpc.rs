//! The gRPC side of OTLP and SkyWalking. Messages are plain bytes, so the server needs no generated code.

use crate::decode::builder::Builder;
use crate::decode::compression::decompress;
use crate::decode::field::Field;
use crate::decode::protobuf::bytes_field;
use crate::formats::{otlp, skywalking};
use crate::http::otlp_response;
use crate::{Batch, Error, Limits, Protocol, Rejected, Signal, SkyWalkingMethod};

/// One call, unary or client-streaming: decode each message as it arrives, then send one response.
#[derive(Clone, Debug)]
pub struct Call {
    protocol: Protocol,
    stream: skywalking::Stream,
}

impl Call {
    /// The call for a request path, such as `/opentelemetry.proto.collector.logs.v1.LogsService/Export`.
    pub fn for_path(path: &str) -> Option<Self> {
        let protocol = match path.strip_prefix("/opentelemetry.proto.collector.") {
            Some("metrics.v1.MetricsService/Export") => Protocol::Otlp(Signal::Metrics),
            Some("logs.v1.LogsService/Export") => Protocol::Otlp(Signal::Logs),
            Some("trace.v1.TraceService/Export") => Protocol::Otlp(Signal::Traces),
            Some(_) => return None,
            None => Protocol::SkyWalking(
                match path
                    .strip_prefix("/skywalking.v3.")
                    .or_else(|| path.strip_prefix("/skywalking.v10."))?
                {
                    "TraceSegmentReportService/collect" => SkyWalkingMethod::Segment,
                    "TraceSegmentReportService/collectInSync" => SkyWalkingMethod::Segments,
                    "LogReportService/collect" => SkyWalkingMethod::Logs,
                    "MeterReportService/collect" => SkyWalkingMethod::Meter,
                    "MeterReportService/collectBatch" => SkyWalkingMethod::Meters,
                    "JVMMetricReportService/collect" => SkyWalkingMethod::JvmMetrics,
                    "ManagementService/reportInstanceProperties" => SkyWalkingMethod::Properties,
                    "ManagementService/keepAlive"
                    | "ProfileTask/getProfileTaskCommands"
                    // The Python agent opens this stream on exit. It is empty, because no task was given.
                    | "ProfileTask/collectSnapshot"
                    | "AsyncProfilerTask/getAsyncProfilerTaskCommands"
                    | "PprofTask/getPprofTaskCommands"
                    | "ConfigurationDiscoveryService/fetchConfigurations" => SkyWalkingMethod::Management,
                    _ => return None,
                },
            ),
        };
        Some(Self { protocol, stream: skywalking::Stream::default() })
    }

    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Decodes one message, without its five-byte prefix. `encoding` is the `grpc-encoding` header if the
    /// message's compressed flag is set, and otherwise empty.
    ///
    /// Messages must be decoded in order, because SkyWalking names the service only in the first.
    pub fn decode(
        &mut self,
        message: &[u8],
        encoding: &str,
        now_ns: i64,
        limits: &Limits,
    ) -> Result<Batch, Error> {
        Ok(Builder::run(message, now_ns, limits, |builder| {
            let message = decompress(message, encoding, limits)?;
            let body = Field::protobuf(&message);
            match self.protocol {
                Protocol::Otlp(signal) => otlp::decode(builder, body, signal),
                Protocol::SkyWalking(method) => self.stream.decode(builder, body, method),
                _ => unreachable!("only OTLP and SkyWalking have gRPC paths"),
            }
        })?)
    }

    /// The response message, without its prefix. If the protocol has no way to report `rejected`, returns the
    /// message for the status `INVALID_ARGUMENT` instead.
    pub fn respond(&self, rejected: &Rejected) -> Result<Vec<u8>, String> {
        match self.protocol {
            Protocol::Otlp(_) => Ok(otlp_response(rejected)),
            // A list of commands. Agents log one that they do not know, while an error would make them pause.
            _ if rejected.is_empty() => {
                let command = |warning: &String| bytes_field(1, &bytes_field(1, warning.as_bytes()));
                Ok(rejected.warning.as_ref().map(command).unwrap_or_default())
            }
            _ => Err(rejected.to_string()),
        }
    }
}
