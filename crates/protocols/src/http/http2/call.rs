//! A connection's open streams and the gRPC messages in them.
//!
//! A unary call becomes one row. Once a second message arrives in either direction, the call is streaming and
//! each message gets its own row. The exception is the server's last message, which ends the call and belongs
//! to the call's row.

use std::collections::{BTreeMap, VecDeque};

use metaflow_schema::enums::L7Protocol;

use crate::parser::{Envelope, Message, Request, Response};
use crate::plugin::BodyTap;
use crate::{Text, Texts};

/// Maximum number of tracked streams; the oldest is evicted first. Servers commonly allow 100 to 250, but
/// gRPC servers often have no limit.
const STREAMS_MAX: usize = 4_096;
/// Length of the prefix before each gRPC message: compression flag and length.
pub(super) const PREFIX: usize = 5;

/// Maximum number of client-reset streams to remember. Frames that the server sent before it saw the reset
/// arrive soon afterward.
const RESET_STREAMS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct OpenStreams {
    /// Keyed by stream ID, which increases monotonically.
    calls: BTreeMap<u32, StreamState>,
    reset_streams: VecDeque<u32>,
}

/// State of one stream.
pub(super) struct StreamState {
    pub(super) stream: u32,
    pub(super) grpc: bool,
    /// Method, host and path of a gRPC call, for its message rows.
    name: Texts,
    pub(super) has_response: bool,
    /// Whether anything has followed the response headers.
    pub(super) has_content: bool,
    /// Whether the client's and the server's direction have ended.
    pub(super) ended: [bool; 2],
    sides: [MessageCursor; 2],
    is_stream: bool,
    /// Messages that have no row yet: the client's first and the server's latest.
    held: [Option<Envelope>; 2],
}

/// A direction's position within its gRPC messages.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct MessageCursor {
    /// Whether the message boundaries are known.
    pub(super) in_sync: bool,
    /// Remaining bytes of the current message.
    pub(super) left: u64,
    pub(super) tap: BodyTap,
    /// The prefix being read.
    prefix: [u8; PREFIX],
    have: usize,
    begun: Envelope,
    count: u32,
}

impl OpenStreams {
    pub(super) fn find(&mut self, stream: u32) -> Option<&mut StreamState> {
        self.calls.get_mut(&stream)
    }

    pub(super) fn begin(&mut self, stream: u32, grpc: bool) -> &mut StreamState {
        if self.calls.len() >= STREAMS_MAX {
            self.calls.pop_first();
        }
        let call = StreamState {
            stream,
            grpc,
            name: Texts::default(),
            has_response: false,
            has_content: false,
            ended: [false; 2],
            sides: [MessageCursor { in_sync: grpc, tap: BodyTap::new(), ..MessageCursor::default() }; 2],
            is_stream: false,
            held: [None; 2],
        };
        self.calls.entry(stream).insert_entry(call).into_mut()
    }

    /// Records that the client has reset a stream.
    pub(super) fn record_reset(&mut self, stream: u32) {
        if self.reset_streams.len() >= RESET_STREAMS_MAX {
            self.reset_streams.pop_front();
        }
        self.reset_streams.push_back(stream);
    }

    pub(super) fn was_reset(&self, stream: u32) -> bool {
        self.reset_streams.contains(&stream)
    }

    pub(super) fn end(&mut self, stream: u32) -> Option<StreamState> {
        self.calls.remove(&stream)
    }

    /// IDs of the streams for which [`StreamState::is_client_streaming`] holds.
    pub(super) fn client_streaming(&self) -> impl Iterator<Item = u32> {
        self.calls.values().filter(|call| call.is_client_streaming()).map(|call| call.stream)
    }

    /// Removes and returns the streams after `stream`, which the server will not process.
    pub(super) fn end_above(&mut self, stream: u32) -> Vec<u32> {
        self.calls.split_off(&stream.saturating_add(1)).into_keys().collect()
    }

    /// Marks a direction's message boundaries as unknown after lost bytes.
    pub(super) fn lose_sync(&mut self, from_client: bool) {
        for call in self.calls.values_mut() {
            let side = call.side(from_client);
            (side.in_sync, side.tap) = (false, BodyTap::default());
        }
    }

