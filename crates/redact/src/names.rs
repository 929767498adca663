//! What a name says about the value after it: the name of a field, or the previous part of a path or key.

use crate::words::{Buffer, is_vocabulary, lowercase, parts, randomness, runs};

/// Substrings that mark a name as sensitive.
const SECRET_SUBSTRINGS: [&str; 14] = [
    "api-key",
    "api_key",
    "apikey",
    "authorization",
    "cookie",
    "credential",
    "jwt",
    "passphrase",
    "passw",
    "pwd",
    "secret",
    "session",
    "signature",
    "token",
];
/// For each letter, a bit for the letters that follow it at the start of one of those.
const SECRET_STARTS: [u32; 32] = {
    let (mut starts, mut at) = ([0; 32], 0);
    while at < SECRET_SUBSTRINGS.len() {
        let bytes = SECRET_SUBSTRINGS[at].as_bytes();
        starts[(bytes[0] & 31) as usize] |= 1 << (bytes[1] & 31);
        at += 1;
    }
    starts
};
/// What makes a name that ends in `key` a credential's.
#[rustfmt::skip]
const KEY_KINDS: [&str; 11] = [
    "access", "account", "app", "auth", "client", "encryption", "license", "master", "private", "signing",
    "subscription",
];
/// The digits of a 64-bit number, which is too short to be a session's secret.
const NUMBER_DIGITS_MAX: usize = 20;
/// A PIN has four digits.
const VALUE_BYTES_MIN: usize = 4;
const PHONE_DIGITS_MIN: usize = 7;
/// A longer part of a path is data, and says nothing about the next one.
const HINT_BYTES_MAX: usize = 48;

/// What a field holds, by its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Field {
    Plain,
    /// An identifier, however random it looks.
    Id,
    /// The query of a URL.
    Query,
    /// A credential, or a payload that may have any.
    Secret,
    /// A secret, unless it is a word or a small number: `auth=basic`, `pin=4`.
    Doubtful,
    Phone,
}

/// How strongly a part of a path or key suggests that the next one is a secret.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Hint {
    #[default]
    None,
    /// A long number after it is a phone number.
    Person,
    /// Names follow it as often as secrets do: `/auth/github`, `/keys/x7k2p9`.
    Weak,
    /// Whatever follows is a secret, except for the words of routes: `/reset/confirm`.
    Strong,
}

/// Whether the name of a header or field suggests a credential. This only backs up the allowlists.
pub fn is_credential_name(name: &[u8]) -> bool {
    name.windows(2).enumerate().any(|(at, pair)| {
        SECRET_STARTS[usize::from(pair[0] & 31)] & (1 << (pair[1] & 31)) != 0
            && SECRET_SUBSTRINGS.iter().any(|part| starts_with(&name[at..], part))
    })
}

