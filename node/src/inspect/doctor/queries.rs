//! Reports queries that ClickHouse kept running after they were canceled.

use metaflow_actors::store::Store;

use super::Check;

pub(super) fn overdue(store: &Store) -> Option<Check> {
    let found = "in the last ten minutes, ClickHouse kept running a query long after it was canceled";
    let advice = "such a query keeps its slot until it ends; the node restarts embedded ClickHouse for that, \
                  and on another server, look for it in system.processes and restart the server";
    store.had_overdue_query().then(|| Check::warn("overdue queries", found, advice))
}
