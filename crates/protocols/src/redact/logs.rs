//! Redacts log records and spans. Unlike a header or key, a log line is useless without its quotations,
//! fields and identifiers, so only what looks secret is masked: the values of `fields` named like
//! credentials, and what `shape` finds that is not an identifier.

mod fields;

use metaflow_agent_config::is_credential_name;

use super::{Config, Edit, Ids, REDACTED, is_secret, patterns, shape};

/// Longer numbers are 64-bit IDs far more often than cards.
const CARD_DIGITS_MAX: usize = 16;
/// After these and the names of credentials, an identifier in a path is what grants access.
const SECRET_PATHS: [&str; 9] =
    ["activat", "auth", "confirm", "hook", "invit", "key", "login", "reset", "verif"];
/// Longer runs of letters in a path are not taken for words.
const WORD_BYTES_MAX: usize = 12;
/// How much of a path before a segment is searched for them.
const CONTEXT_BYTES: usize = 64;

/// Redacts a log line. Returns `None` if it has nothing to mask.
pub fn log_text(config: &Config, text: &str) -> Option<String> {
    if !config.redact {
        return None;
    }
    let mut edit = Edit { is_secret_segment, ..Edit::new(config, text.as_bytes()) };
    edit.log();
    let masked = edit.finish();
    let masked = patterns(config, masked.as_deref().unwrap_or(text.as_bytes())).or(masked)?;
    Some(String::from_utf8_lossy(&masked).into_owned())
}

/// Like [`log_text`], for the value of an attribute.
pub fn log_attribute(config: &Config, name: &str, value: &str) -> Option<String> {
    let is_credential =
        config.redact && !value.is_empty() && fields::is_credential(name.as_bytes(), value.as_bytes());
    if name == "url.query" {
        return log_text(config, &format!("/?{value}")).map(|url| url.trim_start_matches("/?").to_owned());
    }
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
        let (bytes, mut at, mut is_colored) = (self.bytes, 0, false);
        while at < bytes.len() {
            let end = self.find(at..bytes.len(), |byte| !shape::is_word(byte));
            let (word, rest) = (&bytes[at..end], &bytes[end..]);
            let is_path = word.is_empty()
                && rest.starts_with(b"/")
                && (at == 0 || is_colored || ends_value(bytes[at - 1]));
            if is_path || rest.starts_with(b"://") {
                let url_end = self.end_of_url(end);
                self.url(at..url_end);
                at = url_end;
                continue;
            }
            let card = shape::card_length(&bytes[at..]).filter(|length| *length > word.len());
            if let Some(length) = card.filter(|_| is_grouped(&bytes[at..])) {
                self.replace(at..at + length, REDACTED);
            } else if is_secret_word(word) {
                self.replace(at..end, REDACTED);
            }
            let value = if word.is_empty() { None } else { self.credential(at..end) };
            let value = value.unwrap_or(end..end);
            // A color code would otherwise become the start of the next word.
            let next = self.skip(value.end, |_| false);
            (at, is_colored) = (next.max(end + 1), next > value.end);
            // In JSON, the mark for an array or object needs quotes.
            let is_nested = rest.starts_with(b"\":") && matches!(bytes.get(value.start), Some(b'[' | b'{'));
            let needs_quotes = is_nested && bytes[value.start - 1] != b'"';
            self.replace(value, if needs_quotes { "\"?\"" } else { REDACTED });
        }
    }
}

/// Like [`is_secret`], except for the identifiers by which people search logs.
fn is_secret_word(word: &[u8]) -> bool {
    let word = word.strip_suffix(b".").unwrap_or(word);
    if !is_secret(word, Ids::Keep) {
        return false;
    }
    // Letters and a number, as in `blk_5165786360127153975`, pass a card's checksum one time in ten.
    let number = word.rsplit(|byte| matches!(byte, b'_' | b'.')).next().unwrap_or_default();
    let is_card = number.len() <= CARD_DIGITS_MAX && shape::card_length(number) == Some(number.len());
    let is_numbered =
        number.iter().all(u8::is_ascii_digit) && !is_secret(&word[..word.len() - number.len()], Ids::Keep);
    is_card || !(is_numbered || is_host_name(word))
}

fn is_host_name(word: &[u8]) -> bool {
    let is_plain = word.iter().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'));
    let mut labels = word.rsplit(|byte| *byte == b'.');
    is_plain
        && labels.next().is_some_and(|last| last.iter().all(u8::is_ascii_lowercase))
        && labels.count() >= 2
}

fn is_secret_segment(before: &[u8], segment: &[u8]) -> bool {
    let context = &before[before.len().saturating_sub(CONTEXT_BYTES)..];
    let follows =
        |word: &&str| context.windows(word.len()).any(|it| it.eq_ignore_ascii_case(word.as_bytes()));
    // Hexadecimal IDs and UUIDs are kept. Shorter tokens than in a line's text are not.
    let is_id = |run: &[u8]| {
        run.iter().all(u8::is_ascii_hexdigit)
            || run.len() <= WORD_BYTES_MAX && run.iter().all(u8::is_ascii_lowercase)
    };
    is_secret(segment, Ids::Mask)
        && (is_secret_word(segment)
            || !segment.split(|byte| !byte.is_ascii_alphanumeric()).all(is_id)
            || is_credential_name(context)
            || SECRET_PATHS.iter().any(follows))
}

