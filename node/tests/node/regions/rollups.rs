//! Rollups of a link whose sides are stored in different regions.

mod slow;

use super::*;

/// Stores three requests in each region, by one side and with only the address of the other.
pub(super) async fn insert_edge(
    files: &Files,
    stores: [&Store; 2],
    ports: [u16; 2],
    second: u64,
    endpoint: u32,
) {
    let (process, ip) = (Kind::Process as u8, Kind::Ip as u8);
    for (own, (name, point)) in [("frontend", CLIENT), ("backend", SERVER)].into_iter().enumerate() {
        let (id, other) = (own + 1, 1 - own);
        for sql in [
            format!("INSERT INTO flow_tag.dictionary VALUES ({process}, {id}, '{name}', 0)"),
            format!(
                "INSERT INTO flow_metrics.`application_map.1s` (time, request, server_key, client_key, \
                 observation_point, auto_service_type_{own}, auto_service_id_{own}, \
                 auto_service_type_{other}, endpoint_id) \
                 VALUES ({second}, 3, 1, 5, {point}, {process}, {id}, {ip}, {endpoint})"
            ),
        ] {
            assert_eq!(files.execute(stores[own], ports[own], &sql).await, "");
        }
    }
}
