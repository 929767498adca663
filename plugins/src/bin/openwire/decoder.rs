//! Reads OpenWire's primitives and small objects. The tight encoding moves all flags of a command into a bit
//! string at its start; the loose one has a byte for each.

use metaflow_plugin_sdk::Reader;

use crate::destinations::Destinations;

/// Bits of an offer's first byte. The second is the protocol version.
const IS_KNOWN: u8 = 1;
const IS_TIGHT: u8 = 2;
const IS_CACHED: u8 = 4;
/// A message ID contains a producer ID, and a transaction ID a connection ID.
const DEPTH_MAX: u8 = 2;

#[derive(Clone, Copy)]
pub struct Format {
    is_tight: bool,
    is_cached: bool,
    version: u8,
}

impl Format {
    /// Reads a side's `WireFormatInfo`.
    pub fn offer(mut reader: Reader<'_>) -> Option<[u8; 2]> {
        let (_magic, version) = (reader.u64()?, reader.u32()?);
        let has =
            |option: &[u8], bit| u8::from(reader.rest().windows(option.len()).any(|at| at == option)) * bit;
        let options =
            has(b"TightEncodingEnabled\x01\x01", IS_TIGHT) | has(b"CacheEnabled\x01\x01", IS_CACHED);
        Some([IS_KNOWN | options, version.min(255) as u8])
    }

    /// Options apply if both sides offer them. Without the offers, this goes by the defaults of the clients:
    /// a loose command starts with the high byte of its ID, and a tight one with the length of its flags.
    pub fn negotiate(offers: [u8; 4], command: &[u8]) -> Self {
        let [server, server_version, client, client_version] = offers;
        let both = server & client;
        if both & IS_KNOWN == 0 {
            let is_tight = command.first() != Some(&0);
            return Self { is_tight, is_cached: is_tight, version: 12 };
        }
        let version = server_version.min(client_version);
        Self { is_tight: both & IS_TIGHT != 0, is_cached: both & IS_CACHED != 0, version }
    }
}

#[derive(Clone, Copy)]
pub enum Destination<'a> {
    Named(&'a [u8]),
    /// An index into the sender's cache of objects, which may also be that of another kind of object.
    Cached(u16),
}

pub struct Decoder<'a, 's> {
    pub reader: Reader<'a>,
    pub destinations: Destinations<'s>,
    format: Format,
    flags: &'a [u8],
    next_flag: usize,
    depth: u8,
}

impl<'a, 's> Decoder<'a, 's> {
    /// Starts after a command's type.
    pub fn new(mut reader: Reader<'a>, format: Format, destinations: Destinations<'s>) -> Option<Self> {
        let flags = if format.is_tight { flags(&mut reader)? } else { &[] };
        Some(Self { reader, destinations, format, flags, next_flag: 0, depth: 0 })
    }

    pub fn flag(&mut self) -> Option<bool> {
        if !self.format.is_tight {
            return Some(self.reader.u8()? != 0);
        }
        let at = self.next_flag;
        self.next_flag += 1;
        Some(self.flags.get(at / 8)? >> (at % 8) & 1 != 0)
    }

    pub fn skip_long(&mut self) -> Option<()> {
        let size = match self.format.is_tight.then(|| Some((self.flag()?, self.flag()?))) {
            None | Some(Some((true, true))) => 8,
            Some(Some((true, false))) => 4,
            Some(Some((false, true))) => 2,
            Some(Some((false, false))) => 0,
            Some(None) => return None,
        };
        self.reader.bytes(size).map(drop)
    }

    pub fn string(&mut self) -> Option<&'a [u8]> {
        if !self.flag()? {
            return Some(&[]);
        }
        if self.format.is_tight {
            let _is_ascii = self.flag()?;
        }
        self.reader.prefixed_u16()
    }

    pub fn bytes(&mut self) -> Option<&'a [u8]> {
        if self.flag()? { self.reader.prefixed_u32() } else { Some(&[]) }
    }

    /// Reads up to the first field of a nested message, after the flag that says that it is present.
    pub fn enter_message(&mut self) -> Option<()> {
        let _kind = self.reader.u8()?;
        // It may be embedded as a whole command, with flags of its own.
        if self.format.is_tight && self.flag()? {
            let (_length, _kind) = (self.reader.u32()?, self.reader.u8()?);
            (self.flags, self.next_flag) = (flags(&mut self.reader)?, 0);
        }
        let (_id, _awaits_response) = (self.reader.u32()?, self.flag()?);
        Some(())
    }

    /// Reads an object that the sender may have cached.
    pub fn cached(&mut self) -> Option<Option<Destination<'a>>> {
        if !self.format.is_cached {
            return Some(self.nested()?.map(Destination::Named));
        }
        let (is_new, index) = (self.flag()?, self.reader.u16()?);
        if !is_new {
            return Some(Some(Destination::Cached(index)));
        }
        let name = self.nested()?;
        self.destinations.define(index, name);
        Some(name.map(Destination::Named))
    }

    /// Reads an ID or a destination, and returns the latter's name.
    pub fn nested(&mut self) -> Option<Option<&'a [u8]>> {
        if !self.flag()? {
            return Some(None);
        }
        if self.depth == DEPTH_MAX {
            return None;
        }
        self.depth += 1;
        let name = self.object();
        self.depth -= 1;
        name
    }

    pub fn resolve(&self, destination: Destination<'a>) -> Option<&[u8]> {
        match destination {
            Destination::Named(name) => Some(name),
            Destination::Cached(index) => self.destinations.get(index),
        }
    }

    fn object(&mut self) -> Option<Option<&'a [u8]>> {
        let longs = match self.reader.u8()? {
            100..=103 => return self.string().map(Some),
            // A message ID.
            110 => {
                if self.format.version >= 10 {
                    let _text = self.string()?;
                }
                self.cached().map(|_producer| 2)?
            }
            // Local and XA transaction IDs.
            111 => self.skip_long().and_then(|()| self.cached()).map(|_connection| 0)?,
            112 => (self.reader.u32()?, self.bytes()?, self.bytes().map(|_branch| 0)?).2,
            // The IDs of connections and brokers, of sessions, and of consumers and producers.
            120 | 124 => self.string().map(|_| 0)?,
            121 => self.string().map(|_| 1)?,
            122 | 123 => self.string().map(|_| 2)?,
            _ => return None,
        };
        (0..longs).try_for_each(|_| self.skip_long()).map(|()| None)
    }
}

fn flags<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
    let length = match reader.u8()? {
        0xc0 => reader.u8()?.into(),
        0x80 => reader.u16()?,
        length => length.into(),
    };
    reader.bytes(length.into())
}
