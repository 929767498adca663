//! Reads the first message of a connection to ClickHouse and checks its password, for both protocols: HTTP,
//! which nodes use, and the native one, which the stores of other regions use.

use std::{io, path::Path};

use ring::digest::{Digest, SHA256, digest};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::supervisor::{QUERY_USER, password_file, query_password_file};

/// Query settings travel in the request line.
const BYTES_MAX: usize = 64 << 10;
/// Packet types of the native protocol.
const CLIENT_HELLO: u8 = 0;
const SERVER_EXCEPTION: u8 = 2;

/// The digests of the engine's passwords, so that comparing them reveals nothing through timing.
#[derive(Clone)]
pub struct Passwords {
    writer: Vec<Digest>,
    reader: Vec<Digest>,
}

/// The start of a connection.
pub struct Opening {
    /// Everything read so far, which may be more than the first message.
    pub received: Vec<u8>,
    pub is_native: bool,
    pub has_password: bool,
}

impl Passwords {
    /// Reads the password files in the engine's directory.
    pub fn load(directory: &Path) -> io::Result<Self> {
        let [writer, reader] = [password_file(directory), query_password_file(directory)].map(std::fs::read);
        Ok(Self::parse(&writer?, &reader?))
    }

    fn parse(writer: &[u8], reader: &[u8]) -> Self {
        let [writer, reader] = [writer, reader].map(|text| {
            let passwords =
                text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).filter(|it| !it.is_empty());
            passwords.map(|password| digest(&SHA256, password)).collect()
        });
        Self { writer, reader }
    }

    /// The native protocol is only for the query user.
    fn contain(&self, password: &[u8], is_native: bool) -> bool {
        let presented = digest(&SHA256, password);
        let [writer, query] = [&self.writer, &self.reader]
            .map(|known| known.iter().any(|it| it.as_ref() == presented.as_ref()));
        query || (writer && !is_native)
    }
}

impl Opening {
    /// Reads an HTTP request head or a native `Hello`. The caller limits the time.
    pub async fn read(client: &mut (impl AsyncRead + Unpin), passwords: &Passwords) -> io::Result<Self> {
        let mut received = Vec::with_capacity(4 << 10);
        loop {
            let searched = received.len().saturating_sub(3);
            if received.len() >= BYTES_MAX || client.read_buf(&mut received).await? == 0 {
                return Err(io::ErrorKind::InvalidData.into());
            }
            let is_native = received[0] == CLIENT_HELLO;
            let password = match is_native {
                true => native_password(&received[1..]),
                false => http_password(&received, searched),
            };
            if let Some(has_password) = password.map(|password| passwords.contain(password, is_native)) {
                return Ok(Self { received, is_native, has_password });
            }
        }
    }
}

/// A native error packet with a ClickHouse error code.
pub fn native_error(code: u32, message: &str) -> Vec<u8> {
    let mut packet = [&[SERVER_EXCEPTION][..], &code.to_le_bytes()].concat();
    // The name, the message and the stack trace, each preceded by its length as a varint.
    for text in ["DB::Exception", message, ""] {
        let mut length = text.len();
        while length >= 0x80 {
            packet.push(length as u8 | 0x80);
            length >>= 7;
        }
        packet.push(length as u8);
        packet.extend(text.as_bytes());
    }
    // No nested error.
    packet.push(0);
    packet
}

/// The password, empty if there is none, or `None` if the head is incomplete. It does not end before
/// `searched`.
fn http_password(received: &[u8], searched: usize) -> Option<&[u8]> {
    const HEADER: &[u8] = b"X-ClickHouse-Key:";
    let length = searched + received[searched..].windows(4).position(|bytes| bytes == b"\r\n\r\n")?;
    let lines = received[..length].split(|byte| *byte == b'\n').skip(1);
    let mut headers = lines.filter_map(|line| line.split_at_checked(HEADER.len()));
    Some(headers.find(|(name, _)| name.eq_ignore_ascii_case(HEADER)).map_or(b"", |(_, key)| key.trim_ascii()))
}

