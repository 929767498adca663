//! Stores all strings of a request record in one buffer. A request has about ten short strings, and
//! allocating each separately would cost more than parsing it.

use std::fmt;

use metaflow_schema::{attributes, texts::shortened};

use crate::parser::text::{ELLIPSIS, NAME_MAX, has_nul, text};

/// Declares each string field once and generates its variant and accessor.
macro_rules! texts {
    ($( $(#[$doc:meta])* $name:ident $reader:ident, )+) => {
        /// Identifies a string field of a request record.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Text {
            $( $(#[$doc])* $name, )+
        }

        impl Text {
            pub(crate) const ALL: &'static [Text] = &[$( Text::$name, )+];
        }

        impl Texts {
            $( $(#[$doc])* pub fn $reader(&self) -> &str {
                self.get(Text::$name)
            } )+
        }
    };
}

texts! {
    /// HTTP method, gRPC method, Redis command, MySQL command (`COM_QUERY`), PostgreSQL message, DNS record
    /// type.
    RequestType request_type,
    /// HTTP host, DNS name, database.
    RequestDomain request_domain,
    /// HTTP target, Redis command line, SQL statement, DNS name. Redacted.
    RequestResource request_resource,
    /// Short, low-cardinality name: the path without query and with IDs replaced, the SQL operation and
    /// table, or the Redis command.
    Endpoint endpoint,
    TraceId trace_id,
    SpanId span_id,
    ParentSpanId parent_span_id,
    RequestIdOfRequest x_request_id_request,
    RequestIdOfResponse x_request_id_response,
    UserAgent user_agent,
    Referer referer,
    /// First address in X-Forwarded-For.
    ProxyClient http_proxy_client,
    /// The server's error message. Redacted.
    Exception response_exception,
    /// DNS answers and similar results.
    Result response_result,
    /// Path of a Unix socket.
    SocketPath socket_path,
    /// Data without its own column, encoded by `metaflow_schema::attributes`.
    Attributes attributes,
}

/// Maximum total size of all strings. Parsers limit each string to a few KiB.
const BYTES_MAX: usize = u16::MAX as usize;
/// Extra capacity reserved so that a request's later strings usually fit.
const SPARE: usize = 96;

/// The string fields of one request record. Unset fields are empty.
#[derive(Clone, Default)]
pub struct Texts {
    bytes: String,
    /// Start and end of each string; both 0 if it is empty.
    spans: [(u16, u16); Text::ALL.len()],
}

impl Texts {
    /// Builds the fields from bytes that the caller has already truncated. Invalid UTF-8 and control
    /// characters are replaced.
    pub fn from_bytes<const N: usize>(parts: [(Text, &[u8]); N]) -> Texts {
        let size: usize = parts.iter().map(|(_, part)| part.len()).sum();
        let mut bytes = Vec::with_capacity(size + SPARE);
        let mut spans = Texts::default().spans;
        for (text, part) in parts.iter().filter(|(_, part)| !part.is_empty()) {
            let begin = bytes.len() as u16;
            bytes.extend_from_slice(part);
            spans[*text as usize] = (begin, bytes.len() as u16);
        }
        // Validate everything at once. This works only for ASCII: otherwise the end of one string and the
        // start of the next could form a valid character.
        let is_clean = size <= BYTES_MAX && bytes.is_ascii() && !has_nul(&bytes);
        match String::from_utf8(bytes) {
            Ok(bytes) if is_clean => Texts { bytes, spans },
            _ => Texts::cleaned(&parts),
        }
    }

    #[cold]
    fn cleaned(parts: &[(Text, &[u8])]) -> Texts {
        let mut texts = Texts::default();
        for (name, part) in parts {
            texts.set_bytes(*name, part, NAME_MAX.max(part.len()));
        }
        texts
    }

    pub fn get(&self, text: Text) -> &str {
        let (begin, end) = self.spans[text as usize];
        self.bytes.get(usize::from(begin)..usize::from(end)).unwrap_or_default()
    }

    /// Sets a field, replacing its previous value.
    pub fn set(&mut self, text: Text, value: &str) {
        if self.spans[text as usize] != (0, 0) {
            self.remove(text);
        }
        let (begin, capacity) = (self.bytes.len(), BYTES_MAX - self.bytes.len());
        if value.is_empty() || capacity < ELLIPSIS.len_utf8() {
            return;
        }
        let value = shortened(value, capacity);
        if self.bytes.capacity() - begin < value.len() {
            self.bytes.reserve(value.len() + SPARE);
        }
        self.bytes.push_str(&value);
        self.spans[text as usize] = (begin as u16, self.bytes.len() as u16);
    }

    /// Sets a field from bytes, converted as by [`text`].
    pub(crate) fn set_bytes(&mut self, name: Text, bytes: &[u8], max: usize) {
        match std::str::from_utf8(bytes) {
            Ok(value) if bytes.len() <= max && !has_nul(bytes) => self.set(name, value),
            _ => self.set(name, &text(bytes, max)),
        }
    }

    /// Copies the given fields from `other` if they are set there.
    pub(crate) fn set_from(&mut self, other: &Texts, texts: &[Text]) {
        for text in texts {
            let value = other.get(*text);
            if !value.is_empty() {
                self.set(*text, value);
            }
        }
    }

    /// Appends to the existing attributes.
    pub fn add_attributes(&mut self, more: &str) {
        if self.attributes().is_empty() {
            return self.set(Text::Attributes, more);
        }
        let mut all = self.attributes().to_owned();
        for (key, value) in attributes::pairs(more) {
            attributes::add(&mut all, key, value);
        }
        self.set(Text::Attributes, &all);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    fn remove(&mut self, text: Text) {
        let (begin, end) = std::mem::take(&mut self.spans[text as usize]);
        self.bytes.replace_range(usize::from(begin)..usize::from(end), "");
        for (later, its_end) in self.spans.iter_mut().filter(|(later, _)| *later >= end) {
            *later -= end - begin;
            *its_end -= end - begin;
        }
    }
}

impl PartialEq for Texts {
    fn eq(&self, other: &Self) -> bool {
        Text::ALL.iter().all(|text| self.get(*text) == other.get(*text))
    }
}

impl Eq for Texts {}

impl fmt::Debug for Texts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let texts = Text::ALL.iter().map(|text| (text, self.get(*text)));
        formatter.debug_map().entries(texts.filter(|(_, value)| !value.is_empty())).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_independent_when_set_and_replaced() {
        let mut texts =
            Texts::from_bytes([(Text::RequestType, b"GET"), (Text::Referer, b""), (Text::Endpoint, b"/a")]);
        texts.set(Text::SpanId, "b7ad");
        assert_eq!((texts.request_type(), texts.endpoint(), texts.span_id()), ("GET", "/a", "b7ad"));
        // A longer value, a shorter one, an empty one, and a value again.
        for method in ["OPTIONS", "PUT", "", "POST"] {
            texts.set(Text::RequestType, method);
            assert_eq!((texts.request_type(), texts.endpoint(), texts.span_id()), (method, "/a", "b7ad"));
        }
        // Replacing a field repeatedly takes no more memory than setting it once.
        let capacity = texts.bytes.capacity();
        for nth in 0..1_000 {
            texts.set(Text::Endpoint, &format!("/{nth:04}"));
        }
        assert_eq!((texts.endpoint(), texts.bytes.capacity()), ("/0999", capacity));
        let other = Texts::from_bytes([(Text::SpanId, b"cc"), (Text::Endpoint, b"")]);
        texts.set_from(&other, &[Text::SpanId, Text::Endpoint, Text::TraceId]);
        assert_eq!((texts.span_id(), texts.endpoint(), texts.trace_id()), ("cc", "/0999", ""));
    }

    #[test]
    fn invalid_bytes_are_replaced_without_affecting_other_fields() {
        // The two halves of one character are invalid in both fields.
        let texts = Texts::from_bytes([
            (Text::RequestDomain, b"a\xc3"),
            (Text::UserAgent, b"\xa9b"),
            (Text::Endpoint, b"x\0y"),
            (Text::Referer, "caf\u{e9}".as_bytes()),
        ]);
        assert_eq!((texts.request_domain(), texts.user_agent()), ("a\u{fffd}", "\u{fffd}b"));
        assert_eq!((texts.endpoint(), texts.referer()), ("x y", "caf\u{e9}"));
        let mut cut = Texts::default();
        cut.set_bytes(Text::Endpoint, "caf\u{e9}s".as_bytes(), 5);
        assert_eq!(cut.endpoint(), "ca\u{2026}");
    }

    #[test]
    fn total_size_is_bounded() {
        let long = "\u{e9}".repeat(20_000);
        let mut texts = Texts::default();
        for text in [Text::RequestResource, Text::Exception, Text::Result] {
            texts.set(text, &long);
        }
        assert_eq!(texts.request_resource(), long);
        assert!(texts.response_exception().ends_with(ELLIPSIS));
        assert_eq!(texts.response_exception().len(), BYTES_MAX - long.len());
        assert_eq!(texts.response_result(), "");
        let bytes = long.as_bytes();
        let texts = Texts::from_bytes([
            (Text::RequestResource, bytes),
            (Text::Endpoint, b"/"),
            (Text::Result, bytes),
        ]);
        assert_eq!((texts.request_resource().len(), texts.endpoint()), (long.len(), "/"));
    }
}
