//! Parses the names, questions and records in DNS messages.

use std::borrow::Cow;
use std::fmt::Write;
use std::net::{Ipv4Addr, Ipv6Addr};

use crate::parser::reader::Reader;
use crate::parser::text::ELLIPSIS;

/// Maximum name length (RFC 1035).
const NAME_MAX: usize = 255;
/// Maximum number of compression pointers in a name. Encoders need one or two; more indicate a loop or an
/// attack.
const POINTERS_MAX: usize = 16;
/// Maximum number of bytes shown from a TXT record.
const TXT_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Question {
    pub(super) name: String,
    pub(super) kind: u16,
}

/// Reads the questions and records of a message.
pub(super) struct RecordReader<'a> {
    /// The whole message, which compressed names point into.
    message: &'a [u8],
    reader: Reader<'a>,
}

impl<'a> RecordReader<'a> {
    pub(super) fn new(message: &'a [u8], at: usize) -> Self {
        Self { message, reader: Reader::at(message, at) }
    }

    /// Reads a question with a known class.
    pub(super) fn question(&mut self) -> Option<Question> {
        let name = self.name()?;
        let kind = self.reader.u16_be()?;
        // mDNS uses the top bit of the class to request a unicast response.
        let class = self.reader.u16_be()? & 0x7fff;
        (matches!(class, 1 | 3 | 4 | 254 | 255) && kind != 0).then_some(Question { name, kind })
    }

    /// Appends a record as `TYPE=value TTL=n`. Option and signature records are skipped.
    pub(super) fn record(&mut self, out: &mut String) -> Option<()> {
        self.name()?;
        let (kind, _class, ttl) = (self.reader.u16_be()?, self.reader.u16_be()?, self.reader.u32_be()?);
        let data = Self { message: self.message, reader: Reader::new(self.reader.prefixed_u16_be()?) };
        if let Some(value) = data.value(kind) {
            let separator = if out.is_empty() { "" } else { "; " };
            // Writing to a string cannot fail.
            write!(out, "{separator}{}={value} TTL={ttl}", type_name(kind)).ok()?;
        }
        Some(())
    }

    /// Formats the data of a record.
    fn value(mut self, kind: u16) -> Option<String> {
        let data = &mut self.reader;
        Some(match kind {
            1 => Ipv4Addr::from(data.array::<4>()?).to_string(),
            28 => Ipv6Addr::from(data.array::<16>()?).to_string(),
            2 | 5 | 6 | 12 | 39 => self.name()?,
            15 => format!("{} {}", data.u16_be()?, self.name()?),
            33 => format!("{} {} {} {}", data.u16_be()?, data.u16_be()?, data.u16_be()?, self.name()?),
            16 => {
                let size = usize::from(data.u8()?).min(data.rest().len());
                let mut value = printable(data.bytes(size.min(TXT_MAX))?);
                value.extend((size > TXT_MAX).then_some(ELLIPSIS));
                value
            }
            _ => return None,
        })
    }

    /// Reads a compressed name without its trailing dot. Names are case-insensitive and some resolvers
    /// randomize case as a security measure, so the result is lowercased.
    fn name(&mut self) -> Option<String> {
        let mut name = String::new();
        let (mut labels, mut pointers) = (self.reader, 0);
        while name.len() <= NAME_MAX && pointers <= POINTERS_MAX {
            match labels.u8()? {
                0 => {
                    if pointers == 0 {
                        self.reader = labels;
                    }
                    name.make_ascii_lowercase();
                    return Some(name);
                }
                size @ 1..=63 => {
                    if !name.is_empty() {
                        name.push('.');
                    }
                    push_printable(&mut name, labels.bytes(size.into())?);
                }
                high @ 192..=255 => {
                    let offset = u16::from_be_bytes([high & 0x3f, labels.u8()?]);
                    if pointers == 0 {
                        self.reader = labels;
                    }
                    pointers += 1;
                    labels = Reader::at(self.message, offset.into());
                }
                _ => return None,
            }
        }
        None
    }
}

fn printable(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    push_printable(&mut text, bytes);
    text
}

fn push_printable(text: &mut String, bytes: &[u8]) {
    text.extend(bytes.iter().map(|byte| if byte.is_ascii_graphic() { char::from(*byte) } else { '?' }));
}

/// Name of a record type; `TYPE<n>` (RFC 3597) for unknown ones.
pub(super) fn type_name(kind: u16) -> Cow<'static, str> {
    Cow::Borrowed(match kind {
        1 => "A",
        2 => "NS",
        5 => "CNAME",
        6 => "SOA",
        12 => "PTR",
        13 => "HINFO",
        15 => "MX",
        16 => "TXT",
        28 => "AAAA",
        33 => "SRV",
        35 => "NAPTR",
        39 => "DNAME",
        41 => "OPT",
        43 => "DS",
        44 => "SSHFP",
        46 => "RRSIG",
        47 => "NSEC",
        48 => "DNSKEY",
        50 => "NSEC3",
        52 => "TLSA",
        64 => "SVCB",
        65 => "HTTPS",
        251 => "IXFR",
        252 => "AXFR",
        255 => "ANY",
        256 => "URI",
        257 => "CAA",
        _ => return Cow::Owned(format!("TYPE{kind}")),
    })
}
