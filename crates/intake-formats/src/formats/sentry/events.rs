//! Errors and messages as log records, with a fingerprint that groups the occurrences of one problem.
//!
//! Local variables, source lines, the list of modules and other threads' stacks are not read.

use std::borrow::Cow;

use super::{Source, add_map, time_ns};
use crate::LogRecord;
use crate::decode::builder::Builder;
use crate::decode::field::Field;
use crate::decode::{Result, names};

/// An event's chain of exceptions.
#[derive(Default)]
struct Exceptions<'a> {
    /// Of the outermost exception.
    kind: Cow<'a, str>,
    message: Cow<'a, str>,
    /// Causes first, and the most recent call last.
    stack_trace: String,
    /// What stays the same between occurrences and releases: types, files and functions, but no line numbers.
    identity: String,
}

pub(super) fn event(builder: &mut Builder<'_>, event: Field<'_>) -> Result<()> {
    let [time, level, exception, message, entry, tags, contexts, custom] = event.keys([
        "timestamp",
        "level",
        "exception",
        "message",
        "logentry",
        "tags",
        "contexts",
        "fingerprint",
    ])?;
    let mut pairs = Vec::new();
    add_map(builder, &mut pairs, tags)?;
    Source::of_event(event, &pairs)?.select(builder)?;
    let (template, formatted) = texts(entry.or(message))?;
    let Exceptions { kind, message, stack_trace, identity } = exceptions(builder, exception)?;
    let fingerprint = fingerprint(builder, custom, if identity.is_empty() { &template } else { &identity })?;
    let title = if kind.is_empty() || message.is_empty() {
        format!("{kind}{message}")
    } else {
        format!("{kind}: {message}")
    };
    let body = if formatted.is_empty() { title } else { formatted.into_owned() };
    let [id, logger, transaction, request, user, extra, breadcrumbs] =
        event.keys(["event_id", "logger", "transaction", "request", "user", "extra", "breadcrumbs"])?;
    for (name, value) in [
        ("exception.type", kind),
        ("exception.message", message),
        ("exception.stacktrace", stack_trace.into()),
        ("sentry.fingerprint", fingerprint.into()),
        ("sentry.event_id", id.text()?),
        ("sentry.logger", logger.text()?),
        ("sentry.transaction", transaction.text()?),
        ("sentry.request", request.text()?),
        ("sentry.user", user.text()?),
        ("sentry.extra", extra.text()?),
        ("sentry.breadcrumbs", breadcrumbs.text()?),
        ("sentry.contexts", contexts.text()?),
    ] {
        if !value.is_empty() {
            pairs.push((name.into(), value));
        }
    }
    let [trace_id, span_id] = contexts.field(0, "trace")?.keys(["trace_id", "span_id"])?;
    let log = LogRecord {
        time_ns: time_ns(time)?,
        severity: names::severity(&if level.is_present() { level.text()? } else { "error".into() }),
        body,
        attributes: builder.attributes(pairs)?,
        trace_id: trace_id.string()?,
        span_id: span_id.string()?,
    };
    builder.add_log(log)
}

/// A message before and after its parameters were filled in.
fn texts(message: Field<'_>) -> Result<(Cow<'_, str>, Cow<'_, str>)> {
    let is_object = message.source().is_some_and(|source| source.starts_with('{'));
    let [template, formatted] =
        if is_object { message.keys(["message", "formatted"])? } else { [message; 2] };
    Ok((template.or(formatted).text()?, formatted.or(template).text()?))
}

fn exceptions<'a>(builder: &mut Builder<'_>, field: Field<'a>) -> Result<Exceptions<'a>> {
    let list = if field.is_array() { field } else { field.field(0, "values")? };
    let mut chain = Exceptions::default();
    list.each(|exception| {
        let [kind, message, stack] = exception.keys(["type", "value", "stacktrace"])?;
        (chain.kind, chain.message) = (kind.text()?, message.text()?);
        append(builder, &mut chain.stack_trace, &[&chain.kind, ": ", &chain.message, "\n"])?;
        let (mut all, mut own) = (String::new(), String::new());
        stack.field(0, "frames")?.each(|frame| {
            let [function, module, file, path, line, is_own] =
                frame.keys(["function", "module", "filename", "abs_path", "lineno", "in_app"])?;
            let (function, location) = (function.text()?, file.or(path).or(module).text()?);
            let parts = ["  at ", &function, " (", &location, ":", &line.text()?, ")\n"];
            append(builder, &mut chain.stack_trace, &parts)?;
            let parts = [&*module.or(file).text()?, " ", &function, "\n"];
            append(builder, if is_own.bool()? { &mut own } else { &mut all }, &parts)
        })?;
        // Frames of libraries change with their versions, so they count only if there are no others.
        let detail = [&own, &all, &*chain.message].into_iter().find(|text| !text.is_empty()).unwrap_or("");
        append(builder, &mut chain.identity, &[&chain.kind, "\n", detail])
    })?;
    Ok(chain)
}

fn append(builder: &mut Builder<'_>, text: &mut String, parts: &[&str]) -> Result<()> {
    builder.charge(parts.iter().map(|part| part.len()).sum())?;
    text.extend(parts.iter().copied());
    Ok(())
}

/// Hashes the event's own fingerprint, in which `{{ default }}` stands for `default`.
fn fingerprint(builder: &mut Builder<'_>, custom: Field<'_>, default: &str) -> Result<String> {
    let mut key = String::new();
    custom.each(|part| {
        let part = part.text()?;
        let is_default = matches!(&*part, "{{ default }}" | "{{default}}");
        append(builder, &mut key, &[if is_default { default } else { &part }, "\0"])
    })?;
    let key = key.strip_suffix('\0').unwrap_or(default);
    // FNV-1a. The result is stored, so it must not change between releases.
    let hash = key
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    Ok(format!("{hash:016x}"))
}
