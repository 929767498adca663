//! Checks on what the store's users may do.

use metaflow_actors::store::{Store, privileges};

use super::Check;
use crate::inspect::with_store_timeout;

const NAME: &str = "store users";

/// Reports only what is known to be missing. Other checks report a server that does not respond.
pub(super) async fn checks(store: &Store) -> Vec<Check> {
    if store.is_embedded() {
        return Vec::new();
    }
    let (mut checks, has_peers) = (Vec::new(), store.topology().statuses().len() > 1);
    for server in store.replicas() {
        if let Ok(Some(failure)) = with_store_timeout(privileges::dictionary_login_failure(&server)).await {
            checks.push(Check::fail(
                NAME,
                format!("queries cannot look up names: {failure}"),
                "allow the query user to log in from 127.0.0.1 on every server; if its password has changed, \
                 restart a node that has the new one",
            ));
        }
        if has_peers
            && let Ok(grants) = with_store_timeout(privileges::missing_grants(&server)).await
            && !grants.is_empty()
        {
            let advice = format!("run on every server: {};", grants.join("; "));
            checks.push(Check::fail(
                NAME,
                "a server cannot read the others, for queries and repairs",
                advice,
            ));
        }
    }
    checks.dedup();
    checks
}
