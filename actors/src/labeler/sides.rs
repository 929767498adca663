//! Fills the tag columns for each side of a row. Each distinct peer in a batch is looked up once, and its
//! tags are then expanded to the rows column by column.

use std::net::Ipv4Addr;

use foldhash::{HashMap, HashMapExt as _};
use metaflow_schema::{
    ColumnData, Role, Table,
    address::ip_cell,
    enums::{Kind, ObservationPoint},
    origin::SpanNames,
    service::Qualifiers,
    tables::sides::{
        CLIENT_IP, CLIENT_PID, DIALED_IP, DIALED_PORT, OBSERVATION_POINT, PID, PROTOCOL, SERVER_IP,
        SERVER_PID, SERVER_PORT,
    },
    tables::spans::PEER_IP,
    tags::{self, Tags},
};

use super::{
    Malformed,
    columns::BatchColumns,
    period::{Period, Periods},
    snapshot::ServerAddress,
    tags::{Peer, TagResolver, origin::OriginResolver},
};

/// Completes the identity of a peer's service, given what its own telemetry says.
type Complete<'a> = dyn FnMut(Tags, Qualifiers<'_>, SpanNames<'_>) -> Tags + 'a;

/// An address and a port, which is 0 if the client used the server's own.
type Dialed = ([u8; 16], u16);

/// Identifies a peer by the batch's own indexes and numbers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Key {
    address: u32,
    pid: u32,
    /// The server's address index, for either side.
    server: u32,
    port: u16,
    ip_protocol: u8,
    /// The address and port that the client connected to; only for servers.
    dialed: Dialed,
    /// The row's own only if its PID changed hands within the batch, so that rows share their lookups.
    period: Period,
}

/// The last second that a batch's rows cover. Agents cut a batch every few seconds, so one timestamp is
/// enough to look up all addresses.
pub(super) fn last_second(table: &Table, filled: &[ColumnData]) -> u32 {
    let time = table.columns().iter().zip(filled).find(|(column, _)| column.role == Role::Time);
    let last = time.map_or(0, |(column, times)| {
        column.seconds((0..times.len()).map(|row| times.number(row)).max().unwrap_or(0))
    });
    match u32::try_from(last) {
        Ok(last) if last > 0 => last.saturating_add(table.interval.unwrap_or(0)),
        // Rows without a timestamp refer to the present.
        _ => u32::MAX,
    }
}

/// Appends the tag columns for one side of the rows.
pub(super) fn resolve(
    finder: &mut TagResolver<'_>,
    identify: &mut Complete<'_>,
    batch: &BatchColumns,
    periods: &Periods,
    side: tags::RowSide,
    out: &mut Vec<ColumnData>,
) -> Result<(), Malformed> {
    let addresses = batch.ips()?;
    let address = |at: u32| addresses.get(at as usize).copied().unwrap_or_default();
    let agent = finder.agent();
    let dialed = (side == tags::RowSide::Server).then(|| dialed(finder, batch, &addresses)).transpose()?;
    let period = |pid: u64, row: usize| {
        let is_constant = agent.is_none_or(|agent| agent.processes().is_constant(pid as u32, periods.batch));
        if is_constant { periods.batch } else { periods.row(row) }
    };
    let find_end = |key: &Key| {
        let Key { address: own, pid, server, port, ip_protocol, dialed, period } = *key;
        finder.period = period;
        let server = ServerAddress { ip: address(server), port, ip_protocol };
        let is_server = side == tags::RowSide::Server;
        let dialed = ServerAddress { ip: dialed.0, port: dialed.1, ip_protocol };
        let tags = finder.find_dialed(&Peer { ip: address(own), pid, is_server, server }, &dialed);
        identify(tags, Qualifiers::default(), SpanNames::default())
    };
    // The casts below are lossless: all values are within their limits.
    match side {
        tags::RowSide::Client | tags::RowSide::Server => {
            let servers = batch.indexes("server_ip", SERVER_IP, addresses.len())?;
            let (ips, pids) = if side == tags::RowSide::Client {
                (batch.indexes("client_ip", CLIENT_IP, addresses.len())?, ("client_pid", CLIENT_PID))
            } else {
                (batch.indexes("server_ip", SERVER_IP, addresses.len())?, ("server_pid", SERVER_PID))
            };
            let pids = batch.numbers(pids.0, pids.1, u32::MAX.into())?;
            let ports = batch.numbers("server_port", SERVER_PORT, u16::MAX.into())?;
            let protocols = batch.numbers("protocol", PROTOCOL, u8::MAX.into())?;
            let key = |row| Key {
                dialed: dialed.as_ref().map(|of_row| of_row(row)).unwrap_or_default(),
                address: ips.at(row) as u32,
                pid: pids.at(row) as u32,
                server: servers.at(row) as u32,
                port: ports.at(row) as u16,
                ip_protocol: protocols.at(row) as u8,
                period: period(pids.at(row), row),
            };
            expand((0..batch.rows).map(key), find_end, out);
        }
        tags::RowSide::Process => {
            let pids = batch.numbers("pid", PID, u32::MAX.into())?;
            // Loopback resolves to the agent's own host, whose tags apply if the process is unknown.
            let ip = ip_cell(Ipv4Addr::LOCALHOST.into());
            let key =
                |row| Key { pid: pids.at(row) as u32, period: period(pids.at(row), row), ..Key::default() };
            let keys = (0..batch.rows).map(key);
            let find_process = |key: &Key| {
                finder.period = key.period;
                let side = Peer { ip, pid: key.pid, is_server: false, server: ServerAddress::default() };
                let tags = identify(finder.find(&side), Qualifiers::default(), SpanNames::default());
                // Keep the PID even if the process exited before the agent reported it.
                Tags { pid: key.pid, ..tags }
            };
            expand(keys, find_process, out);
        }
    }
    Ok(())
}

