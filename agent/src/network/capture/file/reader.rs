//! Reads the packets of a pcap or pcapng stream with `pcap-parser`, and converts their timestamps.

use std::io::{self, BufRead};

use pcap_parser::traits::{PcapNGPacketBlock as _, PcapReaderIterator};
use pcap_parser::{Block, InterfaceDescriptionBlock, PcapBlockOwned, PcapError};

use crate::network::packet::LinkType;

/// The initial buffer size, which fits a frame with segmentation offload.
const BUFFER_BYTES: usize = 128 << 10;
/// No link carries larger frames, so a longer record means that the file is corrupt.
const RECORD_BYTES_MAX: usize = 16 << 20;
/// More interfaces per section than any host has; a file with more is corrupt.
const INTERFACES_MAX: usize = 65_536;
/// The pcapng block type of obsolete packet blocks, which `pcap-parser` does not decode.
const OBSOLETE_PACKET: u32 = 2;

/// One packet's metadata; its bytes are in [`Reader::data`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Record {
    /// Unix time in microseconds; 0 if the file has none.
    pub(super) timestamp: u64,
    pub(super) interface_index: u32,
    pub(super) link: LinkType,
    pub(super) wire_length: u32,
}

/// Why a file could not be parsed.
#[derive(Debug)]
pub(super) enum ParseError {
    Invalid(String),
    Io(io::Error),
}

pub(super) struct Reader {
    blocks: Box<dyn PcapReaderIterator + Send>,
    buffer_bytes: usize,
    section: Section,
}

/// The state of a pcapng section. A pcap file is one section with one interface.
#[derive(Default)]
struct Section {
    interfaces: Vec<Interface>,
    /// The last packet's bytes.
    data: Vec<u8>,
}

#[derive(Clone, Copy)]
struct Interface {
    link: LinkType,
    /// Maximum bytes captured per packet; 0 means no limit.
    snap_length: u32,
    ticks_per_second: u64,
    offset_s: i64,
}

impl Reader {
    /// Detects the format from the file header.
    pub(super) fn new(mut input: impl BufRead + Send + 'static) -> Result<Self, ParseError> {
        // The library discards the cause of an I/O error, such as the path being a directory.
        input.fill_buf().map_err(ParseError::Io)?;
        let blocks = pcap_parser::create_reader(BUFFER_BYTES, input).map_err(|error| match error {
            PcapError::Eof | PcapError::Incomplete(_) => invalid("file ends inside the file header"),
            error => error.into(),
        })?;
        Ok(Self { blocks, buffer_bytes: BUFFER_BYTES, section: Section::default() })
    }

