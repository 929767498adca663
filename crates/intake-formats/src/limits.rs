//! Limits on one request, which bound the memory and time that decoding it takes.

/// Decoding holds the body, its decompressed form and the batch, each within its limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The body or gRPC message as received.
    pub body_bytes_max: usize,
    /// The body after decompression.
    pub decompressed_bytes_max: usize,
    /// The estimated size of the batch. It can be far larger than the body, because formats share strings: a
    /// label is sent once for all buckets of a histogram, for example.
    pub decoded_bytes_max: usize,
    /// Labels of one series or log stream.
    pub labels_max: usize,
    /// The name or value of a label, and the name of a metric.
    pub label_bytes_max: usize,
    /// Attributes of one resource, log record, span, event or link.
    pub attributes_max: usize,
    /// Levels of arrays and maps in an attribute value or a log body.
    pub nesting_max: usize,
}

impl Default for Limits {
    /// The defaults leave a margin over the senders' own: gRPC allows messages of 4 MiB, vmagent sends up to
    /// 8 MiB before compression, and OpenTelemetry SDKs allow 128 attributes.
    fn default() -> Self {
        Self {
            body_bytes_max: 16 << 20,
            decompressed_bytes_max: 32 << 20,
            decoded_bytes_max: 64 << 20,
            labels_max: 128,
            label_bytes_max: 4096,
            attributes_max: 1024,
            nesting_max: 16,
        }
    }
}
