//! Errors and messages as log records, with a fingerprint that groups the occurrences of one problem.
//!
//! Local variables, source lines, the list of modules and other threads' stacks are not read.

use std::borrow::Cow;

use super::{Source, add_map, time_ns, trim};
use crate::decode::builder::Builder;
use crate::decode::field::Field;
use crate::decode::{Fault, Result, names};
use crate::{LogRecord, Reason};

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
    let [old_exception, old_entry, stack] =
        event.keys(["sentry.interfaces.Exception", "sentry.interfaces.Message", "stacktrace"])?;
    let mut pairs = Vec::new();
    match add_map(builder, &mut pairs, tags) {
        Ok(()) | Err(Fault::Item { reason: Reason::TooManyAttributes, .. }) => {}
        Err(fault) => return Err(fault),
    }
    Source::of_event(event, &pairs)?.select(builder)?;
    let has_lost_tags = trim::tags(&mut pairs);
    let (template, formatted) = texts(builder, entry.or(old_entry).or(message))?;
    let Exceptions { kind, message, stack_trace, identity } =
        exceptions(builder, exception.or(old_exception), stack)?;
    let identity = if identity.is_empty() { without_variables(&template) } else { identity };
    let fingerprint = fingerprint(builder, custom, &identity)?;
    let title = if kind.is_empty() || message.is_empty() {
        format!("{kind}{message}")
    } else {
        format!("{kind}: {message}")
    };
    let mut body = if formatted.is_empty() { title.into() } else { formatted };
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
    trim::event(&mut body, &mut pairs, has_lost_tags);
    let [trace_id, span_id] = contexts.field(0, "trace")?.keys(["trace_id", "span_id"])?;
    let log = LogRecord {
        time_ns: time_ns(time)?,
        severity: severity(&level.text()?),
        body: body.into_owned(),
        attributes: builder.attributes(pairs)?,
        trace_id: trace_id.string()?,
        span_id: span_id.string()?,
        ..LogRecord::default()
    };
    builder.add_log(log)
}

/// Raven for Python sends the numbers of that language's levels.
fn severity(level: &str) -> u8 {
    names::severity(match level {
        "10" => "debug",
        "20" | "log" => "info",
        "30" => "warning",
        "40" | "" => "error",
        "50" => "fatal",
        name => name,
    })
}

/// A message before and after its parameters were filled in.
fn texts<'a>(builder: &mut Builder<'_>, message: Field<'a>) -> Result<(Cow<'a, str>, Cow<'a, str>)> {
    if !message.is_object() {
        return Ok((message.text()?, message.text()?));
    }
    let [template, formatted, parameters] = message.keys(["message", "formatted", "params"])?;
    let text = template.or(formatted).text()?;
    if formatted.is_present() || !parameters.is_present() {
        return Ok((text, formatted.or(template).text()?));
    }
    // Older SDKs leave the formatting to the server. Parameters without a place are appended.
    let (mut filled, mut rest) = (String::new(), &*text);
    let mut fill = |parameter: Field<'_>| {
        let (before, gap, after) = split_placeholder(rest).map_or((rest, " ", ""), |it| (it.0, "", it.1));
        rest = after;
        append(builder, &mut filled, &[before, gap, &parameter.text()?])
    };
    if parameters.is_array() {
        parameters.each(fill)?
    } else {
        fill(parameters)?
    }
    filled.push_str(rest);
    Ok((text, filled.into()))
}

/// The text around the first `{}`, `%s`, `%.2f` or the like.
fn split_placeholder(text: &str) -> Option<(&str, &str)> {
    text.match_indices(['%', '{']).find_map(|(at, sign)| {
        let after = text[at + 1..].trim_start_matches(|it: char| it.is_ascii_digit() || it == '.');
        let ends: &[char] = if sign == "%" { &['s', 'd', 'i', 'r', 'f', 'x'] } else { &['}'] };
        Some((&text[..at], after.strip_prefix(ends)?))
    })
}

/// Leaves out what differs between occurrences: email addresses, and words with a digit, such as IDs.
fn without_variables(message: &str) -> String {
    let is_separator = |letter: char| !letter.is_ascii_alphanumeric() && !"_-.+@".contains(letter);
    let is_variable = |part: &str| part.contains(|letter: char| letter.is_ascii_digit() || letter == '@');
    let parts = message.split_inclusive(is_separator);
    parts.map(|it| if is_variable(it) { it.trim_start_matches(|it| !is_separator(it)) } else { it }).collect()
}

/// Older SDKs send a single exception, and may put its stack beside it.
fn exceptions<'a>(
    builder: &mut Builder<'_>,
    field: Field<'a>,
    outer_stack: Field<'a>,
) -> Result<Exceptions<'a>> {
    let list = if field.is_array() { field } else { field.field(0, "values")? };
    let (mut chain, mut outer_stack) = (Exceptions::default(), Some(outer_stack));
    let mut add = |exception: Field<'a>| {
        let [kind, message, stack] = exception.keys(["type", "value", "stacktrace"])?;
        (chain.kind, chain.message) = (kind.text()?, message.text()?);
        append(builder, &mut chain.stack_trace, &[&chain.kind, ": ", &chain.message, "\n"])?;
        let (mut all, mut own) = (String::new(), String::new());
        outer_stack.take().map_or(stack, |outer| stack.or(outer)).field(0, "frames")?.each(|frame| {
            let [function, module, file, path, line, is_own] =
                frame.keys(["function", "module", "filename", "abs_path", "lineno", "in_app"])?;
            let (function, location) = (function.text()?, file.or(path).or(module).text()?);
            let parts = ["  at ", &function, " (", &location, ":", &line.text()?, ")\n"];
            append(builder, &mut chain.stack_trace, &parts)?;
            let parts = [&*module.or(file).text()?, " ", &function, "\n"];
            append(builder, if is_own.bool()? { &mut own } else { &mut all }, &parts)
        })?;
        // Frames of libraries change with their versions, so they count only if there are no others.
        let frames = [own, all].into_iter().find(|text| !text.is_empty());
        let detail = frames.unwrap_or_else(|| without_variables(&chain.message));
        append(builder, &mut chain.identity, &[&chain.kind, "\n", &detail])
    };
    if list.is_present() {
        list.each(add)?;
    } else if field.keys(["type", "value"])?.iter().any(Field::is_present) {
        add(field)?;
    }
    Ok(chain)
}

fn append(builder: &mut Builder<'_>, text: &mut String, parts: &[&str]) -> Result<()> {
    builder.charge(parts.iter().map(|part| part.len()).sum())?;
    text.extend(parts.iter().copied());
    Ok(())
}

/// Hashes the project and the event's own fingerprint, in which `{{ default }}` stands for `default`.
fn fingerprint(builder: &mut Builder<'_>, custom: Field<'_>, default: &str) -> Result<String> {
    let mut key = String::new();
    custom.each(|part| {
        let part = part.text()?;
        let is_default = matches!(&*part, "{{ default }}" | "{{default}}");
        append(builder, &mut key, &[if is_default { default } else { &part }, "\0"])
    })?;
    let key = key.strip_suffix('\0').unwrap_or(default);
    // FNV-1a. The result is stored, so it must not change between releases.
    let hash = (builder.project.bytes().chain([0]).chain(key.bytes()))
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    Ok(format!("{hash:016x}"))
}