    /// Reads the next packet; `None` at a clean end of file.
    pub(super) fn next(&mut self) -> Result<Option<Record>, ParseError> {
        loop {
            match self.blocks.next() {
                Ok((length, block)) => {
                    let record = self.section.read(block)?;
                    self.blocks.consume_noshift(length);
                    if record.is_some() {
                        return Ok(record);
                    }
                }
                Err(PcapError::Eof) => return Ok(None),
                Err(PcapError::Incomplete(1..)) => self.blocks.refill()?,
                Err(PcapError::Incomplete(0) | PcapError::BufferTooSmall) => {
                    self.buffer_bytes *= 2;
                    if self.buffer_bytes > RECORD_BYTES_MAX {
                        return Err(invalid("record larger than 16 MiB"));
                    }
                    self.blocks.grow(self.buffer_bytes);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// The bytes of the packet that [`Self::next`] returned last.
    pub(super) fn data(&self) -> &[u8] {
        &self.section.data
    }
}

impl Section {
    /// Returns the block's packet, if it has one.
    fn read(&mut self, block: PcapBlockOwned<'_>) -> Result<Option<Record>, ParseError> {
        match block {
            PcapBlockOwned::LegacyHeader(header) => self.interfaces.push(Interface {
                // The upper bits indicate whether frames end with a link-layer checksum.
                link: LinkType::from_file(header.network.0 as u16),
                snap_length: 0,
                ticks_per_second: if header.is_nanosecond_precision() { 1_000_000_000 } else { 1_000_000 },
                offset_s: 0,
            }),
            PcapBlockOwned::Legacy(packet) => {
                let seconds = u64::from(packet.ts_sec) * self.interface(0)?.ticks_per_second;
                return self.packet(
                    0,
                    Some(seconds + u64::from(packet.ts_usec)),
                    packet.data,
                    packet.origlen,
                );
            }
            PcapBlockOwned::NG(Block::SectionHeader(_)) => self.interfaces.clear(),
            PcapBlockOwned::NG(Block::InterfaceDescription(interface)) => self.add_interface(&interface)?,
            PcapBlockOwned::NG(Block::EnhancedPacket(packet)) => {
                let ticks = u64::from(packet.ts_high) << 32 | u64::from(packet.ts_low);
                return self.packet(packet.if_id, Some(ticks), packet.packet_data(), packet.origlen);
            }
            PcapBlockOwned::NG(Block::SimplePacket(packet)) => {
                // The block has no captured length, so only the interface's limit excludes its padding.
                let (data, limit) = (packet.packet_data(), self.interface(0)?.snap_length as usize);
                let data = data.get(..limit).filter(|_| limit > 0).unwrap_or(data);
                return self.packet(0, None, data, packet.origlen);
            }
            PcapBlockOwned::NG(block)
                if [block.magic(), block.magic().swap_bytes()].contains(&OBSOLETE_PACKET) =>
            {
                return Err(invalid("obsolete packet block (convert the file with editcap)"));
            }
            PcapBlockOwned::NG(_) => {}
        }
        Ok(None)
    }

    fn add_interface(&mut self, block: &InterfaceDescriptionBlock<'_>) -> Result<(), ParseError> {
        if self.interfaces.len() == INTERFACES_MAX {
            return Err(invalid("too many interfaces"));
        }
        // `ts_resolution` rejects powers of two, which the high bit selects.
        let base: u64 = if block.if_tsresol & 0x80 == 0 { 10 } else { 2 };
        let ticks_per_second = base.checked_pow((block.if_tsresol & 0x7f).into());
        // The library reads the offset as little-endian, whatever the section's byte order.
        let is_little_endian = block.block_type == pcap_parser::IDB_MAGIC;
        self.interfaces.push(Interface {
            link: LinkType::from_file(block.linktype.0 as u16),
            snap_length: block.snaplen,
            ticks_per_second: ticks_per_second.ok_or_else(|| invalid("invalid timestamp resolution"))?,
            offset_s: if is_little_endian { block.if_tsoffset } else { block.if_tsoffset.swap_bytes() },
        });
        Ok(())
    }

    fn interface(&self, index: u32) -> Result<Interface, ParseError> {
        let known = self.interfaces.get(index as usize).copied();
        known.ok_or_else(|| ParseError::Invalid(format!("undeclared interface {index}")))
    }

    fn packet(
        &mut self,
        interface_index: u32,
        ticks: Option<u64>,
        data: &[u8],
        wire_length: u32,
    ) -> Result<Option<Record>, ParseError> {
        let Interface { link, snap_length: _, ticks_per_second, offset_s } =
            self.interface(interface_index)?;
        let timestamp = ticks.map_or(0, |ticks| {
            let since_offset = i128::from(ticks) * 1_000_000 / i128::from(ticks_per_second);
            u64::try_from((since_offset + i128::from(offset_s) * 1_000_000).max(0)).unwrap_or(u64::MAX)
        });
        data.clone_into(&mut self.data);
        Ok(Some(Record { timestamp, interface_index, link, wire_length: wire_length.max(data.len() as u32) }))
    }
}

impl From<PcapError<&[u8]>> for ParseError {
    fn from(error: PcapError<&[u8]>) -> Self {
        match error {
            PcapError::ReadError => Self::Io(io::Error::other("I/O error")),
            PcapError::HeaderNotRecognized => invalid("no pcap or pcapng header"),
            PcapError::UnexpectedEof => invalid("file ends inside a record"),
            _ => invalid("malformed block"),
        }
    }
}

fn invalid(what: &str) -> ParseError {
    ParseError::Invalid(what.to_owned())
}
