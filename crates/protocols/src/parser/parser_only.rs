//! Runs a protocol's parser without detection or request matching, so that benchmarks can measure it in
//! isolation.

use std::sync::Arc;

use metaflow_schema::enums::L7Protocol;

use super::{Context, Message, Parser};
use crate::{Config, Registry, Segment, Transport};

/// The parser for one flow.
pub struct ParserOnly {
    parser: Box<dyn Parser>,
    config: Arc<Config>,
    transport: Transport,
    server_port: u16,
    messages: Vec<Message>,
}

impl ParserOnly {
    /// Returns `None` if the protocol has no parser.
    pub fn new(
        protocol: L7Protocol,
        transport: Transport,
        server_port: u16,
        config: &Arc<Config>,
    ) -> Option<Self> {
        let protocol = Registry::installed().get(protocol)?;
        let parser = (protocol.parser)(&Context { config, transport, server_port });
        Some(ParserOnly { parser, config: Arc::clone(config), transport, server_port, messages: Vec::new() })
    }

    /// Parses a segment and returns the number of messages in it.
    pub fn segment(&mut self, segment: &Segment<'_>) -> usize {
        let ctx = Context { config: &self.config, transport: self.transport, server_port: self.server_port };
        self.messages.clear();
        self.parser.parse(&ctx, segment, &mut self.messages);
        self.messages.len()
    }
}