/// The password, or `None` if the packet is incomplete. It follows the client's name, three version numbers,
/// the database and the user. It counts as empty unless the other fields are those that a store sends.
fn native_password(mut hello: &[u8]) -> Option<&[u8]> {
    let mut fields: [&[u8]; 7] = [&[]; 7];
    for (field, is_text) in fields.iter_mut().zip([true, false, false, false, true, true, true]) {
        let width = 1 + hello.iter().take(4).position(|byte| *byte < 0x80)?;
        let number = hello[..width].iter().rfold(0, |high, byte| high << 7 | usize::from(byte & 0x7f));
        (*field, hello) = hello[width..].split_at_checked(if is_text { number } else { 0 })?;
    }
    let [.., database, user, password] = fields;
    Some(if database.is_empty() && user == QUERY_USER.as_bytes() { password } else { &[] })
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use proptest::{collection::vec, prelude::*, sample::Index, test_runner::RngSeed};

    use super::*;

    const MESSAGES: [&[u8]; 2] = [
        b"\x00\x02ch\x1a\x07\xb9\xa9\x03\x00\x0emetaflow_query\x05query",
        b"POST / HTTP/1.1\r\nHost: a\r\nX-ClickHouse-Key: write\r\n\r\n",
    ];

    fn read(mut client: impl AsyncRead + Unpin) -> Option<Opening> {
        let passwords = Passwords::parse(b"write\n", b"previous\nquery\n");
        Opening::read(&mut client, &passwords).now_or_never().expect("the input is in memory").ok()
    }

    /// Arbitrary bytes, or a valid message with some bytes replaced and others appended.
    fn input() -> impl Strategy<Value = Vec<u8>> {
        let byte = || prop_oneof![any::<u8>(), prop::sample::select(&b"\0\x01\x7f\x80\xff\r\n"[..])];
        let changes = vec((any::<Index>(), byte()), 0..4);
        let damaged = (0..MESSAGES.len(), changes, vec(byte(), 0..8)).prop_map(|(message, changes, rest)| {
            let mut bytes = MESSAGES[message].to_vec();
            for (at, byte) in changes {
                *at.get_mut(&mut bytes) = byte;
            }
            [bytes, rest].concat()
        });
        prop_oneof![vec(byte(), 0..200), damaged]
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 1_024,
            rng_seed: RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn any_input_needs_a_password_however_it_is_split(bytes in input(), at in any::<Index>()) {
            let (first, second) = bytes.split_at(at.index(bytes.len() + 1));
            let verdict = |opening: &Opening| (opening.is_native, opening.has_password);
            let (whole, split) = (read(&bytes[..]), read(first.chain(second)));
            prop_assert_eq!(whole.as_ref().map(verdict), split.as_ref().map(verdict));
            // A truncated message is either incomplete or has the same verdict.
            if let Some(truncated) = read(first) {
                prop_assert_eq!(Some(verdict(&truncated)), whole.as_ref().map(verdict));
            }
            if let Some(Opening { received, is_native, has_password }) = split {
                prop_assert!(bytes.starts_with(&received));
                let contains = |password: &[u8]| received.windows(5).any(|part| part == password);
                prop_assert!(!has_password || contains(b"query") || (!is_native && contains(b"write")));
            }
        }
    }

    #[test]
    fn truncated_and_oversized_messages_are_rejected() {
        for message in MESSAGES {
            assert!(read(message).unwrap().has_password);
            assert!((0..message.len()).all(|length| read(&message[..length]).is_none()));
        }
        for start in [&b"\x00\xff\xff\xff\x7f"[..], b"\x00\xff\xff\xff\xff", b"GET /"] {
            let mut input = io::Cursor::new([start, &vec![b'a'; 4 * BYTES_MAX]].concat());
            assert!(read(&mut input).is_none());
            assert!(input.position() <= 2 * BYTES_MAX as u64, "reading stops near the limit");
        }
    }

    #[tokio::test]
    async fn a_hello_that_clickhouse_would_reject_is_not_admitted() {
        let passwords = Passwords::parse(b"write\n", b"previous\nquery\n");
        for (credentials, is_admitted) in [
            (&b"\x00\x0emetaflow_query\x05query"[..], true),
            (b"\x00\x0emetaflow_query\x05write", false),
            (b"\x00\x07default\x05query", false),
            (b"\x04nodb\x0emetaflow_query\x05query", false),
        ] {
            let hello = [b"\x00\x02ch\x1a\x07\x01", credentials].concat();
            let opening = Opening::read(&mut &hello[..], &passwords).await.unwrap();
            assert_eq!(opening.has_password, is_admitted, "{}", credentials.escape_ascii());
        }
    }

    #[test]
    fn passwords_are_found_only_in_complete_messages() {
        let hello = b"\x02ch\x1a\x07\xb9\xa9\x03\x00\x0emetaflow_query\x06secret";
        assert_eq!(native_password(hello), Some(&b"secret"[..]));
        assert!((0..hello.len()).all(|length| native_password(&hello[..length]).is_none()));
        assert_eq!(native_password(&[0xff; 64]), None);
        let head = b"POST / HTTP/1.1\r\nx-clickhouse-key:  secret \r\nHost: a\r\n\r\nbody";
        assert_eq!(http_password(head, 0), Some(&b"secret"[..]));
        assert_eq!(http_password(&head[..head.len() - 5], 0), None);
        assert_eq!(
            http_password(b"GET / HTTP/1.1\r\n\r\nX-ClickHouse-Key: secret\r\n\r\n", 0),
            Some(&b""[..])
        );
    }
}
