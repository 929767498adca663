//! SkyWalking's data collection protocol, version 3, as protobuf or JSON. This file decodes segments, logs
//! and instance properties. Component IDs are kept as numbers.

mod metrics;

use crate::decode::builder::{Builder, Pairs};
use crate::decode::field::Field;
use crate::decode::{Fault, Result};
use crate::{Event, Link, LogRecord, Sample, SkyWalkingMethod, Span, SpanKind, Status};

/// What a message may leave out if an earlier one of its stream had it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stream {
    service: String,
    instance: String,
    time_ms: i64,
}

type Decoder = fn(&mut Stream, &mut Builder<'_>, Field<'_>) -> Result<()>;

const LAYERS: [&str; 7] = ["Unknown", "Database", "RPCFramework", "Http", "MQ", "Cache", "FAAS"];

impl Stream {
    pub(crate) fn decode(
        &mut self,
        builder: &mut Builder<'_>,
        body: Field<'_>,
        method: SkyWalkingMethod,
    ) -> Result<()> {
        let (decode, list): (Decoder, _) = match method {
            SkyWalkingMethod::Segment => (Self::segment, None),
            SkyWalkingMethod::Segments => (Self::segment, Some("segments")),
            SkyWalkingMethod::Logs => (Self::log, None),
            SkyWalkingMethod::Meter => (metrics::meter, None),
            SkyWalkingMethod::Meters => (metrics::meter, Some("meterData")),
            SkyWalkingMethod::JvmMetrics => (metrics::jvm, None),
            SkyWalkingMethod::Properties => (Self::properties, None),
            SkyWalkingMethod::Management => return Ok(()),
        };
        let list = match list {
            // Over HTTP, a collection is a bare array.
            _ if body.is_array() => body,
            Some(name) if body.source().is_none() => body.field(1, name)?,
            _ => return builder.item(1, |builder| decode(self, builder, body)),
        };
        list.each(|message| builder.item(1, |builder| decode(self, builder, message)))
    }

