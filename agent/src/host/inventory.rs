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
pub(crate) use containers::boot_id;
pub use ended::RecentlyEnded;
pub use guests::{Guest, GuestScanner};
pub use host::{Host, Socket};
pub use identity::{Identity, machine_id};
pub use netlink::conntrack::Conntrack;
pub(crate) use netlink::conntrack::check as check_translations;
pub(crate) use netlink::{Subscription, TcpSocketStats, all_tcp_stats, links_up, tcp_stats_for};
pub(crate) use process::details::process;
pub use process::short_lived::{ProcessChange, ShortLivedProcesses};
pub use snapshot::{Listener, SeenServers, Snapshot};
pub(crate) use sockets::owner::socket_owner;

/// The kernel truncates a process's `comm` to this length.
const COMMAND_BYTES_MAX: usize = 15;

/// Whether a configured process list includes a process. `app.py` matches every `app.py`, and `shop/app.py`
/// only that one. `command` is its name in `ps`, which may be the start of a title: `gunicorn: worke`.
pub(crate) fn is_listed(names: &[String], name: &str, command: &str) -> bool {
    let is_command = |listed: &str| {
        command.split(':').next() == Some(listed)
            || (command.len() == COMMAND_BYTES_MAX && listed.starts_with(command))
    };
    names.iter().any(|listed| {
        listed == name
            || name.rsplit('/').next() == Some(listed)
            || (!listed.is_empty() && is_command(listed))
    })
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
            assert_eq!(is_listed(&names, name, ""), expected, "{name}");
        }
    }

    #[test]
    fn process_matches_by_its_name_in_ps() {
        let names = ["gunicorn".to_owned(), "inventory-service".to_owned()];
        for (command, expected) in
            [("gunicorn", true), ("gunicorn: worke", true), ("inventory-servi", true), ("inventory", false)]
        {
            assert_eq!(is_listed(&names, "shop.wsgi", command), expected, "{command}");
        }
    }
}
