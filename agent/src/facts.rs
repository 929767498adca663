//! Facts about this host: its processes, listening sockets and addresses, which give rows their names.
//!
//! [`Collector`] scans the host once a second. Each scan gives a [`Snapshot`], whose changes are sent to the
//! nodes, and a [`Host`], which tells the emitter which process a flow belongs to. Processes that live too
//! briefly for a scan are kept in [`ShortLivedProcesses`]. Names of addresses on other hosts are known to the
//! nodes, not here.

mod collect;
mod conntrack;
mod containers;
mod details;
mod ended;
mod host;
mod identity;
mod inherited_ports;
mod load_balancer;
mod netlink;
mod other_networks;
mod process;
mod program_name;
mod short_lived;
mod snapshot;
mod sockets;

pub use collect::Collector;
pub(crate) use collect::OWN;
pub use conntrack::Conntrack;
pub(crate) use conntrack::check as check_translations;
pub(crate) use details::process;
pub use ended::Ended;
pub use host::{Host, Socket};
pub use identity::{Identity, machine_id};
pub(crate) use netlink::{News, TcpEnd, links_up, tcp_ends, tcp_ends_of};
pub use short_lived::ShortLivedProcesses;
pub use snapshot::{Listener, SeenServers, Snapshot};

/// Whether a list of processes in the configuration has this one: `app.py` stands for every `app.py`, and
/// `shop/app.py` for one.
pub(crate) fn is_listed(names: &[String], name: &str) -> bool {
    names.iter().any(|listed| listed == name || name.rsplit('/').next() == Some(listed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_listed_with_or_without_its_folder() {
        let names = ["app.py".to_owned(), "billing/server".to_owned()];
        for (name, expected) in
            [("app.py", true), ("shop/app.py", true), ("billing/server", true), ("server", false)]
        {
            assert_eq!(is_listed(&names, name), expected, "{name}");
        }
    }
}
