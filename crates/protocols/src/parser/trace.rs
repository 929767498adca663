//! Parses trace context headers: W3C, SkyWalking, B3 and Jaeger.

use std::borrow::Cow;

use super::text::{NAME_MAX, percent_decoded, trim};
use crate::{Text, Texts};

/// Tracks the precedence of a message's trace IDs. The IDs themselves are stored with the message's strings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Trace {
    /// Rank of the header that supplied the IDs. A higher rank replaces a lower one; on a tie, the first
    /// wins.
    rank: u8,
}

/// Headers that carry a trace context.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Carrier {
    TraceParent,
    Sw8,
    B3,
    Uber,
    B3TraceId,
    B3SpanId,
    B3ParentSpanId,
    /// A configured header whose value is the trace ID.
    Id,
}

/// Maximum length of an ID from a configured header.
const ID_MAX: usize = 128;

/// Length of the longest name, X-B3-ParentSpanId.
const LONGEST: usize = 17;

impl Carrier {
    /// Looks up a carrier by header name, ignoring case.
    pub(crate) fn named(name: &[u8]) -> Option<Carrier> {
        let mut lower = [0; LONGEST];
        lower.get_mut(..name.len())?.copy_from_slice(name);
        lower.make_ascii_lowercase();
        match &lower[..name.len()] {
            b"b3" => Some(Carrier::B3),
            b"sw8" => Some(Carrier::Sw8),
            b"traceparent" => Some(Carrier::TraceParent),
            b"x-b3-spanid" => Some(Carrier::B3SpanId),
            b"x-b3-traceid" => Some(Carrier::B3TraceId),
            b"uber-trace-id" => Some(Carrier::Uber),
            b"x-b3-parentspanid" => Some(Carrier::B3ParentSpanId),
            _ => None,
        }
    }

    /// Looks up a carrier from a `name: value` line. The colon's position rules out almost all other lines.
    pub(crate) fn of_line(line: &[u8]) -> Option<(Carrier, &[u8])> {
        let colon =
            [2, 3, 11, 12, 13, LONGEST].into_iter().find(|length| line.get(*length) == Some(&b':'))?;
        Some((Carrier::named(&line[..colon])?, trim(&line[colon + 1..])))
    }

    /// The carrier's precedence; the higher rank wins.
    pub(crate) fn rank(self) -> u8 {
        match self {
            Self::TraceParent => 4,
            Self::Sw8 => 3,
            Self::B3 | Self::B3TraceId | Self::B3SpanId | Self::B3ParentSpanId => 2,
            Self::Uber | Self::Id => 1,
        }
    }

    /// Whether this is B3, in single- or multi-header form.
    pub(crate) fn is_b3(self) -> bool {
        matches!(self, Self::B3 | Self::B3TraceId | Self::B3SpanId | Self::B3ParentSpanId)
    }
}

impl Trace {
    /// Parses a header whose `name` is case-insensitive. Returns false if it is not a trace header.
    pub(crate) fn header(&mut self, texts: &mut Texts, name: &[u8], value: &[u8]) -> bool {
        let carrier = Carrier::named(name);
        carrier.inspect(|carrier| self.add(texts, *carrier, carrier.rank(), value)).is_some()
    }

    /// Parses the value of a carrier with this rank.
    pub(crate) fn add(&mut self, texts: &mut Texts, carrier: Carrier, rank: u8, value: &[u8]) {
        if rank < self.rank {
            return;
        }
        match carrier {
            Carrier::TraceParent => self.trace_parent(texts, rank, value),
            Carrier::Sw8 => self.sw8(texts, rank, value),
            Carrier::B3 => self.b3(texts, rank, value),
            Carrier::Uber => self.uber(texts, rank, value),
            Carrier::B3TraceId => self.b3_part(texts, rank, value, Text::TraceId),
            Carrier::B3SpanId => self.b3_part(texts, rank, value, Text::SpanId),
            Carrier::B3ParentSpanId => self.b3_part(texts, rank, value, Text::ParentSpanId),
            Carrier::Id => self.id(texts, rank, value),
        }
    }

    fn trace_parent(&mut self, texts: &mut Texts, rank: u8, value: &[u8]) {
        if let Some((trace, span)) = w3c_ids(value) {
            self.set(texts, rank, trace, span, b"");
        }
    }

