//! Redacts log records. Unlike a header or key, a log line is useless without its quotations and fields, so
//! only what looks secret is masked: the values of fields named like credentials, and what `shape` finds.

use metaflow_agent_config::is_credential_name;

use super::{Config, Edit, Ids, REDACTED, is_secret, patterns, shape};

/// Redacts a log line. Returns `None` if it has nothing to mask.
pub fn log_text(config: &Config, text: &str) -> Option<String> {
    if !config.redact {
        return None;
    }
    let mut edit = Edit::new(config, text.as_bytes());
    edit.log();
    let masked = edit.finish();
    let masked = patterns(config, masked.as_deref().unwrap_or(text.as_bytes())).or(masked)?;
    Some(String::from_utf8_lossy(&masked).into_owned())
}

/// Like [`log_text`], for the value of an attribute.
pub fn log_attribute(config: &Config, name: &str, value: &str) -> Option<String> {
    let is_credential = config.redact && !value.is_empty() && is_credential_name(name.as_bytes());
    if is_credential { Some(REDACTED.to_owned()) } else { log_text(config, value) }
}

fn is_quote(byte: u8) -> bool {
    matches!(byte, b'"' | b'\'')
}

fn ends_value(byte: u8) -> bool {
    byte.is_ascii_whitespace() || is_quote(byte) || byte == b'\\'
}

impl Edit<'_> {
    fn log(&mut self) {
        let (bytes, mut at) = (self.bytes, 0);
        while at < bytes.len() {
            let end = self.find(at..bytes.len(), |byte| !shape::is_word(byte));
            let (word, rest) = (&bytes[at..end], &bytes[end..]);
            let is_path = word.is_empty() && rest.starts_with(b"/") && (at == 0 || ends_value(bytes[at - 1]));
            if is_path || rest.starts_with(b"://") {
                let url_end = self.find(end..bytes.len(), ends_value);
                self.url(at..url_end);
                at = url_end;
                continue;
            }
            let card = shape::card_length(&bytes[at..]).filter(|length| *length > word.len());
            if let Some(length) = card.filter(|_| is_grouped(&bytes[at..])) {
                self.replace(at..at + length, REDACTED);
            } else if is_secret(word, Ids::Keep) {
                self.replace(at..end, REDACTED);
            }
            at = self.credential(at, end).max(end + 1);
        }
    }

    /// Masks the value after the word at `start..end` if the word announces a secret. Returns where it ends.
    fn credential(&mut self, start: usize, end: usize) -> usize {
        let (bytes, word) = (self.bytes, &self.bytes[start..end]);
        if word.is_empty() {
            return end;
        }
        // A name may be quoted, and its quotes escaped.
        let separator = self.find(end..bytes.len().min(end + 3), |byte| !ends_value(byte));
        let value = match bytes.get(separator) {
            Some(b'=' | b':') if is_credential_name(word) => separator + 1,
            _ if bytes.get(end) == Some(&b' ') && word.eq_ignore_ascii_case(b"bearer") => end + 1,
            _ => return end,
        };
        let mut value = self.find(value..bytes.len(), |byte| !b" \\>".contains(&byte));
        let value_end = match bytes.get(value) {
            Some(&quote) if is_quote(quote) => {
                let is_escaped = bytes[value - 1] == b'\\';
                value += 1;
                let is_end = |at: &usize| bytes[*at] == quote && (bytes[at - 1] == b'\\') == is_escaped;
                (value..bytes.len()).find(is_end).map_or(bytes.len(), |at| at - usize::from(is_escaped))
            }
            // These headers have several words: `Authorization: Basic ...`.
            _ if [&b"authorization"[..], b"cookie"].iter().any(|name| ends_with(word, name)) => {
                self.find(value..bytes.len(), |byte| byte == b'\n' || is_quote(byte))
            }
            _ => {
                let end = self.find(value..bytes.len(), |byte| byte.is_ascii_whitespace() || is_quote(byte));
                // Keeps the punctuation of a list or of JSON.
                end - bytes[value..end].iter().rev().take_while(|byte| b",;})]".contains(byte)).count()
            }
        };
        self.replace(value..value_end, REDACTED);
        value_end
    }
}

/// Whether the digits start like a printed card number. Other runs of numbers, such as a date and a time,
/// pass the checksum one time in ten.
fn is_grouped(bytes: &[u8]) -> bool {
    let is_separator = |at: usize| bytes.get(at).is_some_and(|byte| !byte.is_ascii_digit());
    (0..9).all(|at| is_separator(at) == (at == 4))
}

fn ends_with(word: &[u8], suffix: &[u8]) -> bool {
    word.len().checked_sub(suffix.len()).is_some_and(|at| word[at..].eq_ignore_ascii_case(suffix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_masked_and_the_rest_of_a_line_is_kept() {
        let redact_patterns = vec![r"acct-\d+".to_owned()].try_into().unwrap();
        let config = Config { redact_patterns, ..Config::default() };
        for (line, expected) in [
            ("user=bob password=hunter2 took=3ms", "user=bob password=? took=3ms"),
            (r#"{"api_key": "a \"b\" c","n":1,"token":77}"#, r#"{"api_key": "?","n":1,"token":?}"#),
            (r#"{"msg":"{\"secret\":\"a b\",\"n\":1}"}"#, r#"{"msg":"{\"secret\":\"?\",\"n\":1}"}"#),
            ("Authorization: Basic dTpw\nHost: shop", "Authorization: ?\nHost: shop"),
            ("sent Bearer abc to bob@example.com", "sent Bearer ? to ?"),
            (r#""GET /login?code=1&page=2 HTTP/1.1" 200"#, r#""GET /login?code=?&page=2 HTTP/1.1" 200"#),
            ("dial 'postgres://app:pw@db/shop' failed", "dial 'postgres://*@db/shop' failed"),
            ("card 4111 1111 1111 1111 of acct-17", "card ? of *"),
            ("password='never closed", "password='?"),
        ] {
            assert_eq!(log_text(&config, line).as_deref(), Some(expected));
            assert_eq!(log_text(&Config { redact: false, ..config.clone() }, line), None);
        }
        for line in [
            "2026-10-02 14:03:07,120 ERROR can't open \"/etc/shop/app.conf\": No such file",
            "2026-10-02T14:03:07.120456789Z trace_id=0af7651916cd43dd8448eb211c80319c status=500",
            "\tat org.apache.catalina.core.StandardWrapperValve.invoke(StandardWrapperValve.java:197)",
            "Accepted password for root from 10.0.0.7 port 51122 ssh2",
            "password=",
        ] {
            assert_eq!(log_text(&config, line), None, "{line}");
        }
        assert_eq!(log_attribute(&config, "db.password", "x").as_deref(), Some("?"));
    }

    #[test]
    fn any_arrangement_of_delimiters_is_handled() {
        let parts = ["token", "cookie", "bearer", "=", ":", "\"", "\\", " ", "/", "://", "é", ","];
        for number in 0..parts.len().pow(4) {
            let line: String =
                (0..4).map(|position| parts[number / parts.len().pow(position) % parts.len()]).collect();
            assert!(log_text(&Config::default(), &line).is_none_or(|masked| !masked.contains('\u{fffd}')));
        }
    }
}
