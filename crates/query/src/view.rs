//! What a query needs of the store before it can be compiled.

pub use metaflow_counting::view::{
    Contents, Fact, StoreView, Version, WINDOW_SECONDS, seconds_to_next_window, window_end,
};
use metaflow_schema::catalog;

/// The numbers of the tables of requests and flows that a query's text may name. A reader of those needs the
/// job's latest decisions before it compiles the query.
pub fn link_tables(text: &str) -> Vec<u32> {
    let words = Vec::from_iter(text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_'));
    let mut numbers = vec![];
    for (at, word) in words.iter().enumerate() {
        let tables = catalog::family(word).into_iter().flat_map(|family| family.tables.iter());
        // Per-second rows are never completed from others, and storing those early costs an idle node.
        let is_by_second = words.get(at + 1) == Some(&"1s");
        let read = tables.filter(|table| !is_by_second || table.interval == Some(1));
        numbers.extend(read.filter(|table| table.field("server_key").is_some()).map(|table| table.number));
    }
    numbers.sort_unstable();
    numbers.dedup();
    numbers
}

#[cfg(test)]
mod tests {
    use metaflow_schema::tables::{APPLICATION_MAP_1S, L7_FLOW_LOG};

    use super::*;

    #[test]
    fn only_queries_of_requests_and_flows_wait_for_the_job() {
        assert_eq!(link_tables("SELECT 1 FROM flow_log.requests, `l7_flow_log`"), [L7_FLOW_LOG.number]);
        assert!(link_tables("SELECT 1 FROM `vtap_app_port.1m`").contains(&APPLICATION_MAP_1S.number));
        assert_eq!(link_tables("application_map.1s"), [APPLICATION_MAP_1S.number]);
        assert!(link_tables("SELECT requests_total FROM logs, samples").is_empty());
    }
}