impl Field {
    pub(crate) fn of(name: &[u8]) -> Self {
        let (start, last) = split_last_word(name);
        let follows = |words: &[&str]| words.iter().any(|word| ends_with(start, word));
        if name.starts_with(b"db.query.parameter.") {
            return Self::Secret;
        }
        match lowercase(last, &mut Buffer::default()) {
            b"pass" | b"pw" | b"cvv" | b"cvc" | b"otp" | b"totp" | b"ssn" | b"passcode" => Self::Secret,
            b"auth" | b"pin" | b"session" | b"sessions" => Self::Doubtful,
            b"phone" | b"mobile" | b"msisdn" | b"tel" => Self::Phone,
            b"number" if follows(&["phone", "mobile"]) => Self::Phone,
            b"key" if follows(&KEY_KINDS) => Self::Secret,
            b"key" if follows(&["public"]) => Self::Id,
            b"body" if follows(&["http", "request", "response"]) => Self::Secret,
            b"content" | b"data" if follows(&["body"]) => Self::Secret,
            b"params" | b"parameters" if name.starts_with(b"db.") || follows(&["http"]) => Self::Secret,
            b"fragment" if follows(&["http", "url"]) => Self::Secret,
            b"query" if follows(&["http", "url"]) => Self::Query,
            b"string" if follows(&["query"]) => Self::Query,
            // OpenTelemetry's ID of a user's visit, which grants no access.
            b"id" if matches!(name, b"session.id" | b"session.previous_id") => Self::Id,
            b"name" | b"namespace" | b"version" => Self::Id,
            // These describe a credential, or are the class or file that handles it.
            b"algorithm" | b"count" | b"duration" | b"enabled" | b"endpoint" | b"expires" | b"expiry"
            | b"file" | b"kind" | b"length" | b"limit" | b"method" | b"mode" | b"ms" | b"path"
            | b"provider" | b"seconds" | b"size" | b"source" | b"state" | b"status" | b"total" | b"ttl"
            | b"type" | b"url" | b"controller" | b"error" | b"exception" | b"filter" | b"handler"
            | b"manager" | b"service" | b"cs" | b"go" | b"java" | b"js" | b"kt" | b"php" | b"py" | b"rb"
            | b"rs" | b"ts" => Self::Plain,
            _ if is_credential_name(name) => Self::Secret,
            b"id" | b"ids" | b"uid" | b"uuid" | b"guid" | b"address" | b"checksum" | b"digest" | b"etag"
            | b"hash" | b"host" | b"instance" | b"job" | b"pod" | b"revision" | b"sha" => Self::Id,
            [kind @ .., b'k', b'e', b'y'] if KEY_KINDS.iter().any(|it| ends_with(kind, it)) => Self::Secret,
            _ => Self::Plain,
        }
    }

    /// Whether such a field can have a value that must be masked.
    pub(crate) fn is_sensitive(self) -> bool {
        !matches!(self, Self::Plain | Self::Id)
    }

    /// Whether this value of such a field must be masked.
    pub(crate) fn hides(self, name: &[u8], value: &[u8]) -> bool {
        let is_harmless = || {
            let is_counted = ["session", "sessions", "sessionid", "session_id", "tokens"];
            is_counted.iter().any(|it| ends_with(name, it)) && is_number(value)
                // The shell's working directory.
                || name.ends_with(b"PWD") && !name.contains(&b'_') && value.starts_with(b"/")
                // No value, or the placeholder in a statement.
                || matches!(value, b"" | b"true" | b"false" | b"null" | b"%s" | [b'$', b'1'..=b'9'])
        };
        match self {
            Self::Plain | Self::Id => false,
            Self::Query | Self::Secret => !is_harmless(),
            Self::Doubtful => {
                value.contains(&b':') || !(is_harmless() || is_small_number(value) || is_vocabulary(value))
            }
            Self::Phone => value.iter().filter(|byte| byte.is_ascii_digit()).count() >= PHONE_DIGITS_MIN,
        }
    }
}

impl Hint {
    /// A noun counts in full only at the end: `/access-token/x`, but not `/token-service/x`.
    pub(crate) fn of(name: &[u8]) -> Self {
        // The kubelet's directories, such as `kubernetes.io~secret`, hold names.
        if name.len() > HINT_BYTES_MAX || name.contains(&b'~') {
            return Self::None;
        }
        let (mut earlier, mut last) = (Self::None, Self::None);
        for part in parts(name).filter(|part| part.len() >= 3 && !part[0].is_ascii_digit()) {
            earlier = earlier.max(last.min(Self::Weak));
            last = match lowercase(part, &mut Buffer::default()) {
                b"activate" | b"confirm" | b"reset" | b"unsubscribe" | b"verify" => return Self::Strong,
                b"activation" | b"apikey" | b"confirmation" | b"cvv" | b"invite" | b"jwt" | b"magic"
                | b"otp" | b"passcode" | b"passwd" | b"pin" | b"pwd" | b"secret" | b"session" | b"ssn"
                | b"tokens" | b"totp" | b"verification" => Self::Strong,
                word if word.ends_with(b"token") || word.ends_with(b"password") => Self::Strong,
                b"apikeys" | b"auth" | b"card" | b"code" | b"codes" | b"credentials" | b"hook" | b"hooks"
                | b"invitation" | b"invitations" | b"invites" | b"key" | b"keys" | b"login" | b"mfa"
                | b"mobile" | b"msisdn" | b"nonce" | b"pass" | b"passwords" | b"phone" | b"phones"
                | b"recover" | b"recovery" | b"secrets" | b"sessions" | b"sig" | b"signature" | b"sms"
                | b"tel" | b"webhook" | b"webhooks" => Self::Weak,
                word => match word.strip_suffix(b"s").unwrap_or(word) {
                    b"account" | b"call" | b"caller" | b"contact" | b"customer" | b"member" | b"number"
                    | b"patient" | b"profile" | b"recipient" | b"subscriber" | b"user" => Self::Person,
                    _ => Self::None,
                },
            };
        }
        earlier.max(last)
    }

