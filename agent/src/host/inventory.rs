//! The host inventory: the processes, listening sockets and addresses that rows are tagged with.
//!
//! [`Collector`] scans the host once a second. Each scan yields a [`Snapshot`], whose changes are sent to the
//! nodes, and a [`Host`], which the emitter uses to attribute flows to processes. Processes too short-lived
//! for a scan are kept in [`ShortLivedProcesses`]. Addresses on other hosts are resolved by the nodes, not
//! here.

mod collect;
mod containers;
mod ended;
mod guests;
mod host;
mod identity;
mod netlink;
mod process;
mod snapshot;
mod sockets;

pub use collect::Collector;
pub(crate) use collect::OWN_PROGRAMS;
pub use ended::RecentlyEnded;
pub use guests::{Guest, GuestScanner};
pub use host::{Host, Socket};
pub use identity::{Identity, machine_id};
pub use netlink::conntrack::Conntrack;
pub(crate) use netlink::conntrack::check as check_translations;
pub(crate) use netlink::{Subscription, TcpSocketStats, all_tcp_stats, links_up, tcp_stats_for};
pub(crate) use process::details::process;
pub use process::short_lived::ShortLivedProcesses;
pub use snapshot::{Listener, SeenServers, Snapshot};
pub(crate) use sockets::owner::socket_owner;

/// Whether a configured process list includes this name. `app.py` matches every `app.py`, and `shop/app.py`
/// only that one.
pub(crate) fn is_listed(names: &[String], name: &str) -> bool {
    names.iter().any(|listed| listed == name || name.rsplit('/').next() == Some(listed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_matches_with_or_without_its_directory() {
        let names = ["app.py".to_owned(), "billing/server".to_owned()];
        for (name, expected) in
            [("app.py", true), ("shop/app.py", true), ("billing/server", true), ("server", false)]
        {
            assert_eq!(is_listed(&names, name), expected, "{name}");
        }
    }
}
