//! What a plugin reports about a message or request.

use crate::abi::{Writer, tag};

/// The agent keeps no more of any string.
const STRING_BYTES_MAX: usize = 1024;

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    Normal = 0,
    ClientError = 1,
    ServerError = 2,
}

/// Sets the columns of a row. The agent redacts and truncates all strings, which need not be UTF-8.
#[derive(Debug)]
pub struct Fields<'a>(pub(crate) Writer<'a>);

impl Fields<'_> {
    /// Sets the request type and the endpoint to the name of a command, such as `publish`.
    pub fn operation(&mut self, name: impl AsRef<[u8]>) -> &mut Self {
        self.add(tag::OPERATION, name.as_ref(), b"")
    }

    /// Describes a remote call. The endpoint becomes `service/method`.
    pub fn call(&mut self, service: impl AsRef<[u8]>, method: impl AsRef<[u8]>) -> &mut Self {
        self.add(tag::CALL, service.as_ref(), method.as_ref())
    }

    /// After [`Self::operation`], sets what it acts on, such as a queue. The name becomes the resource, the
    /// attribute `key` and, without the IDs in it, part of the endpoint.
    pub fn target(&mut self, key: &str, name: impl AsRef<[u8]>) -> &mut Self {
        self.add(tag::TARGET, key.as_bytes(), name.as_ref())
    }

    /// Replaces the endpoint. Metrics are grouped by it, so it must have low cardinality.
    pub fn endpoint(&mut self, name: impl AsRef<[u8]>) -> &mut Self {
        self.add(tag::ENDPOINT, name.as_ref(), b"")
    }

    /// Adds an attribute, unless the value is empty or the key is already set.
    pub fn attribute(&mut self, key: &str, value: impl AsRef<[u8]>) -> &mut Self {
        self.add(tag::ATTRIBUTE, key.as_bytes(), value.as_ref())
    }

    /// Like [`Self::attribute`], for a number.
    pub fn number(&mut self, key: &str, value: i64) -> &mut Self {
        self.add(tag::NUMBER, key.as_bytes(), &value.to_le_bytes())
    }

    /// Offers a header of the message. The agent reads trace contexts such as `traceparent`, and request IDs.
    /// It ignores all others.
    pub fn header(&mut self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> &mut Self {
        self.add(tag::HEADER, name.as_ref(), value.as_ref())
    }

    /// Sets a hexadecimal trace ID from a format that the agent does not know.
    pub fn trace_id(&mut self, id: impl AsRef<[u8]>) -> &mut Self {
        self.add(tag::TRACE_ID, id.as_ref(), b"")
    }

    /// Sets the status and the code of a response.
    pub fn status(&mut self, status: Status, code: i32) -> &mut Self {
        self.add(tag::STATUS, &[status as u8], &code.to_le_bytes())
    }

    /// After [`Self::status`], describes an error. The message may quote data, so the agent keeps only the
    /// words at its start. Either part may be empty.
    pub fn exception(&mut self, name: impl AsRef<[u8]>, message: impl AsRef<[u8]>) -> &mut Self {
        self.add(tag::EXCEPTION, name.as_ref(), message.as_ref())
    }

    /// Marks a request that waits for an event, so that its duration is not latency.
    pub fn long_poll(&mut self) -> &mut Self {
        self.add(tag::LONG_POLL, b"", b"")
    }

    /// Adds the size of the message's earlier frames to that of the current one.
    pub fn earlier_bytes(&mut self, count: u32) -> &mut Self {
        self.add(tag::EARLIER_BYTES, &count.to_le_bytes(), b"")
    }

    fn add(&mut self, tag: u8, a: &[u8], b: &[u8]) -> &mut Self {
        self.0.record(tag, a.get(..STRING_BYTES_MAX).unwrap_or(a), b.get(..STRING_BYTES_MAX).unwrap_or(b));
        self
    }
}