/// Whether the digits start like a printed card number. Other runs of numbers, such as a date and a time,
/// pass the checksum one time in ten.
fn is_grouped(bytes: &[u8]) -> bool {
    let is_separator = |at: usize| bytes.get(at).is_some_and(|byte| !byte.is_ascii_digit());
    (0..9).all(|at| is_separator(at) == (at == 4))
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
        assert_eq!(log_attribute(&config, "url.query", "code=S&page=2").as_deref(), Some("code=?&page=2"));
    }

    #[test]
    fn credentials_are_masked_in_every_notation() {
        for (line, expected) in [
            (r#"{"Authorization":["Basic S"],"n":1}"#, r#"{"Authorization":"?","n":1}"#),
            (r#"{"Cookie":["a=]","sid=S"]}"#, r#"{"Cookie":"?"}"#),
            (r#"{"secret":{"value":"S"},"n":1}"#, r#"{"secret":"?","n":1}"#),
            ("map[Authorization:[Basic S] Accept:[*]]", "map[Authorization:? Accept:[*]]"),
            ("{'password': b'S S'}", "{'password': b'?'}"),
            (r#"password: Some("S S"), n: 1"#, "password: ?, n: 1"),
            ("password=S(S)S n=1", "password=? n=1"),
            ("jdbc:sqlserver://db;user=a;password=S", "jdbc:sqlserver://db;user=a;password=?"),
            (r#"'Cookie: a="b"; sid=S' n"#, "'Cookie: ?' n"),
            ("{\"password\":\n \"S\"}", "{\"password\":\n \"?\"}"),
            ("[('password', 'S'), ('n', 'x')]", "[('password', '?'), ('n', 'x')]"),
            (r#"{"name":"DB_PASSWORD", "value":"S"}"#, r#"{"name":"DB_PASSWORD", "value":"?"}"#),
            ("user[password]=S", "user[password]=?"),
            (
                "<password>S S</password> <a:Secret>S</a:Secret> n",
                "<password>?</password> <a:Secret>?</a:Secret> n",
            ),
            ("\x1b[36mpass\x1b[0m=\x1b[1;2mS\x1b[0m", "\x1b[36mpass\x1b[0m=\x1b[1;2m?\x1b[0m"),
            (r"\u001b[36mpass\u001b[0m=S", r"\u001b[36mpass\u001b[0m=?"),
            ("pass=S DB_PASS=S dbPass=S bypass=1", "pass=? DB_PASS=? dbPass=? bypass=1"),
            ("private_key=S accessKey=S cache_key=1", "private_key=? accessKey=? cache_key=1"),
            ("run --password S --no-password -v", "run --password ? --no-password -v"),
            ("dial u:S!S@tcp(db:3306)/x", "dial u:?@tcp(db:3306)/x"),
            ("sessionid=9f8a7c6b5d paid by 4111111111111111.", "sessionid=? paid by ?"),
            ("saved card_4111111111111111", "saved ?"),
            ("Cookie: cart[1]=x; sid=S", "Cookie: ?"),
            ("password=a(b)c,S secret_account=123456", "password=? secret_account=?"),
            ("--token Bearer S --no-password token: S", "--token ? --no-password ?"),
            ("\x1b[32m/login?code=S \x1b[1mBearer\x1b[0m S", "\x1b[32m/login?code=? \x1b[1mBearer\x1b[0m ?"),
            (r#"<Password a="b"><![CDATA[S]]></Password>"#, r#"<Password a="b">?</Password>"#),
            (r#"["--token", "S"] root:S@/db"#, r#"["--token", "?"] root:?@/db"#),
            ("/secret/54fadb412c4e40cdbaed9335e4c35a9e /s/qzxkvjwpmtrbnghdlcfs", "/secret/* /s/*"),
            ("GET /reset/54fadb412c4e40cdbaed9335e4c35a9e", "GET /reset/*"),
            ("GET /s/Xk3fQ9zLm2Vb7RtYw1Pq", "GET /s/*"),
        ] {
            assert_eq!(log_text(&Config::default(), line).as_deref(), Some(expected));
        }
    }

    #[test]
    fn identifiers_are_kept() {
        for line in [
            "stored blk_4000000000000000006 and 4000000000000000006",
            "GET /v2/0af7651916cd43dd8448eb211c80319c/servers/3f2b8c1e-9d4a-4e6f-b1c7-5a0e8d2f7b93",
            "closed sessionid: 0x1f3a0557806b0042 after input_tokens=120",
            "--- PASS: TestLogin",
            "connected to d1x7k2q9w4zt5b.cloudfront.net:443",
        ] {
            assert_eq!(log_text(&Config::default(), line), None, "{line}");
        }
    }

    #[test]
    fn any_arrangement_of_delimiters_is_handled() {
        let parts = [
            "token", "cookie", "bearer", "=", ":", "\"", "\\", " ", "/", "://", "é", ",", "[", "<", ">",
            "\x1b[m",
        ];
        for number in 0..parts.len().pow(4) {
            let line: String =
                (0..4).map(|position| parts[number / parts.len().pow(position) % parts.len()]).collect();
            assert!(log_text(&Config::default(), &line).is_none_or(|masked| !masked.contains('\u{fffd}')));
        }
    }
}
