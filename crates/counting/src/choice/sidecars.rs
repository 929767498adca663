//! Keeps an edge from counting at both ends if only the client's sidecar is unreadable.
//!
//! The hop inside the client's pod then stands in, with the link of a Kubernetes service. The server's agent
//! has the same requests on the link of its pod, where it appears to be the only side.

use std::{collections::HashSet, ops::Range};

use metaflow_schema::{enums::SidecarHop, tables::APPLICATION_MAP_1M};

use super::sides::Departure;
use crate::{
    rules::{Links, Side, side},
    sql::{table_name, within},
};

/// The links and minutes that only the server observed, while the client's pod had such hops to its
/// namespace.
#[derive(Debug, Default)]
pub struct MeshedLinks(pub(crate) HashSet<(u64, u32, u32)>);

impl MeshedLinks {
    /// A statement for their servers, clients and minutes in a range of whole minutes.
    pub fn select(range: &Range<u32>) -> String {
        let (links, side) = (Links(&APPLICATION_MAP_1M), side());
        let rows =
            format!("FROM {} WHERE {} AND {}", table_name(links.0), within(range), links.is_observation());
        format!(
            "SELECT {} AS server, client_key, toUInt32(time) {rows} AND (client_key, pod_ns_id_1, time) IN \
             (SELECT client_key, pod_ns_id_1, time {rows} AND sidecar_hop = {} AND pod_ns_id_1 != 0) \
             GROUP BY server, client_key, time HAVING min({side}) != {}",
            links.server(""),
            SidecarHop::Outbound as u8,
            Side::Client as u8,
        )
    }

    /// Returns the edges of these links to their clients.
    pub fn correct(&self, departure: &mut Departure) {
        if departure.preferred == Side::Client
            && self.0.contains(&(departure.server, departure.client, departure.minute()))
        {
            departure.winner = Side::Client;
            departure.is_idle = true;
        }
    }
}