    /// Directs what follows to the group of this service and instance.
    fn select(&mut self, builder: &mut Builder<'_>, service: Field<'_>, instance: Field<'_>) -> Result<()> {
        for (kept, field) in [(&mut self.service, service), (&mut self.instance, instance)] {
            let text = field.text()?;
            if text.len() > builder.limits.label_bytes_max {
                return Err(field.malformed("too long"));
            }
            if !text.is_empty() {
                *kept = text.into_owned();
            }
        }
        let mut pairs: Pairs<'_> = vec![
            ("service.name".into(), self.service.as_str().into()),
            ("service.instance.id".into(), self.instance.as_str().into()),
        ];
        pairs.retain(|(_, value)| !value.is_empty());
        let resource = builder.attributes(pairs)?;
        builder.select_group(resource)
    }

    /// Adds the series `target_info`, as for OTLP, in a group whose resource names the host and the process.
    fn properties(&mut self, builder: &mut Builder<'_>, message: Field<'_>) -> Result<()> {
        let [service, instance, list] =
            message.fields([(1, "service"), (2, "serviceInstance"), (3, "properties")])?;
        self.select(builder, service, instance)?;
        let properties = builder.pairs(list, "key")?;
        let get = |key: &str| properties.iter().find(|(name, _)| name == key).map_or("", |(_, it)| &**it);
        let all = [
            ("service.name", "job", self.service.as_str()),
            ("service.instance.id", "instance", self.instance.as_str()),
            ("host.name", "host_name", get("hostname")),
            ("process.pid", "process_pid", get("Process No.")),
            ("telemetry.sdk.language", "telemetry_sdk_language", get("language")),
        ];
        let resource = builder.labels("target_info", all.iter().map(|(name, _, value)| (*name, *value)))?;
        builder.select_group(resource)?;
        let sample = Sample { time_ms: builder.now_ms(), value: 1.0 };
        builder.add_sample("target_info", all.iter().map(|(_, label, value)| (*label, *value)), sample)?;
        Ok(())
    }

    fn segment(&mut self, builder: &mut Builder<'_>, segment: Field<'_>) -> Result<()> {
        let [trace_id, segment_id, spans, service, instance] = segment.fields([
            (1, "traceId"),
            (2, "traceSegmentId"),
            (3, "spans"),
            (4, "service"),
            (5, "serviceInstance"),
        ])?;
        self.select(builder, service, instance)?;
        let (trace_id, segment_id) = (trace_id.text()?, segment_id.text()?);
        spans.each(|message| {
            // Every span copies both IDs.
            builder.charge(trace_id.len() + segment_id.len())?;
            builder.item(1, |builder| span(builder, message, &trace_id, &segment_id))
        })
    }

    fn log(&mut self, builder: &mut Builder<'_>, log: Field<'_>) -> Result<()> {
        let [time, service, instance, endpoint, body, context, tags] = log.fields([
            (1, "timestamp"),
            (2, "service"),
            (3, "serviceInstance"),
            (4, "endpoint"),
            (5, "body"),
            (6, "traceContext"),
            (7, "tags"),
        ])?;
        self.select(builder, service, instance)?;
        let [text, json, yaml] = body.fields([(2, "text"), (3, "json"), (4, "yaml")])?;
        let content = text.or(json).or(yaml);
        let [trace_id, segment_id, number] =
            context.fields([(1, "traceId"), (2, "traceSegmentId"), (3, "spanId")])?;
        // Outside a trace, agents send one of these placeholders.
        let trace_id =
            Some(trace_id.string()?).filter(|id| !matches!(id.as_str(), "" | "N/A" | "Ignored_Trace"));
        let mut pairs = builder.pairs(tags.field(1, "data")?, "key")?;
        pairs.extend(Some(("endpoint".into(), endpoint.text()?)).filter(|(_, value)| !value.is_empty()));
        let attributes = builder.attributes(pairs)?;
        builder.add_log(LogRecord {
            time_ns: nanoseconds(time)?,
            body: content.field(1, content.name())?.string()?,
            span_id: if trace_id.is_some() { span_id(&segment_id.text()?, number)? } else { String::new() },
            trace_id: trace_id.unwrap_or_default(),
            attributes,
            ..LogRecord::default()
        })
    }
}

fn span(builder: &mut Builder<'_>, message: Field<'_>, trace_id: &str, segment_id: &str) -> Result<()> {
    let [number, parent, start, end, refs, name, peer, kind, layer, component, is_error, tags, logs] =
        message.fields([
            (1, "spanId"),
            (2, "parentSpanId"),
            (3, "startTime"),
            (4, "endTime"),
            (5, "refs"),
            (6, "operationName"),
            (7, "peer"),
            (8, "spanType"),
            (9, "spanLayer"),
            (10, "componentId"),
            (11, "isError"),
            (12, "tags"),
            (13, "logs"),
        ])?;
    if segment_id.is_empty() {
        return Err(Fault::invalid("traceSegmentId", "missing"));
    }
    let layer = usize::try_from(layer.variant(&LAYERS)?).ok().and_then(|index| LAYERS.get(index));
    let layer = *layer.unwrap_or(&LAYERS[0]);
    let kind = match (kind.variant(&["Entry", "Exit", "Local"])?, layer) {
        (0, "MQ") => SpanKind::Consumer,
        (1, "MQ") => SpanKind::Producer,
        (0, _) => SpanKind::Server,
        (1, _) => SpanKind::Client,
        _ => SpanKind::Internal,
    };
    let peer = peer.text()?;
    let mut pairs = peer_attributes(&peer, kind);
    pairs.push(("skywalking.layer".into(), layer.into()));
    pairs.push(("skywalking.component_id".into(), component.int()?.to_string().into()));
    for (name, value) in builder.pairs(tags, "key")? {
        pairs.push((standard_name(&name).map_or(name, Into::into), value));
    }
    let has_local_parent = parent.int()? != number.int()?;
    let mut span = Span {
        trace_id: trace_id.to_owned(),
        span_id: span_id(segment_id, number)?,
        parent_span_id: if has_local_parent { span_id(segment_id, parent)? } else { String::new() },
        name: name.string()?,
        kind,
        start_ns: nanoseconds(start)?,
        end_ns: nanoseconds(end)?,
        status: if is_error.bool()? { Status::Error } else { Status::Unset },
        attributes: builder.attributes(pairs)?.into(),
        events: events(builder, logs)?,
        ..Span::default()
    };
    refs.each(|reference| follow(builder, &mut span, reference))?;
    builder.add_span(span)
}

