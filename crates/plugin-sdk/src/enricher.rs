//! Plugins that add to what the agent's own parsers report about HTTP and gRPC requests.

use crate::abi::{Call, Writer, read_record, tag};
use crate::{Fields, Reader};

/// Export it with [`export_enricher!`](crate::export_enricher).
pub trait Enricher {
    /// Identifies the plugin.
    const NAME: &str;

    /// Called once for each finished request. It can change the endpoint and the status, and add attributes
    /// and a trace ID. The result is ignored; it only allows `?`.
    fn enrich(exchange: &Exchange<'_>, out: &mut Fields<'_>) -> Option<()>;
}

/// A request and its response, if it had one.
#[derive(Debug, Clone, Copy)]
pub struct Exchange<'a> {
    pub is_grpc: bool,
    /// The HTTP method, or the name of the gRPC method.
    pub method: &'a [u8],
    pub host: &'a [u8],
    /// The path and query, after redaction.
    pub target: &'a [u8],
    /// The HTTP or gRPC status code.
    pub code: i32,
    /// Up to 2 KiB from the start of the body, or of the first gRPC message unless that is compressed.
    pub request_body: &'a [u8],
    pub response_body: &'a [u8],
    headers: Reader<'a>,
}

impl<'a> Exchange<'a> {
    /// Looks up a header, ignoring case. Headers with credentials are never available. In HTTP/2 and gRPC,
    /// only those in `requests.attribute_headers` are.
    pub fn request_header(&self, name: &str) -> Option<&'a [u8]> {
        self.header(tag::REQUEST_HEADER, name)
    }

    /// Like [`Self::request_header`].
    pub fn response_header(&self, name: &str) -> Option<&'a [u8]> {
        self.header(tag::RESPONSE_HEADER, name)
    }

    fn header(&self, wanted: u8, name: &str) -> Option<&'a [u8]> {
        let mut headers = self.headers;
        loop {
            let (tag, found, value) = read_record(&mut headers)?;
            if tag == wanted && found.eq_ignore_ascii_case(name.as_bytes()) {
                return Some(value);
            }
        }
    }

    fn read(input: &'a [u8]) -> Option<Self> {
        let mut reader = Reader::new(input);
        let (_, target, method) = read_record(&mut reader)?;
        let (_, host, outcome) = read_record(&mut reader)?;
        let (_, request_body, response_body) = read_record(&mut reader)?;
        let (code, is_grpc) = outcome.split_first_chunk()?;
        let (code, is_grpc) = (i32::from_le_bytes(*code), is_grpc == [1]);
        Some(Self { is_grpc, method, host, target, code, request_body, response_body, headers: reader })
    }
}

/// Runs a [`Call`] and returns the length of its output.
pub fn serve<E: Enricher>(call: u32, input: &mut [u8], output: &mut [u8]) -> usize {
    let mut fields = Fields(Writer::new(output));
    if call == Call::Describe as u32 {
        fields.0.record(tag::ENRICHER, E::NAME.as_bytes(), b"");
    } else if let Some(exchange) = Exchange::read(input) {
        E::enrich(&exchange, &mut fields);
    }
    fields.0.length()
}
