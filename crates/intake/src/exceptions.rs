//! Finds the exception that a log record or a span reports, and the group of those that are alike.

use std::borrow::Cow;

use metaflow_intake_formats::{Labels, LogRecord, Span};
use metaflow_schema::texts::shortened;
use metaflow_wire::{BatchBuilder, Layout, set_row};

use crate::fingerprint;

/// Limit on the type and on the message. Both fit into the room that the largest row leaves in a batch.
const TEXT_BYTES_MAX: usize = 300;
/// The part of a masked message that decides on the group.
const GROUPED_CHARS_MAX: usize = 200;

/// The attributes in OpenTelemetry's semantic conventions.
const TYPE: &str = "exception.type";
const MESSAGE: &str = "exception.message";
const STACK_TRACE: &str = "exception.stacktrace";

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Exception<'a> {
    class: Cow<'a, str>,
    /// Its first line.
    message: Cow<'a, str>,
    group: u64,
}

impl<'a> Exception<'a> {
    /// From the record's attributes, or from a stack trace that a program has printed.
    pub(crate) fn of_log(LogRecord { body, attributes, .. }: &'a LogRecord) -> Option<Self> {
        let value = |name| value(attributes, name);
        if value(TYPE).or_else(|| value(STACK_TRACE)).is_none() && !has_stack_trace(body) {
            return None;
        }
        let (class, message) = headline(body).unwrap_or(("", body));
        let (class, message) = (value(TYPE).unwrap_or(class), value(MESSAGE).unwrap_or(message));
        Some(Self::new(class, message, value("sentry.fingerprint")))
    }

    /// From the span's first event that describes one. Readers find the others in the column `events`.
    pub(crate) fn of_span(span: &'a Span) -> Option<Self> {
        span.events.iter().filter(|event| event.name == "exception").find_map(|event| {
            let [class, message, stack] =
                [TYPE, MESSAGE, STACK_TRACE].map(|it| value(&event.attributes.values, it));
            class.or(message).or(stack)?;
            Some(Self::new(class.unwrap_or_default(), message.unwrap_or_default(), None))
        })
    }

    fn new(class: &'a str, message: &'a str, sent_group: Option<&str>) -> Self {
        let message = message.trim_start().lines().next().unwrap_or_default();
        let group = sent_group.map_or_else(|| fingerprint([class, &masked(message)]), |it| fingerprint([it]));
        Self { class: shortened(class, TEXT_BYTES_MAX), message: shortened(message, TEXT_BYTES_MAX), group }
    }

    pub(crate) fn set<L: Layout>(&self, row: &mut BatchBuilder<L>) {
        set_row!(row, {
            exception_group: format!("{:016x}", self.group),
            exception_type: &*self.class,
            exception_message: &*self.message,
        });
    }
}

fn value<'a>(attributes: &'a Labels, name: &str) -> Option<&'a str> {
    attributes.get(name).filter(|value| !value.is_empty())
}

/// Recognizes those of Python, of Java, .NET and Node.js, and of Go.
fn has_stack_trace(body: &str) -> bool {
    let is_frame = |line: &str| line.starts_with([' ', '\t']) && line.trim().starts_with("at ");
    let is_goroutine = |line: &str| {
        let number = line.strip_prefix("goroutine ").and_then(|rest| rest.split_once(" ["));
        number.is_some_and(|(number, _)| number.parse::<u64>().is_ok())
    };
    body.contains("Traceback (most recent call last)")
        || body.lines().skip(1).any(|line| is_frame(line) || is_goroutine(line))
}

/// The type and the message in the last line such as `KeyError: 'price'`, which in Java is the root cause.
fn headline(body: &str) -> Option<(&str, &str)> {
    let is_class = |word: &str| {
        word == "panic"
            || (word.ends_with("Error") || word.ends_with("Exception"))
                && word.chars().all(|letter| letter.is_alphanumeric() || "_$.".contains(letter))
    };
    body.rmatch_indices(": ").find_map(|(at, separator)| {
        let class = body[..at].rsplit([' ', '\n']).next().filter(|word| is_class(word))?;
        Some((class, body[at + separator.len()..].lines().next().unwrap_or_default()))
    })
}

/// The start of a message without the words that have a digit: numbers, IDs, addresses and times.
fn masked(message: &str) -> String {
    let is_in_word = |letter: char| letter.is_ascii_alphanumeric() || "_.:+-".contains(letter);
    let pieces = message.split_inclusive(|letter| !is_in_word(letter)).map(|piece| {
        let has_digit = piece.contains(|letter: char| letter.is_ascii_digit());
        if has_digit { piece.trim_start_matches(is_in_word) } else { piece }
    });
    pieces.flat_map(str::chars).take(GROUPED_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(body: &str, attributes: &[(&str, &str)]) -> LogRecord {
        LogRecord {
            body: body.into(),
            attributes: attributes.iter().copied().collect(),
            ..Default::default()
        }
    }

    #[test]
    fn printed_stack_traces_yield_their_type_and_message() {
        for (body, expected) in [
            (
                "Traceback (most recent call last):\n  File \"a.py\", line 1, in <module>\nKeyError: 'price'",
                Some(("KeyError", "'price'")),
            ),
            (
                "Exception in thread \"main\" java.lang.RuntimeException: failed\n\tat A.main(A.java:3)\n\
                 Caused by: shop.Cart$FullException: limit: 20\n\t... 1 more",
                Some(("shop.Cart$FullException", "limit: 20")),
            ),
            ("TypeError: é is null\r\n    at f (/a.js:1:2)", Some(("TypeError", "é is null"))),
            (
                "panic: runtime error: index out of range\n\ngoroutine 1 [running]:\nmain.main()",
                Some(("panic", "runtime error: index out of range")),
            ),
            ("gave up\n   at Shop.Cart.Add()", Some(("", "gave up"))),
            ("retrying after TimeoutError: slow", None),
            ("we meet\nat noon\ngoroutine count [12]", None),
            ("", None),
        ] {
            let record = record(body, &[]);
            let found = Exception::of_log(&record);
            assert_eq!(found.as_ref().map(|it| (&*it.class, &*it.message)), expected, "{body}");
        }
    }

    #[test]
    fn groups_ignore_numbers_and_follow_the_senders_fingerprint() {
        let group = |class, message: &str, sent| {
            let attributes = [(TYPE, class), (MESSAGE, message), ("sentry.fingerprint", sent)];
            Exception::of_log(&record("failed", &attributes)).unwrap().group
        };
        let long = "and so on ".repeat(50);
        let usual = group("Refused", &format!("order 7 to 10.0.0.1:80 {long}"), "");
        assert_eq!(usual, group("Refused", &format!("order af12-9 to db2:5432 {long}\nmore"), ""));
        assert_ne!(usual, group("Refused", &format!("cart 7 to 10.0.0.1:80 {long}"), ""));
        assert_ne!(usual, group("Timeout", &format!("order 7 to 10.0.0.1:80 {long}"), ""));
        assert_eq!(group("Refused", "tea", "a"), group("Timeout", "milk", "a"));
        assert_ne!(group("Refused", "tea", "a"), group("Refused", "tea", "b"));
    }
}