/// Returns a function from a row to what its client connected to. If the client is on another Kubernetes
/// node, only that node knows which service it has translated to the pod's address.
fn dialed<'a, 'hosts>(
    finder: &TagResolver<'hosts>,
    batch: &'a BatchColumns,
    addresses: &'a [[u8; 16]],
) -> Result<impl Fn(usize) -> Dialed + use<'a, 'hosts>, Malformed> {
    let hosts = finder.remote_hosts(addresses);
    let clients = batch.indexes("client_ip", CLIENT_IP, addresses.len())?;
    let servers = batch.indexes("server_ip", SERVER_IP, addresses.len())?;
    let ports = batch.numbers("server_port", SERVER_PORT, u16::MAX.into())?;
    let protocols = batch.numbers("protocol", PROTOCOL, u8::MAX.into())?;
    let dialed_ips = batch.indexes("dialed_ip", DIALED_IP, addresses.len())?;
    let dialed_ports = batch.numbers("dialed_port", DIALED_PORT, u16::MAX.into())?;
    let address = move |at: u64| addresses.get(at as usize).copied().unwrap_or_default();
    let by_host = move |row| {
        let host = (*hosts.get(clients.at(row) as usize)?)?;
        let ip = address(servers.at(row));
        host.dialed(&ServerAddress { ip, port: ports.at(row) as u16, ip_protocol: protocols.at(row) as u8 })
    };
    Ok(move |row| match dialed_ports.at(row) as u16 {
        0 => by_host(row).map(|dialed| (dialed.ip, dialed.port)).unwrap_or_default(),
        port => (address(dialed_ips.at(row)), port),
    })
}