    /// Whether the part after such a name must be masked.
    pub(crate) fn hides(self, value: &[u8]) -> bool {
        if self < Self::Weak || is_small_number(value) || is_placeholder(value) {
            return false;
        }
        let is_random = |run: &[u8]| {
            let is_number = run.iter().all(u8::is_ascii_digit);
            if is_number {
                run.len() >= VALUE_BYTES_MIN
            } else {
                run.len() > VALUE_BYTES_MIN && randomness(run) > 3.0
            }
        };
        match source_file(value) {
            Some(stem) => runs(stem).any(is_random),
            None => (self == Self::Strong || runs(value).any(is_random)) && !is_vocabulary(value),
        }
    }
}

/// Whether it stands for a value, as `{id}` does in a route, or has been masked.
pub(crate) fn is_placeholder(value: &[u8]) -> bool {
    matches!(value, [b'{' | b':' | b'<' | b'[' | b'(' | b'$' | b'*', ..])
}

pub(crate) fn ends_with(word: &[u8], suffix: &str) -> bool {
    word.len().checked_sub(suffix.len()).is_some_and(|at| word[at..].eq_ignore_ascii_case(suffix.as_bytes()))
}

fn starts_with(word: &[u8], prefix: &str) -> bool {
    word.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}

/// The stem of a file name such as `store.js`, which a line number may follow.
fn source_file(name: &[u8]) -> Option<&[u8]> {
    #[rustfmt::skip]
    const EXTENSIONS: [&[u8]; 17] = [
        b"aspx", b"cs", b"css", b"go", b"html", b"java", b"js", b"json", b"jsp", b"log", b"php", b"png",
        b"py", b"rb", b"rs", b"svg", b"ts",
    ];
    let dot = memchr::memrchr(b'.', name)?;
    EXTENSIONS.contains(&runs(&name[dot..]).next()?).then_some(&name[..dot])
}

/// `DB` and `PASS` for `DB_PASS`, and `db` and `Pass` for `dbPass`. `bypass` is one word.
fn split_last_word(name: &[u8]) -> (&[u8], &[u8]) {
    let count = |class: fn(&u8) -> bool| name.iter().rev().take_while(|byte| class(byte)).count();
    let length = match count(u8::is_ascii_lowercase) {
        0 => count(u8::is_ascii_uppercase),
        lower => lower + usize::from(name[..name.len() - lower].last().is_some_and(u8::is_ascii_uppercase)),
    };
    match name.split_at(name.len() - length) {
        ([start @ .., b'_' | b'-' | b'.'] | start, last) => (start, last),
    }
}

fn is_small_number(value: &[u8]) -> bool {
    value.len() < VALUE_BYTES_MIN && is_number(value)
}

fn is_number(value: &[u8]) -> bool {
    let is_digits = match value.strip_prefix(b"0x") {
        Some(digits) => digits.iter().all(u8::is_ascii_hexdigit),
        None => value.iter().all(|byte| byte.is_ascii_digit() || *byte == b'_'),
    };
    is_digits && value.len() <= NUMBER_DIGITS_MAX
}
