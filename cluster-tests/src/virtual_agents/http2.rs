//! A minimal HTTP/2 client (RFC 9113) with one control stream and, optionally, an idle ingest stream.
//!
//! An HTTP/2 library needs 30 KiB per connection. This client only buffers incomplete frames, so that one
//! process can run tens of thousands of agents. It ignores response headers, except for the end-of-stream
//! flag.

use anyhow::{Context as _, Result, bail, ensure};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
const CONTROL: u32 = 1;
const BATCHES: u32 = 3;
/// Initial flow-control window (RFC 9113, 6.9.2).
const WINDOW: i64 = 65_535;
/// The server's window is refilled after this many bytes have been read.
const WINDOW_STEP: u32 = 16_384;
/// Default maximum frame size (RFC 9113, 4.2).
const FRAME_MAX: usize = 16_384;
/// Maximum accepted message size.
const MESSAGE_MAX: usize = 4 << 20;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

const INITIAL_WINDOW_SIZE: u16 = 4;

/// State of one connection.
#[derive(Debug)]
pub struct Connection {
    /// A partially received frame.
    frame: Vec<u8>,
    /// A partially received message.
    message: Vec<u8>,
    /// Remaining send window of the connection and of the control stream.
    send_window: i64,
    control_window: i64,
    /// The server's initial window for a new stream.
    initial_window: i64,
    /// Bytes read since the last window update, for the connection, the control stream and the ingest stream.
    read: [u32; 3],
    /// Whether the server has sent response headers.
    pub has_responded: bool,
}

impl Default for Connection {
    fn default() -> Self {
        Self {
            frame: Vec::new(),
            message: Vec::new(),
            send_window: WINDOW,
            control_window: WINDOW,
            initial_window: WINDOW,
            read: [0; 3],
            has_responded: false,
        }
    }
}

impl Connection {
    /// Opens the control stream and, if `batches` is set, the ingest stream.
    pub fn open(&self, authority: &str, batches: bool, out: &mut Vec<u8>) {
        out.extend_from_slice(PREFACE);
        // Disable header compression, so that neither side has to keep a table.
        frame(out, SETTINGS, 0, 0, &[0, 1, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0]);
        frame(out, HEADERS, END_HEADERS, CONTROL, &request(authority, "/metaflow.v1.AgentService/Sync"));
        if batches {
            frame(
                out,
                HEADERS,
                END_HEADERS,
                BATCHES,
                &request(authority, "/metaflow.v1.AgentService/Ingest"),
            );
        }
    }

    /// Writes a message to the control stream. Returns false if the server's window is too small for it.
    pub fn send(&mut self, message: &[u8], out: &mut Vec<u8>) -> bool {
        let mut payload = Vec::with_capacity(5 + message.len());
        payload.push(0);
        payload.extend_from_slice(&(message.len() as u32).to_be_bytes());
        payload.extend_from_slice(message);
        let length = payload.len() as i64;
        if length > self.send_window.min(self.control_window) || payload.len() > FRAME_MAX {
            return false;
        }
        self.send_window -= length;
        self.control_window -= length;
        frame(out, DATA, 0, CONTROL, &payload);
        true
    }

