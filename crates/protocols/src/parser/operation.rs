//! Describes a request or message in the same way for all protocols: operation, target, attributes and trace
//! context, all bounded and redacted.

use std::fmt::Display;
use std::hash::{BuildHasher as _, Hash};

use metaflow_schema::attributes;
use metaflow_schema::enums::ResponseStatus;

use super::text::{NAME_MAX, TEXT_MAX, normalized_parts, shorten, text};
use super::trace::Trace;
use super::trace_headers::{HeaderRole, header_role};
use super::{Envelope, Message, Outcome, Request, Response};
use crate::{Config, Text, Texts, redact};

/// Attribute names from OpenTelemetry's semantic conventions that several protocols use.
pub(crate) mod key {
    pub(crate) const BATCH_MESSAGES: &str = "messaging.batch.message_count";
    pub(crate) const BATCH_OPERATIONS: &str = "db.operation.batch.size";
    pub(crate) const CLIENT_ID: &str = "messaging.client.id";
    pub(crate) const COLLECTION: &str = "db.collection.name";
    pub(crate) const CONSUMER_GROUP: &str = "messaging.consumer.group.name";
    pub(crate) const DESTINATION: &str = "messaging.destination.name";
    pub(crate) const NAMESPACE: &str = "db.namespace";
    pub(crate) const PARTITION: &str = "messaging.destination.partition.id";
    pub(crate) const RPC_METHOD: &str = "rpc.method";
    pub(crate) const RPC_SERVICE: &str = "rpc.service";
}

/// The strings of a message under construction.
pub(crate) struct Operation<'a> {
    pub(crate) config: &'a Config,
    pub(crate) texts: Texts,
    attributes: String,
    trace: Trace,
}

impl<'a> Operation<'a> {
    /// `name` becomes the request type and the endpoint. It is empty for a response.
    pub(crate) fn new(config: &'a Config, name: impl AsRef<[u8]>) -> Self {
        let mut texts = Texts::default();
        for field in [Text::RequestType, Text::Endpoint] {
            texts.set_bytes(field, name.as_ref(), NAME_MAX);
        }
        Self { config, texts, attributes: String::new(), trace: Trace::default() }
    }

    pub(crate) fn set(&mut self, field: Text, value: &[u8]) {
        self.texts.set_bytes(field, value, NAME_MAX);
    }

    /// Sets what the operation acts on, such as a topic or collection. It becomes the resource, an attribute
    /// and, without the IDs in it, part of the endpoint.
    pub(crate) fn target(&mut self, key: &str, name: &[u8]) {
        if name.is_empty() {
            return;
        }
        // Patterns run first, because they may not match the normalized name.
        let name = text(redact::patterns(self.config, name).as_deref().unwrap_or(name), NAME_MAX);
        let endpoint = format!("{} {}", self.texts.request_type(), normalized_parts(&name));
        self.texts.set(Text::Endpoint, &endpoint);
        self.texts.set(Text::RequestResource, &name);
        attributes::add(&mut self.attributes, key, &name);
    }

    /// Like [`Self::target`], for a destination whose name applications build from data.
    pub(crate) fn dynamic_destination(&mut self, name: &[u8]) {
        self.target(key::DESTINATION, redact::name(self.config, name).as_bytes());
    }

    /// Sets the service and method of a remote call. The service may be unknown.
    pub(crate) fn call(&mut self, service: &[u8], method: &[u8]) {
        self.set(Text::RequestType, method);
        let path = if service.is_empty() { method.to_vec() } else { [service, method].join(&b'/') };
        self.set(Text::RequestResource, &path);
        self.set(Text::Endpoint, &path);
        self.attribute(key::RPC_SERVICE, service);
        self.attribute(key::RPC_METHOD, method);
    }

    /// Adds an attribute, unless it is empty or already set.
    pub(crate) fn attribute(&mut self, key: &str, value: &[u8]) {
        let masked = redact::patterns(self.config, value);
        let value = text(masked.as_deref().unwrap_or(value), attributes::VALUE_BYTES_MAX);
        attributes::add(&mut self.attributes, key, &value);
    }

    /// Like [`Self::attribute`], for a value that applications build from data.
    pub(crate) fn dynamic_attribute(&mut self, key: &str, value: &[u8]) {
        self.attribute(key, redact::name(self.config, value).as_bytes());
    }

    pub(crate) fn number(&mut self, key: &str, value: impl Display) {
        attributes::add(&mut self.attributes, key, &value.to_string());
    }

    /// Reads a header if it carries a trace context or a request ID.
    pub(crate) fn header(&mut self, name: &[u8], value: &[u8]) {
        match header_role(self.config, name) {
            Some(HeaderRole::Trace(carrier, rank)) => self.trace.add(&mut self.texts, carrier, rank, value),
            Some(HeaderRole::RequestId(_)) if self.texts.x_request_id_request().is_empty() => {
                self.set(Text::RequestIdOfRequest, value);
            }
            Some(HeaderRole::RequestId(_)) | None => {}
        }
    }

    pub(crate) fn request(self, envelope: Envelope) -> Request {
        Request { envelope, texts: self.into_texts(), ..Request::default() }
    }

    pub(crate) fn response(self, envelope: Envelope, outcome: Outcome) -> Message {
        Message::Response(Response { outcome, texts: self.into_texts(), ..Response::new(envelope) })
    }

    /// A message that the server sends on its own, such as a delivery to a consumer.
    pub(crate) fn push(self, envelope: Envelope, outcome: Outcome) -> Message {
        let texts = self.into_texts();
        Message::Response(Response { outcome, texts, one_way: true, ..Response::new(envelope) })
    }

    fn into_texts(mut self) -> Texts {
        self.texts.set(Text::Attributes, &self.attributes);
        self.texts
    }
}

impl Outcome {
    pub(crate) const NORMAL: Self = Self::of(ResponseStatus::Normal, 0);
    pub(crate) const UNKNOWN: Self = Self::of(ResponseStatus::Unknown, 0);

    pub(crate) const fn of(status: ResponseStatus, code: i32) -> Self {
        Self { status, code, exception: String::new() }
    }

    /// A failure that the protocol calls `name`.
    pub(crate) fn error(is_client_error: bool, code: i32, name: &str) -> Self {
        let status = if is_client_error { ResponseStatus::ClientError } else { ResponseStatus::ServerError };
        Self { status, code, exception: name.to_owned() }
    }

    /// Appends the server's error message, which may quote data.
    pub(crate) fn with_message(mut self, config: &Config, message: &[u8]) -> Self {
        if !message.is_empty() {
            self.exception.push_str(if self.exception.is_empty() { "" } else { ": " });
            self.exception.push_str(&redact::database_error(config, message, TEXT_MAX));
            shorten(&mut self.exception, TEXT_MAX);
        }
        self
    }
}

/// Derives an [`Envelope::id`] from a key that is not a single number.
pub(crate) fn hashed_id(key: impl Hash) -> u64 {
    rustc_hash::FxBuildHasher.hash_one(key)
}
