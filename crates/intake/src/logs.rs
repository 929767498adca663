//! Converts log records to rows of `logs`.

use metaflow_intake_formats::{Group, LogRecord};
use metaflow_schema::{enums::LogLevel, tables::LOGS};
use metaflow_wire::{Map, layout, set_row};

use crate::{
    Conversion,
    batches::Batches,
    fingerprint, names_and_values,
    source::{self, Source},
    with_resource,
};

layout!(LogRows = LOGS);

pub(crate) fn convert(conversion: &mut Conversion<'_>, groups: &[Group]) {
    let mut rows = Batches::<LogRows>::new();
    let sender = source::sender(conversion);
    let observed_time = (conversion.arrival.now_ns / 1_000).cast_unsigned();
    let mut position = 0_u32;
    for Group { resource, stream, logs, .. } in groups.iter().filter(|group| !group.logs.is_empty()) {
        let source = Source::new(conversion.arrival.protocol, &sender, resource, stream);
        let (origin, stream_id) = (source.origin(), fingerprint(names_and_values(stream)));
        let shared_bytes = resource.bytes() + stream.bytes() + origin.len() + source.service.len();
        for LogRecord { time_ns, severity, body, attributes, trace_id, span_id } in logs {
            let second = time_ns.div_euclid(1_000_000_000);
            let bytes = shared_bytes + body.len() + attributes.bytes() + trace_id.len() + span_id.len();
            if !conversion.is_in_range(&LOGS, second, "a log record")
                || !conversion.fits(bytes, "a log record")
            {
                continue;
            }
            let open = rows.begin_row(second, bytes);
            set_row!(open.builder, {
                time: time_ns.cast_unsigned(),
                observed_time: observed_time,
                position: position,
                app_service_id: source.service,
                stream_id: stream_id,
                labels: Map(stream.iter()),
                level: LogLevel::from_number(severity.div_ceil(4)).unwrap_or(LogLevel::Unknown) as u8,
                severity: *severity,
                body: body.as_str(),
                attributes: Map(with_resource(attributes, resource)),
                trace_id: trace_id.as_str(),
                span_id: span_id.as_str(),
                origin: origin.as_str(),
            });
            position += 1;
        }
    }
    conversion.result.accepted.logs = position.into();
    conversion.result.outputs.extend(rows.finish());
}
