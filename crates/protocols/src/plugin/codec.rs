//! Runs a protocol plugin as a [`Codec`], the interface of most built-in parsers.

use std::sync::Arc;

use metaflow_plugin_sdk::abi::{Call, Framing, flag};
use metaflow_schema::enums::L7Protocol;

use super::{Plugin, installed, output};
use crate::parser::framed::{self, Codec, Frame, Framed, Probe, Scrutiny};
use crate::parser::stream::Step;
use crate::parser::{
    CONNECTION_TIMEOUT_US, Context, DetectionInput, Envelope, Message, Pairing, Parser, Progress,
    Recognition, Request, Response,
};
use crate::{Config, Direction, Segment, Text, Transport};

/// A timeout is the only sign that a datagram was lost. This is as long as for DNS.
const DATAGRAM_TIMEOUT_US: u64 = 15_000_000;

/// Each call earns a plugin fuel, so the number of frames must be bounded by the traffic. A segment may have
/// this many, and one more for each [`BYTES_PER_FRAME_MIN`]. The rest of it is reported as lost.
const FRAMES_PER_SEGMENT: usize = 64;
const BYTES_PER_FRAME_MIN: usize = 16;

/// Tries the protocol plugins in order. A definite match wins over a request for more bytes.
pub(crate) fn recognize(
    input: DetectionInput<'_>,
    server_port: u16,
    trusts_port: bool,
) -> (Recognition, Option<Arc<Plugin>>) {
    let mut result = Recognition::No;
    for plugin in installed().iter() {
        let Some(framing) = &plugin.framing else { continue };
        if !if input.transport == Transport::Udp { framing.is_udp } else { framing.is_tcp } {
            continue;
        }
        let well_known_port = trusts_port && server_port != 0 && framing.ports.contains(&server_port);
        let codec = PluginCodec::new(plugin, framing);
        match framed::recognize_with(&codec, &DetectionInput { well_known_port, ..input }) {
            Recognition::No => {}
            Recognition::More => result = Recognition::More,
            found => return (found, Some(Arc::clone(plugin))),
        }
    }
    (result, None)
}

/// The parser, pairing and request timeout for a connection that [`recognize`] has matched.
pub(crate) fn parser(plugin: &Arc<Plugin>, transport: Transport) -> (Box<dyn Parser>, Pairing, u64) {
    let codec = PluginCodec::new(plugin, plugin.framing.as_ref().expect("only protocols are recognized"));
    let pairing = codec.pairing;
    match transport {
        Transport::Udp => (Box::new(Datagrams(codec)), pairing, DATAGRAM_TIMEOUT_US),
        Transport::Tcp | Transport::Unix => (Box::new(Framed::new(codec)), pairing, CONNECTION_TIMEOUT_US),
    }
}

/// The agent holds each connection's state, so that a module's memory does not grow with connections.
struct PluginCodec {
    plugin: Arc<Plugin>,
    pairing: Pairing,
    head_max: usize,
    state: Box<[u8]>,
    /// Whether bytes were lost since the last frame, from the server and from the client.
    is_after_loss: [bool; 2],
    /// How many more frames the current segment may have.
    frames_left: usize,
}

impl PluginCodec {
    fn new(plugin: &Arc<Plugin>, framing: &Framing) -> Self {
        let pairing = match framing.pairing {
            metaflow_plugin_sdk::Pairing::Id => Pairing::Id,
            metaflow_plugin_sdk::Pairing::ReusedId => Pairing::ReusedId,
            metaflow_plugin_sdk::Pairing::Order => Pairing::Order,
        };
        let (head_max, state) = (framing.head_bytes, vec![0; framing.state_bytes].into());
        let (plugin, frames_left) = (Arc::clone(plugin), FRAMES_PER_SEGMENT);
        Self { plugin, pairing, head_max, state, is_after_loss: [false; 2], frames_left }
    }

    fn head<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        &bytes[..bytes.len().min(self.head_max)]
    }
}

impl Codec for PluginCodec {
    fn head_max(&self) -> usize {
        self.head_max
    }

    fn pairing(&self) -> Pairing {
        self.pairing
    }

    fn measure(&self, Probe { bytes, from_client, scrutiny }: Probe<'_>) -> Option<Step> {
        if bytes.is_empty() {
            return None;
        }
        if self.frames_left == 0 {
            return Some(Step::Lost);
        }
        let flags = bit(flag::FROM_CLIENT, from_client) | (scrutiny as u8) << flag::SCRUTINY_SHIFT;
        let bytes = self.head(bytes);
        let step =
            self.plugin.call(Call::Measure, |input| input.record(flags, &self.state, bytes), output::size);
        step.unwrap_or(Some(Step::Lost))
    }

    fn start_segment(&mut self, segment: &Segment<'_>) {
        self.frames_left = FRAMES_PER_SEGMENT + segment.payload.len() / BYTES_PER_FRAME_MIN;
    }

    fn frame(&mut self, config: &Config, frame: &Frame<'_>, out: &mut Vec<Message>) -> Option<()> {
        self.frames_left = self.frames_left.saturating_sub(1);
        let is_after_loss = std::mem::take(&mut self.is_after_loss[usize::from(frame.from_client)]);
        let flags = bit(flag::FROM_CLIENT, frame.from_client)
            | bit(flag::WHOLE, frame.is_whole())
            | bit(flag::AFTER_LOSS, is_after_loss);
        let (messages, state) = self.plugin.call(
            Call::Parse,
            |input| input.record(flags, &self.state, frame.bytes),
            |output| output::messages(config, frame, self.state.len(), output),
        )?;
        if let Some(state) = state {
            self.state = state;
        }
        for mut message in messages {
            if self.plugin.protocol == L7Protocol::Custom
                && let Message::Request(Request { texts, .. }) | Message::Response(Response { texts, .. }) =
                    &mut message
            {
                texts.set(Text::RequestDomain, &self.plugin.name);
            }
            out.push(message);
        }
        Some(())
    }

    fn lose_sync(&mut self, from_client: bool, _: &mut Vec<Message>) {
        self.is_after_loss[usize::from(from_client)] = true;
    }

    fn is_withdrawn(&self) -> bool {
        !self.plugin.is_active()
    }
}

fn bit(flag: u8, is_set: bool) -> u8 {
    if is_set { flag } else { 0 }
}

/// Parses datagrams, each of which holds whole frames.
struct Datagrams(PluginCodec);

impl Parser for Datagrams {
    fn parse(&mut self, ctx: &Context<'_>, segment: &Segment<'_>, out: &mut Vec<Message>) -> Progress {
        if self.0.is_withdrawn() {
            return Progress::DetectAgain;
        }
        self.0.start_segment(segment);
        let from_client = segment.direction == Direction::ToServer;
        let (mut bytes, time) = (segment.payload, segment.timestamp);
        while !bytes.is_empty() {
            let probe = Probe { bytes, from_client, scrutiny: Scrutiny::Resync };
            let Some(Step::Take(length)) = self.0.measure(probe) else {
                self.0.lose_sync(from_client, out);
                out.push(Message::Lost);
                break;
            };
            let frame;
            (frame, bytes) = bytes.split_at(length.min(bytes.len() as u64) as usize);
            let captured = frame.len() as u64;
            let envelope =
                Envelope { start_time: time, end_time: time, length, captured, ..Envelope::default() };
            self.0.frame(ctx.config, &Frame { bytes: self.0.head(frame), from_client, envelope }, out);
        }
        Progress::Continue
    }

    fn finish(&mut self, _: &Context<'_>, _: &mut Vec<Message>) {}
}
