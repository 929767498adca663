//! The binary interface between the agent and a module, shared by both. Plugins in Rust need not use it.
//!
//! A module imports nothing, and exports its `memory` and three functions:
//!
//! * `metaflow_abi_version() -> i32` returns [`VERSION`].
//! * `metaflow_buffer() -> i32` returns the address of [`INPUT_BYTES_MAX`] bytes for the input, which are
//!   followed by [`OUTPUT_BYTES_MAX`] bytes for the output.
//! * `metaflow_call(call: i32, input_length: i32) -> i32` runs a [`Call`] and returns the output's length.
//!
//! Input and output are sequences of records. A record is a [`tag`] byte, the lengths of its two byte strings
//! `a` and `b` as 16-bit integers, and then those strings. All integers are little-endian.

use crate::Reader;

/// Changes whenever existing modules or agents would misunderstand each other.
pub const VERSION: u32 = 1;
pub const INPUT_BYTES_MAX: usize = 32 << 10;
pub const OUTPUT_BYTES_MAX: usize = 16 << 10;
/// Maximum number of bytes examined per frame. The agent buffers them for each connection.
pub const HEAD_BYTES_MAX: usize = 16 << 10;
/// Maximum state per connection.
pub const STATE_BYTES_MAX: usize = 1 << 10;
/// Maximum number of messages per frame.
pub const MESSAGES_MAX: usize = 16;
/// Number of bytes of each HTTP body that enrichers see. The agent does not always capture more.
pub const BODY_BYTES_MAX: usize = 2 << 10;
/// Maximum number of plugins on an agent.
pub const PLUGINS_MAX: usize = 16;
pub const RECORD_HEADER_BYTES: usize = 5;
const NAME_BYTES_MAX: usize = 32;
const PORTS_MAX: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// No input. Returns one [`tag::PROTOCOL`] or [`tag::ENRICHER`].
    Describe = 0,
    /// Takes a frame record; see [`flag`]. Returns a [`tag::SIZE`], or nothing if more bytes are needed.
    Measure = 1,
    /// Takes a frame record. Returns messages, each followed by its fields, and optionally a [`tag::STATE`].
    Parse = 2,
    /// Takes [`tag::TARGET_AND_METHOD`], [`tag::HOST_AND_CODE`], [`tag::BODIES`] and then headers. Returns
    /// fields.
    Enrich = 3,
}

/// The tag of a frame record is a set of these bits. `a` is the connection's state and `b` the frame.
pub mod flag {
    pub const FROM_CLIENT: u8 = 1;
    pub const WHOLE: u8 = 2;
    pub const AFTER_LOSS: u8 = 4;
    /// The two bits from here hold the [`Scrutiny`](crate::Scrutiny).
    pub const SCRUTINY_SHIFT: u8 = 3;
}

/// The types of records, with the contents of `a` and `b`.
pub mod tag {
    /// The name, and the [`Framing`](super::Framing): flags (1 TCP, 2 UDP), pairing, head and state sizes
    /// (16 bits each), and ports (16 bits each).
    pub const PROTOCOL: u8 = 1;
    /// The name.
    pub const ENRICHER: u8 = 2;
    /// The frame's size (32 bits), or 0 if there is no frame.
    pub const SIZE: u8 = 3;
    /// The connection's new state.
    pub const STATE: u8 = 4;

    /// The ID (64 bits).
    pub const REQUEST: u8 = 16;
    /// The ID (64 bits).
    pub const RESPONSE: u8 = 17;
    pub const ONE_WAY: u8 = 18;

    // The methods of `Fields` with these names describe the contents.
    pub const OPERATION: u8 = 32;
    pub const CALL: u8 = 33;
    pub const TARGET: u8 = 34;
    pub const ENDPOINT: u8 = 35;
    pub const ATTRIBUTE: u8 = 36;
    /// The key, and the value (64 bits, signed).
    pub const NUMBER: u8 = 37;
    pub const HEADER: u8 = 38;
    pub const TRACE_ID: u8 = 39;
    /// The status (8 bits), and the code (32 bits, signed).
    pub const STATUS: u8 = 40;
    pub const EXCEPTION: u8 = 41;
    pub const LONG_POLL: u8 = 42;
    /// A byte count (32 bits).
    pub const EARLIER_BYTES: u8 = 43;

    pub const TARGET_AND_METHOD: u8 = 64;
    /// The host, and the response code (32 bits, signed) followed by 1 for gRPC or else 0.
    pub const HOST_AND_CODE: u8 = 65;
    /// The start of the request's and of the response's body.
    pub const BODIES: u8 = 66;
    /// Name and value.
    pub const REQUEST_HEADER: u8 = 67;
    pub const RESPONSE_HEADER: u8 = 68;
}