/// The first reference within the trace names the parent of a segment's root. Others are links, as when a
/// consumer handles a batch of messages.
fn follow(builder: &mut Builder<'_>, span: &mut Span, reference: Field<'_>) -> Result<()> {
    let [trace_id, segment_id, number] =
        reference.fields([(2, "traceId"), (3, "parentTraceSegmentId"), (4, "parentSpanId")])?;
    let (trace_id, span_id) = (builder.string(trace_id)?, span_id(&builder.string(segment_id)?, number)?);
    if span.parent_span_id.is_empty() && trace_id == span.trace_id {
        span.parent_span_id = span_id;
        return Ok(());
    }
    builder.push(&mut span.links, Link { trace_id, span_id, ..Link::default() })
}

fn events(builder: &mut Builder<'_>, logs: Field<'_>) -> Result<Vec<Event>> {
    let mut events = Vec::new();
    logs.each(|log| {
        let [time, data] = log.fields([(1, "time"), (2, "data")])?;
        let pairs = builder.pairs(data, "key")?;
        let attributes = builder.attributes(pairs)?;
        let name = attributes.get("event").unwrap_or("log").to_owned();
        builder.charge(name.len())?;
        builder.push(&mut events, Event { time_ns: nanoseconds(time)?, name, attributes: attributes.into() })
    })?;
    Ok(events)
}

fn peer_attributes(peer: &str, kind: SpanKind) -> Pairs<'_> {
    let [address, port] = match kind {
        SpanKind::Server => ["client.address", "client.port"],
        _ => ["server.address", "server.port"],
    };
    let is_host = |host: &str| !host.contains([':', ',']) || host.starts_with('[') && host.ends_with(']');
    match peer.rsplit_once(':').filter(|(host, number)| is_host(host) && number.parse::<u16>().is_ok()) {
        Some((host, number)) => {
            vec![(address.into(), host.trim_matches(['[', ']']).into()), (port.into(), number.into())]
        }
        None if peer.is_empty() => Vec::new(),
        None => vec![(address.into(), peer.into())],
    }
}

/// OpenTelemetry's name for a tag. SkyWalking's agents differ in theirs.
fn standard_name(tag: &str) -> Option<&'static str> {
    Some(match tag {
        "http.method" => "http.request.method",
        "url" | "http.url" => "url.full",
        "status_code" | "http.status_code" | "http.status.code" => "http.response.status_code",
        "db.type" => "db.system.name",
        "db.instance" => "db.namespace",
        "db.statement" => "db.query.text",
        "mq.topic" => "messaging.destination.name",
        _ => return None,
    })
}

/// Matches what the agent reads from an `sw8` header. A negative number means that there is no span.
fn span_id(segment_id: &str, number: Field<'_>) -> Result<String> {
    let number = number.int()? as i32;
    Ok(if number < 0 || segment_id.is_empty() { String::new() } else { format!("{segment_id}-{number}") })
}

fn nanoseconds(milliseconds: Field<'_>) -> Result<i64> {
    Ok(milliseconds.int()?.saturating_mul(1_000_000))
}
