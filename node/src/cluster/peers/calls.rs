//! Pings other nodes and forwards operators' requests to them.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use metaflow_wire::{ForwardRequest, ForwardResponse, PingRequest};
use tonic::Status;

use super::{Peers, within};

/// Ping timeout; ample for any node that is making progress.
const PING_WITHIN: Duration = Duration::from_secs(2);

impl Peers {
    /// Measures the round-trip time to a node. Takes the faster of two calls, since the first may have to
    /// connect.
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

    /// Forwards a request to the node that it concerns.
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

/// Formats an error with its causes, since the transport's own message is only "transport error".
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
