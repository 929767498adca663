//! Pings other nodes and forwards operators' requests to them.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use metaflow_wire::{ForwardRequest, ForwardResponse, PingRequest};
use tonic::Status;

use super::{Peers, within};

/// Longer than a node takes that does anything at all.
const PING_WITHIN: Duration = Duration::from_secs(2);

impl Peers {
    /// How fast a node answers. The first call may have to connect, so the second one counts.
    pub(crate) async fn ping(&self, node_id: u16, address: SocketAddr) -> Result<Duration, String> {
        let mut client = self.client(address).ok_or("its address cannot be used")?;
        let mut fastest = Duration::MAX;
        for _ in 0..2 {
            let begun = Instant::now();
            let response = within(PING_WITHIN, client.ping(PingRequest {})).await;
            let answered = response.map_err(|status| reason(&status))?.into_inner().node_id;
            if answered != u32::from(node_id) {
                return Err(format!("node {answered} answers at {address}"));
            }
            fastest = fastest.min(begun.elapsed());
        }
        Ok(fastest)
    }

    /// Hands a request to the node that it concerns.
    pub(crate) async fn forward(
        &self,
        address: SocketAddr,
        request: ForwardRequest,
        timeout: Duration,
    ) -> Result<ForwardResponse, String> {
        let mut client = self.client(address).ok_or("its address cannot be used")?;
        let response = within(timeout, client.forward(request)).await;
        response.map(tonic::Response::into_inner).map_err(|status| reason(&status))
    }
}

/// What went wrong, with its cause: the transport's own text says only that it was the transport.
pub(super) fn reason(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text
}