    /// Parses `<sample>-<trace>-<segment>-<span index>-...`, with IDs in base64. Segment and index together
    /// identify a span.
    fn sw8(&mut self, texts: &mut Texts, rank: u8, value: &[u8]) {
        let mut parts = value.split(|byte| *byte == b'-');
        let (Some(_), Some(trace), Some(segment), Some(index)) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return;
        };
        let (Some(trace), Some(mut segment)) = (base64(trace), base64(segment)) else { return };
        if trace.is_empty()
            || segment.is_empty()
            || !matches!(index.len(), 1..=10)
            || !index.iter().all(u8::is_ascii_digit)
        {
            return;
        }
        segment.push(b'-');
        segment.extend_from_slice(index);
        self.set(texts, rank, &trace, &segment, b"");
    }

    /// Parses `<trace>-<span>[-<sampled>[-<parent>]]`.
    fn b3(&mut self, texts: &mut Texts, rank: u8, value: &[u8]) {
        let mut parts = value.split(|byte| *byte == b'-');
        let (Some(trace), Some(span)) = (parts.next(), parts.next()) else { return };
        let parent = parts.nth(1).filter(|parent| is_id(parent)).unwrap_or_default();
        if is_id(trace) && is_id(span) {
            self.set(texts, rank, trace, span, parent);
        }
    }

    /// Parses `<trace>:<span>:<parent>:<flags>`. Old clients encode the colons as `%3A`. A parent of 0 means
    /// none.
    fn uber(&mut self, texts: &mut Texts, rank: u8, value: &[u8]) {
        let value =
            if value.contains(&b'%') { Cow::Owned(percent_decoded(value)) } else { Cow::Borrowed(value) };
        let mut parts = value.split(|byte| *byte == b':');
        let (Some(trace), Some(span)) = (parts.next(), parts.next()) else { return };
        let parent = parts.next().filter(|parent| is_id(parent)).unwrap_or_default();
        if is_id(trace) && is_id(span) {
            self.set(texts, rank, trace, span, parent);
        }
    }

    fn b3_part(&mut self, texts: &mut Texts, rank: u8, value: &[u8], part: Text) {
        if self.rank > rank || !is_id(value) {
            return;
        }
        if self.rank < rank {
            self.set(texts, rank, b"", b"", b"");
        }
        texts.set_bytes(part, value, NAME_MAX);
    }

    /// Accepts printable ASCII up to the maximum ID length.
    fn id(&mut self, texts: &mut Texts, rank: u8, value: &[u8]) {
        let value = value.trim_ascii();
        if (1..=ID_MAX).contains(&value.len()) && value.iter().all(u8::is_ascii_graphic) {
            self.set(texts, rank, value, b"", b"");
        }
    }

    fn set(&mut self, texts: &mut Texts, rank: u8, trace: &[u8], span: &[u8], parent: &[u8]) {
        if rank > self.rank {
            self.rank = rank;
            texts.set_bytes(Text::TraceId, trace, NAME_MAX);
            texts.set_bytes(Text::SpanId, span, NAME_MAX);
            texts.set_bytes(Text::ParentSpanId, parent, NAME_MAX);
        }
    }
}

/// Parses `00-<trace>-<span>-<flags>`, to which later versions may append. All-zero IDs and version `ff` are
/// invalid.
pub(crate) fn w3c_ids(value: &[u8]) -> Option<(&[u8], &[u8])> {
    let (version, trace, span) = (value.get(..3)?, value.get(3..36)?, value.get(36..52)?);
    let ends = value.get(52).is_none_or(|byte| *byte == b'-');
    let ([first, second, b'-'], [trace @ .., b'-']) = (version, trace) else { return None };
    let version = [*first, *second];
    let version = is_hex(&version) && !version.eq_ignore_ascii_case(b"ff");
    (ends && version && is_id(trace) && is_id(span)).then_some((trace, span))
}

fn is_hex(bytes: &[u8]) -> bool {
    // The loop has no early exit so that it vectorizes.
    let digits = || bytes.iter().fold(true, |digits, byte| digits & byte.is_ascii_hexdigit());
    !bytes.is_empty() && bytes.len() <= 32 && digits()
}

/// Whether an ID is valid. All zeros means "no ID".
fn is_id(bytes: &[u8]) -> bool {
    is_hex(bytes) && bytes.iter().any(|digit| *digit != b'0')
}