    /// Processes bytes from the server. Control stream messages go to `take`, and frames to send back are
    /// appended to `out`. After an error, the connection must be closed.
    pub fn receive(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        mut take: impl FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        let joined;
        let mut input = bytes;
        if !self.frame.is_empty() {
            self.frame.extend_from_slice(bytes);
            joined = std::mem::take(&mut self.frame);
            input = &joined;
        }
        while let Some((head, rest)) = input.split_first_chunk::<FRAME_HEADER_BYTES>() {
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
            ensure!(length <= FRAME_MAX, "frame of {length} bytes is too large");
            let Some((payload, after)) = rest.split_at_checked(length) else { break };
            let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]) & 0x7fff_ffff;
            self.handle(head[3], head[4], stream, payload, out, &mut take)?;
            input = after;
        }
        self.frame.extend_from_slice(input);
        Ok(())
    }

    fn handle(
        &mut self,
        kind: u8,
        flags: u8,
        stream: u32,
        payload: &[u8],
        out: &mut Vec<u8>,
        take: &mut impl FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        match kind {
            DATA => {
                let at = if stream == CONTROL { 1 } else { 2 };
                self.release_window(0, 0, payload.len(), out);
                self.release_window(at, stream, payload.len(), out);
                if stream == CONTROL {
                    self.assemble(payload, take)?;
                }
                ensure!(flags & END_STREAM == 0, "stream {stream} ended");
            }
            HEADERS => {
                ensure!(flags & END_STREAM == 0, "stream {stream} ended");
                self.has_responded = true;
            }
            RST_STREAM => bail!("stream {stream} was reset"),
            GOAWAY => bail!("the server sent GOAWAY"),
            SETTINGS if flags & ACK == 0 => {
                for setting in payload.as_chunks::<6>().0 {
                    if u16::from_be_bytes([setting[0], setting[1]]) == INITIAL_WINDOW_SIZE {
                        let size = i64::from(number(&setting[2..])?);
                        self.control_window += size - self.initial_window;
                        self.initial_window = size;
                    }
                }
                frame(out, SETTINGS, ACK, 0, &[]);
            }
            PING if flags & ACK == 0 => frame(out, PING, ACK, 0, payload),
            WINDOW_UPDATE => {
                let more = i64::from(number(payload)?);
                match stream {
                    0 => self.send_window += more,
                    CONTROL => self.control_window += more,
                    _ => {}
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Reassembles messages from the control stream's bytes.
    fn assemble(&mut self, payload: &[u8], take: &mut impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let joined;
        let mut input = payload;
        if !self.message.is_empty() {
            self.message.extend_from_slice(payload);
            joined = std::mem::take(&mut self.message);
            input = &joined;
        }
        while let Some((head, rest)) = input.split_first_chunk::<5>() {
            let length = number(&head[1..])? as usize;
            ensure!(head[0] == 0 && length <= MESSAGE_MAX, "message is compressed or too large");
            let Some((message, after)) = rest.split_at_checked(length) else { break };
            take(message)?;
            input = after;
        }
        self.message.extend_from_slice(input);
        Ok(())
    }

    fn release_window(&mut self, at: usize, stream: u32, bytes: usize, out: &mut Vec<u8>) {
        self.read[at] += bytes as u32;
        if self.read[at] >= WINDOW_STEP {
            frame(out, WINDOW_UPDATE, 0, stream, &self.read[at].to_be_bytes());
            self.read[at] = 0;
        }
    }
}

fn number(bytes: &[u8]) -> Result<u32> {
    let bytes = bytes.first_chunk().context("frame is too short")?;
    Ok(u32::from_be_bytes(*bytes))
}

fn frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    out.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
}

/// Encodes the headers of a gRPC call, using RFC 7541's static table for names and literal values.
fn request(authority: &str, path: &str) -> Vec<u8> {
    // Method POST, scheme http.
    let mut head = vec![0x83, 0x86];
    let mut text = |name: &[u8], value: &str| {
        head.extend_from_slice(name);
        head.push(value.len().min(126) as u8);
        head.extend(value.bytes().take(126));
    };
    text(&[0x04], path);
    text(&[0x01], authority);
    // Entry 31 of the static table is content-type.
    text(&[0x0f, 0x10], "application/grpc");
    text(b"\x00\x02te", "trailers");
    head
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data(stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        frame(&mut out, DATA, 0, stream, payload);
        out
    }

    /// Feeds `bytes` in chunks of the given size. Returns the messages and the frames sent back.
    fn receive(bytes: &[u8], chunk_size: usize) -> (Vec<Vec<u8>>, Vec<u8>) {
        let (mut connection, mut messages, mut out) = (Connection::default(), Vec::new(), Vec::new());
        for part in bytes.chunks(chunk_size) {
            let take = |message: &[u8]| {
                messages.push(message.to_vec());
                Ok(())
            };
            connection.receive(part, &mut out, take).unwrap();
        }
        assert!(connection.frame.is_empty() && connection.message.is_empty());
        (messages, out)
    }

    #[test]
    fn messages_are_reassembled_from_any_chunking() {
        let long = vec![7_u8; 300];
        let mut stream = [&[0, 0, 0, 0, 2, 1, 2, 0][..], &[0, 0, 1, 44]].concat();
        stream.extend_from_slice(&long);
        let mut bytes = Vec::new();
        for part in stream.chunks(100) {
            bytes.extend(data(CONTROL, part));
        }
        bytes.extend(data(BATCHES, &[9; 50]));
        for chunk_size in [1, 7, 64, 10_000] {
            assert_eq!(receive(&bytes, chunk_size).0, [vec![1, 2], long.clone()], "{chunk_size}");
        }
    }

    #[test]
    fn pings_and_settings_are_acknowledged_and_windows_refilled() {
        let mut bytes = Vec::new();
        frame(&mut bytes, SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 10]);
        frame(&mut bytes, PING, 0, 0, &[1, 2, 3, 4, 5, 6, 7, 8]);
        let (_, replies) = receive(&bytes, 5);
        assert_eq!(replies[3..5], [SETTINGS, ACK]);
        assert_eq!(replies[9 + 3..9 + 5], [PING, ACK]);
        let (_, replies) = receive(&data(BATCHES, &[0; FRAME_MAX]), FRAME_MAX);
        assert_eq!(replies.len(), 2 * (FRAME_HEADER_BYTES + 4), "of the connection and of the stream");
    }

    #[test]
    fn send_respects_the_flow_control_window() {
        let (mut connection, mut out) = (Connection::default(), Vec::new());
        let mut settings = Vec::new();
        frame(&mut settings, SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 10]);
        connection.receive(&settings, &mut out, |_| Ok(())).unwrap();
        assert!(connection.send(&[0; 5], &mut out));
        assert!(!connection.send(&[], &mut out));
        let mut update = Vec::new();
        frame(&mut update, WINDOW_UPDATE, 0, CONTROL, &[0, 0, 0, 5]);
        connection.receive(&update, &mut out, |_| Ok(())).unwrap();
        assert!(connection.send(&[], &mut out));
    }

    #[test]
    fn end_of_stream_and_goaway_are_errors() {
        let mut trailers = Vec::new();
        frame(&mut trailers, HEADERS, END_STREAM | END_HEADERS, CONTROL, &[]);
        let mut away = Vec::new();
        frame(&mut away, GOAWAY, 0, 0, &[0; 8]);
        for bytes in [trailers, away] {
            assert!(Connection::default().receive(&bytes, &mut Vec::new(), |_| Ok(())).is_err());
        }
    }
}
