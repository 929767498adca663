//! Reports the clients that reached a quota, and queries that ClickHouse kept running after they were
//! canceled.

use metaflow_actors::{
    querier::Querier,
    store::{Store, canceled},
};

use super::Check;
use crate::monitoring::offenses::Offenses;

pub(super) fn quotas(offenses: &Offenses) -> Option<Check> {
    let (clients, list) = offenses.recent()?;
    let advice = "`metaflow ctl query list` shows what runs; revoke the token, give each program its own, or \
                  raise query.running_max";
    Some(Check::warn(
        "quotas",
        format!("{clients} client(s) reached a limit in the last hour: {list}"),
        advice,
    ))
}

pub(super) fn overdue(store: &Store, querier: &Querier<Store>) -> Option<Check> {
    let suspended: Vec<_> =
        querier.admission().suspended().iter().map(|it| format!("; {it} is suspended")).collect();
    let found = "in the last ten minutes, ClickHouse kept running a query long after it was canceled";
    let advice = "such a query keeps its slot until it ends; the node restarts embedded ClickHouse for that, \
                  and on another server, look for it in system.processes and restart the server";
    canceled::had_overdue_query(store)
        .then(|| Check::warn("overdue queries", found.to_owned() + &suspended.concat(), advice))
}