/// Decodes short standard base64 strings. Padding is optional.
fn base64(encoded: &[u8]) -> Option<Vec<u8>> {
    if encoded.len() > NAME_MAX {
        return None;
    }
    let mut out = Vec::with_capacity(encoded.len());
    let (mut bits, mut count) = (0u32, 0);
    for byte in encoded.iter().take_while(|byte| **byte != b'=') {
        let value = match byte {
            b'A'..=b'Z' => byte - b'A',
            b'a'..=b'z' => byte - b'a' + 26,
            b'0'..=b'9' => byte - b'0' + 52,
            b'+' | b'-' => 62,
            b'/' | b'_' => 63,
            _ => return None,
        };
        bits = (bits << 6) | u32::from(value);
        count += 6;
        if count >= 8 {
            count -= 8;
            out.push((bits >> count) as u8);
        }
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_header_is_read() {
        #[track_caller]
        fn check(headers: &[(&str, &str)], expected: (&str, &str, &str)) {
            let (mut trace, mut texts) = (Trace::default(), Texts::default());
            for (name, value) in headers {
                assert!(trace.header(&mut texts, name.as_bytes(), value.as_bytes()), "{name}");
            }
            assert_eq!((texts.trace_id(), texts.span_id(), texts.parent_span_id()), expected);
        }
        let w3c = ("Traceparent", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01");
        check(&[w3c], ("0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331", ""));
        check(&[("traceparent", "00-xyz-b7ad6b7169203331-01")], ("", "", ""));
        check(&[("sw8", "1-YWJj-ZGVm-6-x")], ("abc", "def-6", ""));
        check(
            &[("b3", "80f198ee56343ba8-e457b5a2e4d86bd1-1-05e3ac9a4f6e3b90")],
            ("80f198ee56343ba8", "e457b5a2e4d86bd1", "05e3ac9a4f6e3b90"),
        );
        check(&[("b3", "0")], ("", "", ""));
        check(
            &[("X-B3-TraceId", "aa"), ("X-B3-SpanId", "bb"), ("X-B3-ParentSpanId", "cc")],
            ("aa", "bb", "cc"),
        );
        check(&[("uber-trace-id", "aa:bb:0:1")], ("aa", "bb", ""));
        check(&[("uber-trace-id", "aa%3Abb%3Acc%3A1")], ("aa", "bb", "cc"));
        // Malformed and empty headers yield no trace. For multi-header B3, the valid headers count.
        let (trace, span) = ("0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331");
        for value in [
            String::new(),
            "00".to_owned(),
            format!("ff-{trace}-{span}-01"),
            format!("0x-{trace}-{span}-01"),
            format!("00-{trace}-{span}01"),
            format!("00-{}-{span}-01", "0".repeat(32)),
            format!("00-{trace}-{}-01", "0".repeat(16)),
            format!("00-{}-{span}-01", &trace[1..]),
            format!("00-{trace}g{span}-01"),
        ] {
            check(&[("traceparent", &value)], ("", "", ""));
        }
        check(&[("traceparent", &format!("01-{trace}-{span}-01-more"))], (trace, span, ""));
        for value in ["1", "1-YWJj-ZGVm", "1-YWJj-ZGVm-", "1--ZGVm-6-x", "1-YWJj-ZGVm-x-y", "1-Y*Jj-ZGVm-6-x"]
        {
            check(&[("sw8", value)], ("", "", ""));
        }
        check(&[("b3", "aa-bb-1-nonsense")], ("aa", "bb", ""));
        check(&[("b3", "00-bb")], ("", "", ""));
        check(&[("b3", "-")], ("", "", ""));
        check(&[("X-B3-TraceId", "xyz"), ("X-B3-SpanId", "bb")], ("", "bb", ""));
        check(&[("uber-trace-id", "aa:bb")], ("aa", "bb", ""));
        check(&[("uber-trace-id", "aa:bb:zz:1")], ("aa", "bb", ""));
        check(&[("uber-trace-id", "0:0:0:0")], ("", "", ""));
        // The higher-ranked carrier wins regardless of order.
        check(
            &[("b3", "aa-bb"), w3c, ("sw8", "1-YWJj-ZGVm-6-x")],
            ("0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331", ""),
        );
        assert!(!Trace::default().header(&mut Texts::default(), b"accept", b"*/*"));
    }
}
