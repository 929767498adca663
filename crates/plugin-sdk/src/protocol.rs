//! Plugins that parse a protocol. As for built-in parsers, the agent reassembles the head of each frame,
//! skips the rest, resynchronizes after lost bytes, and matches responses with requests.

use crate::Fields;
use crate::abi::{self, Call, MESSAGES_MAX, RECORD_HEADER_BYTES, Writer, flag, tag};

/// A protocol whose messages consist of frames. Export it with [`export_protocol!`](crate::export_protocol).
pub trait Protocol {
    /// Identifies the plugin, and its rows in queries.
    const NAME: &str;
    /// Well-known server ports, on which detection uses [`Scrutiny::KnownPort`].
    const PORTS: &[u16] = &[];
    const TCP: bool = true;
    const UDP: bool = false;
    const PAIRING: Pairing = Pairing::Id;
    /// Number of bytes examined per frame, up to 16 KiB.
    const HEAD_BYTES: usize = 4096;
    /// Size of each connection's state, up to 1 KiB. It starts as zeros.
    const STATE_BYTES: usize = 0;

    /// Returns the size of the frame that starts here, or `None` if more bytes are needed. This also detects
    /// the protocol, so it must reject all other traffic.
    fn measure(probe: &Probe<'_>) -> Option<Size>;

    /// Reports the messages in a frame. The result is ignored; it only allows `?`.
    fn parse(frame: &Frame<'_>, state: &mut [u8], out: &mut Messages<'_>) -> Option<()>;
}

/// How responses are matched to requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pairing {
    Id = 0,
    /// By ID, where a request ends an earlier one with the same ID.
    ReusedId = 1,
    /// In request order. IDs are ignored.
    Order = 2,
}

/// How much evidence a frame needs. Each level should accept a subset of the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scrutiny {
    /// The previous frame ended here.
    InSync = 0,
    /// The protocol is known, but the bytes may be in the middle of a frame.
    Resync = 1,
    /// Detection on one of [`Protocol::PORTS`].
    KnownPort = 2,
    /// Detection by content alone.
    AnyPort = 3,
}

/// Bytes that may start a frame.
#[derive(Debug, Clone, Copy)]
pub struct Probe<'a> {
    pub bytes: &'a [u8],
    /// Detection tries both values, to find out which side is the client.
    pub from_client: bool,
    pub scrutiny: Scrutiny,
    pub state: &'a [u8],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Size {
    /// A frame of this many bytes, including its header.
    Frame(u32),
    Invalid,
}

impl Size {
    pub fn if_valid(is_valid: bool, bytes: u32) -> Self {
        if is_valid { Self::Frame(bytes) } else { Self::Invalid }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Frame<'a> {
    /// At most [`Protocol::HEAD_BYTES`], and fewer if the capture is truncated.
    pub bytes: &'a [u8],
    pub from_client: bool,
    /// Whether `bytes` is the entire frame.
    pub is_whole: bool,
    /// Whether bytes were lost in this direction since the previous frame.
    pub is_after_loss: bool,
}

/// The messages in a frame. Any after the sixteenth are dropped.
#[derive(Debug)]
pub struct Messages<'a> {
    fields: Fields<'a>,
    count: usize,
}

impl<'a> Messages<'a> {
    /// Reports a request that awaits a response. Requests from the server are ignored.
    pub fn request(&mut self, id: impl Into<u64>) -> &mut Fields<'a> {
        self.begin(tag::REQUEST, &id.into().to_le_bytes())
    }

    /// Reports a response, which is successful by default. Responses from the client are ignored.
    pub fn response(&mut self, id: impl Into<u64>) -> &mut Fields<'a> {
        self.begin(tag::RESPONSE, &id.into().to_le_bytes())
    }

    /// Reports a message from either side that has no response.
    pub fn one_way(&mut self) -> &mut Fields<'a> {
        self.begin(tag::ONE_WAY, b"")
    }

    fn begin(&mut self, tag: u8, id: &[u8]) -> &mut Fields<'a> {
        self.count += 1;
        if self.count > MESSAGES_MAX {
            self.fields.0.close();
        }
        self.fields.0.record(tag, id, b"");
        &mut self.fields
    }
}

/// Runs a [`Call`] and returns the length of its output.
pub fn serve<P: Protocol>(call: u32, input: &mut [u8], output: &mut [u8]) -> usize {
    if call == Call::Describe as u32 {
        return describe::<P>(Writer::new(output));
    }
    let Some(([flags, ..], strings)) = input.split_first_chunk_mut::<RECORD_HEADER_BYTES>() else { return 0 };
    let Some((state, bytes)) = strings.split_at_mut_checked(P::STATE_BYTES) else { return 0 };
    let from_client = *flags & flag::FROM_CLIENT != 0;
    if call == Call::Measure as u32 {
        let scrutiny = match *flags >> flag::SCRUTINY_SHIFT {
            0 => Scrutiny::InSync,
            1 => Scrutiny::Resync,
            2 => Scrutiny::KnownPort,
            _ => Scrutiny::AnyPort,
        };
        let Some(size) = P::measure(&Probe { bytes, from_client, scrutiny, state }) else { return 0 };
        let size = if let Size::Frame(size) = size { size } else { 0 };
        let mut writer = Writer::new(output);
        writer.record(tag::SIZE, &size.to_le_bytes(), b"");
        return writer.length();
    }
    let (is_whole, is_after_loss) = (*flags & flag::WHOLE != 0, *flags & flag::AFTER_LOSS != 0);
    // The state must fit, however many fields there are.
    let capacity = output.len().saturating_sub(RECORD_HEADER_BYTES + abi::STATE_BYTES_MAX);
    let mut messages = Messages { fields: Fields(Writer::new(&mut output[..capacity])), count: 0 };
    P::parse(&Frame { bytes, from_client, is_whole, is_after_loss }, state, &mut messages);
    let length = messages.fields.0.length();
    let mut writer = Writer::new(output.get_mut(length..).unwrap_or_default());
    if P::STATE_BYTES > 0 {
        writer.record(tag::STATE, state, b"");
    }
    length + writer.length()
}

fn describe<P: Protocol>(mut writer: Writer<'_>) -> usize {
    let saturated = |bytes: usize| u16::try_from(bytes).unwrap_or(u16::MAX).to_le_bytes();
    // It has room for more ports than are allowed, so that the agent can say what is wrong.
    let mut words = [[0; 2]; 32];
    words[0] = [u8::from(P::TCP) | u8::from(P::UDP) << 1, P::PAIRING as u8];
    (words[1], words[2]) = (saturated(P::HEAD_BYTES), saturated(P::STATE_BYTES));
    for (word, port) in words[3..].iter_mut().zip(P::PORTS) {
        *word = port.to_le_bytes();
    }
    let used = words.get(..3 + P::PORTS.len()).unwrap_or(&words);
    writer.record(tag::PROTOCOL, P::NAME.as_bytes(), used.as_flattened());
    writer.length()
}