    /// Whether this is the only open stream.
    pub(super) fn is_only_open(&self, stream: u32) -> bool {
        self.calls.len() == 1 && self.calls.contains_key(&stream)
    }
}

impl StreamState {
    /// Whether a gRPC client may still send and has received nothing yet. Such a client, like a watch, is
    /// waiting for an event.
    pub(super) fn is_client_streaming(&self) -> bool {
        self.grpc && !self.ended[0] && !self.has_content
    }

    /// Records response content received between `begin` and `end`. Returns the response's arrival time if it
    /// has changed.
    pub(super) fn content(&mut self, begin: u64, end: u64) -> Option<u64> {
        let is_first = !std::mem::replace(&mut self.has_content, true);
        if self.is_stream { Some(end) } else { is_first.then_some(begin) }
    }

    pub(super) fn set_name(&mut self, request: &Request) {
        let name = [Text::RequestType, Text::RequestDomain, Text::RequestResource, Text::Endpoint];
        self.name.set_from(&request.texts, &name);
    }

    pub(super) fn side(&mut self, from_client: bool) -> &mut MessageCursor {
        &mut self.sides[usize::from(!from_client)]
    }

    /// Reads bytes of a message's prefix. `here` is the position of the first one.
    pub(super) fn prefix(&mut self, from_client: bool, bytes: &[u8], here: Envelope, out: &mut Vec<Message>) {
        let id = u64::from(self.stream);
        let side = self.side(from_client);
        if side.have == 0 {
            side.begun = here;
        }
        for byte in bytes {
            side.prefix[side.have.min(PREFIX - 1)] = *byte;
            side.have += 1;
        }
        if side.have < PREFIX {
            return;
        }
        let [_, length @ ..] = side.prefix;
        side.have = 0;
        side.left = u64::from(u32::from_be_bytes(length));
        side.count = side.count.saturating_add(1);
        let message =
            Envelope { id, end_time: side.begun.start_time, length: side.left + PREFIX as u64, ..side.begun };
        let second = side.count == 2;
        self.message(from_client, second, message, out);
    }

    /// Recovers the message boundaries from a DATA frame that holds exactly one message. `data` is the start
    /// of the frame's data, which is `length` bytes long.
    pub(super) fn resync(&mut self, from_client: bool, data: &[u8], length: u64) {
        if self.grpc
            && !self.side(from_client).in_sync
            && let Some([0 | 1, size @ ..]) = data.first_chunk::<PREFIX>()
            && u64::from(u32::from_be_bytes(*size)) + PREFIX as u64 == length
        {
            let side = self.side(from_client);
            (side.in_sync, side.left, side.have) = (true, 0, 0);
        }
    }

    pub(super) fn is_in_sync(&self, from_client: bool) -> bool {
        self.sides[usize::from(!from_client)].in_sync
    }

    /// Number of prefix bytes still missing.
    pub(super) fn prefix_left(&mut self, from_client: bool) -> usize {
        PREFIX - self.side(from_client).have
    }

    fn message(&mut self, from_client: bool, second: bool, message: Envelope, out: &mut Vec<Message>) {
        if second && !self.is_stream {
            self.is_stream = true;
            if let Some(first) = self.held[0].take() {
                out.push(self.row(true, first));
            }
        }
        if from_client && self.is_stream {
            out.push(self.row(true, message));
        } else if from_client {
            self.held[0] = Some(message);
        } else if let Some(before) = self.held[1].replace(message)
            && self.is_stream
        {
            out.push(self.row(false, before));
        }
    }

    /// Builds the row for one message of a streaming call.
    fn row(&self, from_client: bool, envelope: Envelope) -> Message {
        let texts = self.name.clone();
        if from_client {
            return Message::Request(Request {
                envelope,
                protocol: Some(L7Protocol::Grpc),
                version: "2",
                texts,
                number: envelope.id,
                one_way: true,
                ..Request::default()
            });
        }
        Message::Response(Response {
            protocol: Some(L7Protocol::Grpc),
            version: "2",
            texts,
            number: envelope.id,
            one_way: true,
            ..Response::new(envelope)
        })
    }
}
