//! Marks rows whose traffic is counted by a row of another host's agent, so that sums count it once.
//!
//! The agents of both hosts see a request between them, and each agent has already counted it once on its own
//! host. Of the two, the asking host counts: only there both processes are known, and only there requests are
//! seen that never reach the server. The serving host counts what the asking host does not report: there is
//! no agent, it is not connected, or it cannot read the connection. Agents say what they see
//! ([`SeenServer`](super::SeenServer)), so nothing is left out by guessing.
//!
//! A host between the two, such as a router or the host of virtual machines, counts what neither of them
//! reports. It may forward under its own address, and then the serving host takes it for the asking one.
//! Clients may ask an address that such a host forwards to the server ([`Forwarding`](super::Forwarding)).
//!
//! An agent that was cut off from the nodes sends its rows late. By then the serving host has counted, so
//! late rows of the asking host are marked, unless those of the serving host are late, too. Of a row that
//! sums up a minute, the agent counts that was there all the minute.

use metaflow_schema::{
    ColumnData, Role, Table,
    address::ip_cell_from_bytes,
    column::Traffic,
    enums::ObservationPoint,
    tables::sides::{CLIENT_IP, OBSERVATION_POINT, PROTOCOL, SERVER_IP, SERVER_PORT},
};

use super::{
    Malformed, Presence,
    columns::BatchColumns,
    snapshot::{ServerAddress, Snapshot},
};

/// The ends of a row by the batch's own numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Key {
    point: u8,
    client: u32,
    server: u32,
    port: u16,
    ip_protocol: u8,
}

/// For each row 1 if another row counts the same, else 0.
pub(super) fn mark(
    snapshot: &Snapshot,
    agent_id: u32,
    batch: &BatchColumns,
    table: &'static Table,
    traffic: Traffic,
) -> Result<ColumnData, Malformed> {
    let addresses = batch.addresses();
    let points = batch.numbers("observation_point", OBSERVATION_POINT, u8::MAX.into())?;
    let clients = batch.indexes("client_ip", CLIENT_IP, addresses.len())?;
    let servers = batch.indexes("server_ip", SERVER_IP, addresses.len())?;
    let ports = batch.numbers("server_port", SERVER_PORT, u16::MAX.into())?;
    let protocols = batch.numbers("protocol", PROTOCOL, u8::MAX.into())?;
    // The agent marks what another row of its own counts.
    let marked = batch.numbers("duplicate", table.field("duplicate").unwrap_or_default(), 1)?;
    let time = table.columns().iter().find(|column| column.role == Role::Time);
    let times = batch.numbers("time", time.and_then(|time| time.field).unwrap_or_default(), u64::MAX)?;
    let seconds = table.interval.unwrap_or(1).max(1);
    let address =
        |at: u32| addresses.get(at as usize).and_then(|ip| ip_cell_from_bytes(ip)).unwrap_or_default();
    let counted_elsewhere = |key: &Key| {
        let server = ServerAddress { ip: address(key.server), port: key.port, ip_protocol: key.ip_protocol };
        elsewhere(snapshot, agent_id, key.point, &address(key.client), &server, traffic)
    };
    // Neighbours mostly have the same ends.
    let mut last: Option<(Key, Elsewhere)> = None;
    let marks = (0..batch.rows).map(|row| {
        // Nothing is cut off: all numbers are within their limits.
        let key = Key {
            point: points.at(row) as u8,
            client: clients.at(row) as u32,
            server: servers.at(row) as u32,
            port: ports.at(row) as u16,
            ip_protocol: protocols.at(row) as u8,
        };
        let elsewhere = match last {
            Some((before, elsewhere)) if before == key => elsewhere,
            _ => counted_elsewhere(&key),
        };
        last = Some((key, elsewhere));
        let second = time.map_or(0, |time| time.seconds(times.at(row).cast_signed()));
        let second = u32::try_from(second).unwrap_or(u32::MAX);
        u8::from(marked.at(row) == 1 || elsewhere.has(second, seconds))
    });
    Ok(ColumnData::U8(marks.collect()))
}

/// When other hosts' agents count some traffic.
#[derive(Debug, Clone, Copy, Default)]
struct Elsewhere {
    /// The agent of the asking host, if another agent sent the row. None: it never counts this.
    asking: Option<Presence>,
    /// The same of the serving host.
    serving: Option<Presence>,
    own: Presence,
    /// Whether the agent that sent the row comes before that of the serving host.
    is_client: bool,
    /// It saw the traffic between two other hosts.
    is_between: bool,
}

impl Elsewhere {
    /// Whether another agent counts what happened from this second on.
    fn has(self, first: u32, seconds: u32) -> bool {
        let Self { asking, serving, own, is_client, is_between } = self;
        let last = first.saturating_add(seconds - 1);
        let was_there = |other: Presence| other.has(first) && other.has(last);
        // Late rows count at the asking host. Captures that are replayed may be older than all agents.
        let is_late = !own.has(first) && !is_between;
        let comes_first = |other: Presence| was_there(other) || is_late && other.is_there();
        // What an agent saw right before it came was on its way.
        let own_counts = (own.had(first) && own.had(last))
            || if seconds == 1 { own.has_nearly(first) } else { own.has(first) };
        asking.is_some_and(comes_first)
            || serving.is_some_and(|other| {
                if is_client { was_there(other) && !own_counts } else { comes_first(other) }
            })
    }
}

fn elsewhere(
    snapshot: &Snapshot,
    agent_id: u32,
    point: u8,
    client: &[u8; 16],
    server: &ServerAddress,
    traffic: Traffic,
) -> Elsewhere {
    let is = |points: [ObservationPoint; 2]| points.iter().any(|known| *known as u8 == point);
    if is([ObservationPoint::Local; 2]) {
        return Elsewhere::default();
    }
    let Some(own) = snapshot.agent(agent_id) else { return Elsewhere::default() };
    let who_sees = |ip| {
        let host = snapshot.owner(Some(own), ip).filter(|host| !std::ptr::eq(own, *host))?;
        snapshot.sees(host, server, traffic).then(|| host.presence())
    };
    let is_server = is([ObservationPoint::Server, ObservationPoint::ServerProcess]);
    Elsewhere {
        asking: who_sees(client),
        serving: if is_server { None } else { who_sees(&server.ip) },
        own: own.presence(),
        is_client: is([ObservationPoint::Client, ObservationPoint::ClientProcess]),
        is_between: is([ObservationPoint::Rest; 2]),
    }
}
