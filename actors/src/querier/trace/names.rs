//! Resolves the tag IDs in a trace's rows. This is a separate statement, run once the rows are known, because
//! joining the values takes ClickHouse five times as long as fetching the rows.

use std::collections::{BTreeSet, HashMap};

use metaflow_query::names::NameId;
use metaflow_schema::enums::{Kind, ObservationPoint};

use super::row::Row;

/// The IDs in these rows that need resolving.
pub(super) fn ids(rows: &[Row]) -> Vec<NameId> {
    let ids: BTreeSet<NameId> =
        rows.iter().flat_map(|row| plain(row).into_iter().chain(typed(row))).collect();
    let is_named = |(kind, id): &NameId| *id != 0 && *kind != 0 && !is_address(*kind);
    ids.into_iter().filter(is_named).collect()
}

/// Fills in the rows' tag values. Unresolved ones stay empty.
pub(super) fn fill(rows: &mut [Row], names: &HashMap<NameId, String>) {
    let name = |id: NameId| names.get(&id).cloned().unwrap_or_default();
    for row in &mut *rows {
        let [instance_0, instance_1, service_0, service_1] = typed(row);
        let typed = |id: NameId, ip: &str| match Kind::from_number(id.0) {
            Some(Kind::Ip) => ip.to_owned(),
            Some(Kind::Internet) => Kind::Internet.name().to_owned(),
            _ => name(id),
        };
        row.auto_instance_0 = typed(instance_0, &row.ip_0);
        row.auto_instance_1 = typed(instance_1, &row.ip_1);
        row.auto_service_0 = typed(service_0, &row.ip_0);
        row.auto_service_1 = typed(service_1, &row.ip_1);
        let [agent, request @ ..] = plain(row).map(name);
        row.agent = agent;
        // A span has these as text.
        if row.stored.is_none() {
            [row.request_type, row.request_domain, row.endpoint] = request;
        }
    }
    name_peers(rows);
}

/// Names each client and server that was stored as an address after its own observation of the request.
fn name_peers(rows: &mut [Row]) {
    let request = |row: &Row| {
        let ports = [row.client_port, row.server_port];
        (row.ip_0.clone(), row.ip_1.clone(), ports, row.req_tcp_seq)
    };
    let (mut clients, mut servers) = (HashMap::new(), HashMap::new());
    // Without a sequence number, the rows might describe different connections.
    for row in rows.iter().filter(|row| row.req_tcp_seq != 0) {
        use ObservationPoint::{Client, ClientProcess, Server, ServerProcess};
        let (known, kind, names) = match ObservationPoint::from_number(row.observation_point) {
            Some(Client | ClientProcess) => {
                (&mut clients, row.auto_service_type_0, [&row.auto_service_0, &row.auto_instance_0])
            }
            Some(Server | ServerProcess) => {
                (&mut servers, row.auto_service_type_1, [&row.auto_service_1, &row.auto_instance_1])
            }
            _ => continue,
        };
        // A process knows more about itself than its packets do.
        let is_process = row.is_client_process() || row.is_server_process();
        if !is_address(kind) && (is_process || !known.contains_key(&request(row))) {
            known.insert(request(row), names.map(String::clone));
        }
    }
    for row in rows {
        let request = request(row);
        if let Some(names) = clients.get(&request).filter(|_| is_address(row.auto_service_type_0)) {
            [row.auto_service_0, row.auto_instance_0] = names.clone();
        }
        if let Some(names) = servers.get(&request).filter(|_| is_address(row.auto_service_type_1)) {
            [row.auto_service_1, row.auto_instance_1] = names.clone();
        }
    }
}

/// Whether this kind displays as the IP address or as the internet, and so needs no lookup.
fn is_address(kind: u8) -> bool {
    matches!(Kind::from_number(kind), Some(Kind::Ip | Kind::Internet))
}

fn plain(row: &Row) -> [NameId; 4] {
    [
        (Kind::Agent as u8, u64::from(row.agent_id)),
        (Kind::RequestType as u8, row.request_type_id),
        (Kind::RequestDomain as u8, row.request_domain_id),
        (Kind::Endpoint as u8, row.endpoint_id),
    ]
}

fn typed(row: &Row) -> [NameId; 4] {
    [
        (row.auto_instance_type_0, u64::from(row.auto_instance_id_0)),
        (row.auto_instance_type_1, u64::from(row.auto_instance_id_1)),
        (row.auto_service_type_0, u64::from(row.auto_service_id_0)),
        (row.auto_service_type_1, u64::from(row.auto_service_id_1)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_id_is_resolved_once_and_filled_in() {
        let row = Row {
            agent_id: 3,
            request_type_id: 7,
            ip_0: "10.0.0.1".into(),
            auto_service_type_0: Kind::Ip as u8,
            auto_service_type_1: 12,
            auto_service_id_1: 9,
            auto_instance_type_1: Kind::Internet as u8,
            ..Row::default()
        };
        let mut rows = vec![row.clone(), row];
        let (agent, get, service) = ((Kind::Agent as u8, 3), (Kind::RequestType as u8, 7), (12, 9));
        assert_eq!(ids(&rows), [service, agent, get]);
        let names = [(agent, "a"), (get, "GET"), (service, "shop")];
        fill(&mut rows, &names.map(|(id, name)| (id, name.to_owned())).into());
        let Row { agent, request_type, auto_service_0, auto_service_1, auto_instance_1, endpoint, .. } =
            &rows[1];
        assert_eq!([agent, request_type, auto_service_0], ["a", "GET", "10.0.0.1"]);
        assert_eq!([auto_service_1, auto_instance_1, endpoint], ["shop", "internet", ""]);
    }

    #[test]
    fn unresolved_peers_are_named_after_their_own_rows() {
        let (process, ip) = (Kind::Process as u8, Kind::Ip as u8);
        let row = |point: ObservationPoint, req_tcp_seq, [client, server]: [u8; 2]| Row {
            observation_point: point as u8,
            req_tcp_seq,
            ip_0: "10.1.0.1".into(),
            ip_1: "10.2.0.1".into(),
            auto_service_type_0: client,
            auto_service_id_0: 1,
            auto_service_type_1: server,
            auto_service_id_1: 2,
            ..Row::default()
        };
        let mut rows = [
            row(ObservationPoint::ClientProcess, 7, [process, ip]),
            row(ObservationPoint::ServerProcess, 7, [ip, process]),
            row(ObservationPoint::ClientProcess, 8, [process, ip]),
        ];
        fill(&mut rows, &[((process, 1), "frontend".into()), ((process, 2), "backend".into())].into());
        let edges = rows.map(|row| format!("{} {}", row.auto_service_0, row.auto_service_1));
        assert_eq!(edges, ["frontend backend", "frontend backend", "frontend 10.2.0.1"]);
    }
}
