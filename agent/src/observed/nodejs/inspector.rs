//! A client of Node.js's inspector for one command: just enough of HTTP and WebSocket. The peer is not
//! trusted, so every read has a limit and a deadline.

use std::{
    io::{self, Read as _, Write as _},
    net::{Shutdown, SocketAddr, TcpStream},
    time::{Duration, Instant},
};

/// The inspector has its own thread for HTTP.
const HTTP_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// The first two bytes of a masked text frame, for lengths that take 16 bits.
const FRAME_START: [u8; 2] = [0x81, 0xfe];

pub(super) struct Session(TcpStream);

/// `None` unless an inspector listens at this address.
pub(super) fn connect(address: SocketAddr) -> Option<Session> {
    let get = |path: &str, headers: &str, end: &str| {
        let mut stream = TcpStream::connect_timeout(&address, HTTP_TIMEOUT).ok()?;
        stream.set_write_timeout(Some(HTTP_TIMEOUT)).ok()?;
        stream
            .write_all(format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n{headers}\r\n").as_bytes())
            .ok()?;
        let response = read_until(&mut stream, end, HTTP_TIMEOUT).ok()?;
        Some((stream, response))
    };
    let (_, list) = get("/json/list", "", "} ]")?;
    let id = list.split_once("\"id\": \"")?.1.split(|c: char| !c.is_ascii_hexdigit() && c != '-').next()?;
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
        Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";
    let (stream, response) = get(&format!("/{id}"), upgrade, "\r\n\r\n")?;
    response.starts_with("HTTP/1.1 101").then_some(Session(stream))
}

impl Session {
    /// Makes the process close its inspector and then run the script, without waiting for that.
    pub(super) fn run_and_close(mut self, script: &str) -> io::Result<()> {
        // The expression can interrupt any code, so the work is left to the event loop. `require` is defined
        // only during the evaluation.
        let expression = format!(
            "((require) => void require('timers').setImmediate(() => {{ require('inspector').close(); \
             (() => {{\n{script}\n}})(); }}))(require)"
        );
        let params = serde_json::json!({ "expression": expression, "includeCommandLineAPI": true });
        let text = serde_json::json!({ "id": 1, "method": "Runtime.evaluate", "params": params }).to_string();
        let length = u16::try_from(text.len()).map_err(io::Error::other)?.to_be_bytes();
        // A mask of zeros leaves the text as it is.
        self.0.write_all(&[&FRAME_START[..], &length, &[0; 4], text.as_bytes()].concat())?;
        // Closing the inspector blocks the program until its clients have left, so leave first.
        self.0.shutdown(Shutdown::Write)?;
        // Discarding unread data would reset the connection, and could discard the command with it.
        read_until(&mut self.0, "\"result\"", HTTP_TIMEOUT).ok();
        Ok(())
    }
}

fn read_until(stream: &mut TcpStream, end: &str, timeout: Duration) -> io::Result<String> {
    let (deadline, mut bytes, mut chunk) = (Instant::now() + timeout, Vec::new(), [0; 4_096]);
    while memchr::memmem::find(&bytes, end.as_bytes()).is_none() {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() || bytes.len() > RESPONSE_BYTES_MAX {
            return Err(io::ErrorKind::TimedOut.into());
        }
        stream.set_read_timeout(Some(remaining))?;
        match stream.read(&mut chunk)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            length => bytes.extend_from_slice(&chunk[..length]),
        }
    }
    Ok(crate::observed::text(bytes))
}