/// The tag, `a` and `b`.
pub type Record<'a> = (u8, &'a [u8], &'a [u8]);

/// Reads the next record. Returns `None` if it is incomplete.
#[inline]
pub fn read_record<'a>(reader: &mut Reader<'a>) -> Option<Record<'a>> {
    let [tag, a_low, a_high, b_low, b_high] = reader.array()?;
    let a = reader.bytes(u16::from_le_bytes([a_low, a_high]).into())?;
    Some((tag, a, reader.bytes(u16::from_le_bytes([b_low, b_high]).into())?))
}

/// Writes records to a buffer. Once one does not fit, it and all later ones are dropped.
#[derive(Debug)]
pub struct Writer<'a> {
    buffer: &'a mut [u8],
    length: usize,
    is_full: bool,
}

impl<'a> Writer<'a> {
    #[inline]
    pub fn new(buffer: &'a mut [u8]) -> Self {
        Self { buffer, length: 0, is_full: false }
    }

    pub fn record(&mut self, tag: u8, a: &[u8], b: &[u8]) {
        self.is_full = self.is_full || self.try_record(tag, a, b).is_none();
    }

    /// The number of bytes written.
    #[inline]
    pub fn length(&self) -> usize {
        self.length
    }

    pub(crate) fn close(&mut self) {
        self.is_full = true;
    }

    fn try_record(&mut self, tag: u8, a: &[u8], b: &[u8]) -> Option<()> {
        let [a_low, a_high] = u16::try_from(a.len()).ok()?.to_le_bytes();
        let [b_low, b_high] = u16::try_from(b.len()).ok()?.to_le_bytes();
        let end = self.length + RECORD_HEADER_BYTES + a.len() + b.len();
        let (header, strings) = self.buffer.get_mut(self.length..end)?.split_first_chunk_mut()?;
        *header = [tag, a_low, a_high, b_low, b_high];
        let (first, second) = strings.split_at_mut_checked(a.len())?;
        first.copy_from_slice(a);
        second.copy_from_slice(b);
        self.length = end;
        Some(())
    }
}

/// What a module says about itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Manifest<'a> {
    pub name: &'a str,
    /// `None` for an enricher.
    pub framing: Option<Framing>,
}

/// The constants of a [`Protocol`](crate::Protocol).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Framing {
    pub is_tcp: bool,
    pub is_udp: bool,
    pub pairing: crate::Pairing,
    pub head_bytes: usize,
    pub state_bytes: usize,
    /// Unused entries are 0.
    pub ports: [u16; PORTS_MAX],
}

impl<'a> Manifest<'a> {
    /// Validates the output of [`Call::Describe`].
    pub fn decode(output: &'a [u8]) -> Result<Self, &'static str> {
        let (tag, name, framing) = read_record(&mut Reader::new(output)).ok_or("it is incomplete")?;
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
        let name = core::str::from_utf8(name)
            .ok()
            .filter(|name| (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed))
            .ok_or("the name must have 1 to 32 letters, digits, -, _, . and /")?;
        match tag {
            tag::ENRICHER => Ok(Self { name, framing: None }),
            tag::PROTOCOL => Ok(Self { name, framing: Some(Framing::decode(framing)?) }),
            _ => Err("it describes neither a protocol nor an enricher"),
        }
    }
}

impl Framing {
    fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        use crate::Pairing;
        let (&[flags, pairing, head_low, head_high, state_low, state_high], list) =
            bytes.split_first_chunk().ok_or("it is incomplete")?;
        let pairing = *[Pairing::Id, Pairing::ReusedId, Pairing::Order]
            .get(usize::from(pairing))
            .ok_or("the pairing is unknown")?;
        let head_bytes = u16::from_le_bytes([head_low, head_high]).into();
        let state_bytes = u16::from_le_bytes([state_low, state_high]).into();
        let (list, odd) = list.as_chunks();
        let checks = [
            ((1..=3).contains(&flags), "a protocol must use TCP, UDP or both"),
            ((16..=HEAD_BYTES_MAX).contains(&head_bytes), "HEAD_BYTES must be between 16 and 16384"),
            (state_bytes <= STATE_BYTES_MAX, "STATE_BYTES must be at most 1024"),
            (odd.is_empty() && list.len() <= PORTS_MAX, "a protocol can have at most 16 ports"),
        ];
        if let Some((_, problem)) = checks.into_iter().find(|(is_valid, _)| !is_valid) {
            return Err(problem);
        }
        let ports = core::array::from_fn(|at| list.get(at).copied().map_or(0, u16::from_le_bytes));
        Ok(Self { is_tcp: flags & 1 != 0, is_udp: flags & 2 != 0, pairing, head_bytes, state_bytes, ports })
    }
}