/// Appends the tag columns of rows from third-party telemetry. They describe the source, except for the
/// other side of a row that is derived from spans. Also fills in the peer on spans.
pub(super) fn resolve_origins(
    finder: &OriginResolver<'_>,
    identify: &mut Complete<'_>,
    table: &Table,
    batch: &BatchColumns,
    out: &mut Vec<ColumnData>,
) -> Result<(), Malformed> {
    let (origins, addresses) = (batch.origin_indexes()?, batch.ips()?);
    let address = |at: u64| addresses.get(at as usize).copied().unwrap_or_default();
    let services =
        match table.columns().iter().position(|column| column.role == Role::Dictionary(Kind::AppService)) {
            Some(at) => out[at].clone(),
            None => ColumnData::U32(vec![0; batch.rows]),
        };
    let points = batch.numbers("observation_point", OBSERVATION_POINT, u8::MAX.into())?;
    let ports = batch.numbers("server_port", SERVER_PORT, u16::MAX.into())?;
    let mut find = |&(origin, service, peer): &(u64, u32, Option<(u64, u64)>)| {
        let (names, origin) = (batch.span_names(origin), batch.origin(origin));
        let Some((at, port)) = peer else {
            return identify(
                finder.source(&origin, service),
                origin.qualifiers,
                SpanNames { peer: "", ..names },
            );
        };
        let server = ServerAddress { ip: address(at), port: port as u16, ip_protocol: 6 };
        let peer = Peer { ip: server.ip, pid: 0, is_server: port != 0, server };
        // Namespaces share their databases and queues, but environments do not.
        let qualifiers = Qualifiers { namespace: "", ..origin.qualifiers };
        let tags =
            finder.listener(names.peer_host, server.port).unwrap_or_else(|| finder.peer(&origin, &peer));
        identify(tags, qualifiers, SpanNames { pod: "", instance: "", ..names })
    };
    let is_client = |row| points.at(row) == ObservationPoint::ClientApp as u64;
    let port = |row| if is_client(row) { ports.at(row) } else { 0 };
    for (side, _) in table.sides {
        let (reporter, peers) = match side {
            tags::RowSide::Server => (ObservationPoint::ClientApp, ("server_ip", SERVER_IP)),
            _ => (ObservationPoint::ServerApp, ("client_ip", CLIENT_IP)),
        };
        let peers = batch.indexes(peers.0, peers.1, addresses.len())?;
        // The address index and port, if this side is not the source.
        let is_peer = |row| *side != tags::RowSide::Process && points.at(row) == reporter as u64;
        let peer = |row| is_peer(row).then(|| (peers.at(row), port(row)));
        let keys = (0..batch.rows).map(|row| (origins.at(row), services.number(row) as u32, peer(row)));
        expand(keys, &mut find, out);
    }
    if table.field("peer_ip").is_some() {
        let peers = batch.indexes("peer_ip", PEER_IP, addresses.len())?;
        let keys = (0..batch.rows).map(|row| (origins.at(row), 0, Some((peers.at(row), port(row)))));
        let (distinct, of_row) = find_distinct(keys, find);
        for (column, cells) in table.columns().iter().zip(out) {
            let tags = of_row.iter().map(|at| &distinct[*at as usize]);
            *cells = match column.name.as_str() {
                "peer_service_type" => ColumnData::U8(tags.map(|it| it.auto_service_type).collect()),
                "peer_service_id" => ColumnData::U32(tags.map(|it| it.auto_service_id).collect()),
                "peer_instance_type" => ColumnData::U8(tags.map(|it| it.auto_instance_type).collect()),
                "peer_instance_id" => ColumnData::U32(tags.map(|it| it.auto_instance_id).collect()),
                "peer_host_id" => ColumnData::U32(tags.map(|it| it.host_id).collect()),
                _ => continue,
            };
        }
    }
    Ok(())
}

fn expand<K: Copy + Eq + std::hash::Hash>(
    keys: impl ExactSizeIterator<Item = K>,
    find: impl FnMut(&K) -> Tags,
    out: &mut Vec<ColumnData>,
) {
    let (distinct, of_row) = find_distinct(keys, find);
    Tags::spread(&distinct, &of_row, out);
}

/// The tags of the distinct keys, and each row's index into them.
fn find_distinct<K: Copy + Eq + std::hash::Hash>(
    keys: impl ExactSizeIterator<Item = K>,
    mut find: impl FnMut(&K) -> Tags,
) -> (Vec<Tags>, Vec<u32>) {
    let mut known: HashMap<K, u32> = HashMap::new();
    let mut distinct: Vec<Tags> = Vec::new();
    let mut of_row: Vec<u32> = Vec::with_capacity(keys.len());
    let mut last: Option<(K, u32)> = None;
    for key in keys {
        let index = match last {
            Some((before, index)) if before == key => index,
            _ => *known.entry(key).or_insert_with(|| {
                distinct.push(find(&key));
                // Cannot overflow: there are at most as many as rows, which are bounded.
                u32::try_from(distinct.len() - 1).unwrap_or(0)
            }),
        };
        last = Some((key, index));
        of_row.push(index);
    }
    (distinct, of_row)
}
