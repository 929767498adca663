//! Decides whether a failed DNS query is an error, based on what the client does next.
//!
//! * A name that is not found is not an error if, within three seconds, the same client resolves another name
//!   with the same first label, or another address type for the name. That is how resolvers work through
//!   search domains and both address families.
//! * An unanswered query is not a timeout if the same client got the answer elsewhere: resolvers query
//!   several servers and take the first response.
//!
//! Rows for names that were not found are therefore held back for three seconds.

use std::collections::VecDeque;
use std::hash::BuildHasher as _;
use std::net::IpAddr;

use metaflow_protocols::{BoxedRequestRecord, RequestRecord, Text};
use metaflow_schema::enums::{L7Protocol, L7Type, ObservationPoint, ResponseStatus};
use rustc_hash::{FxBuildHasher, FxHashMap};

use super::{logs::Origin, row_peers::RowPeers};
use crate::network::flow::FlowInfo;

/// How long after a miss a successful lookup still excuses it.
const WAIT_US: u64 = 3_000_000;
/// Resolvers query both address families at once, and a server may respond to the first before it reads the
/// second.
const CONCURRENT_QUERY_US: u64 = 500_000;
/// How long a response is remembered: until queries to other servers have timed out.
const TTL_US: u64 = 20_000_000;
/// Maximum names remembered and rows held back. Beyond these limits, a miss counts as an error.
const NAMES_MAX: usize = 65_536;
const WAITING_MAX: usize = 16_384;
/// Response codes after which resolvers try the next search domain: SERVFAIL, NXDOMAIN and REFUSED.
const MISSES: [i32; 3] = [2, 3, 5];

/// A held request, with everything needed for its row.
pub(super) type HeldRequest = (RowPeers, FlowInfo, BoxedRequestRecord, Origin);

/// The querying client: an address, or a single process if processes are observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Client {
    ip: IpAddr,
    pid: u32,
    point: ObservationPoint,
}

impl Client {
    fn new(peers: &RowPeers) -> Self {
        let RowPeers { client_ip: ip, client_pid, point, .. } = *peers;
        let is_certain = point == ObservationPoint::ClientProcess;
        Self { ip, pid: if is_certain { client_pid } else { 0 }, point }
    }
}

#[derive(Debug, Default)]
pub(super) struct DnsRetryTracker {
    /// When each client last got a response, keyed by query, and when it last resolved a name, keyed by first
    /// label. Each entry also holds the query's hash.
    found: FxHashMap<(Client, u64), (u64, u64)>,
    misses: VecDeque<HeldRequest>,
    purged: u64,
}

impl DnsRetryTracker {
    /// Records a response.
    pub(super) fn found(&mut self, peers: &RowPeers, record: &RequestRecord) {
        if record.protocol != L7Protocol::Dns || record.l7_type != L7Type::Session {
            return;
        }
        let client = Client::new(peers);
        // A response without an address only names the zone's authority.
        let result = record.texts.response_result();
        let has_found = !result.is_empty() && !result.starts_with("SOA=");
        for name in [Some(question(record)), has_found.then(|| first_label(record))].into_iter().flatten() {
            if self.found.len() < NAMES_MAX || self.found.contains_key(&(client, name)) {
                self.found.insert((client, name), (record.end_time, question(record)));
            }
        }
    }

    /// Classifies a request. Returns it unless it has to be held back.
    pub(super) fn classify(&mut self, mut request: HeldRequest) -> Option<HeldRequest> {
        let (peers, _, record, _) = &mut request;
        if record.protocol != L7Protocol::Dns {
            return Some(request);
        }
        match record.status {
            ResponseStatus::Normal => self.found(peers, record),
            ResponseStatus::Timeout => {
                let answered = self.found.get(&(Client::new(peers), question(record)));
                if answered.is_some_and(|(time, _)| *time >= record.start_time) {
                    record.status = ResponseStatus::Unknown;
                }
            }
            _ if is_miss(record) && self.misses.len() < WAITING_MAX => {
                self.misses.push_back(request);
                return None;
            }
            _ => {}
        }
        Some(request)
    }

    /// The next request that has been held long enough. `now` is the traffic time. Must be called before
    /// classifying a later request, so that only timely responses count.
    pub(super) fn due(&mut self, now: u64) -> Option<HeldRequest> {
        if now.abs_diff(self.purged) >= TTL_US && !self.found.is_empty() {
            self.purged = now;
            // Held requests may still need these entries, even if they are all due.
            let oldest = self.misses.front().map_or(now, |(_, _, record, _)| record.start_time);
            self.found.retain(|_, (time, _)| time.saturating_add(TTL_US) > oldest.min(now));
        }
        let is_due = |(_, _, record, _): &mut HeldRequest| record.end_time.saturating_add(WAIT_US) <= now;
        let mut request = self.misses.pop_front_if(is_due)?;
        let (peers, _, record, _) = &mut request;
        let found = self.found.get(&(Client::new(peers), first_label(record)));
        let is_search = |(time, earlier): &(u64, u64)| {
            time.saturating_add(CONCURRENT_QUERY_US) >= record.start_time && *earlier != question(record)
        };
        if found.is_some_and(is_search) {
            record.status = ResponseStatus::Normal;
            record.texts.set(Text::Exception, "");
        }
        Some(request)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.misses.is_empty()
    }
}

/// Whether this is a failed lookup that a resolver may retry in another search domain.
fn is_miss(record: &RequestRecord) -> bool {
    matches!(record.status, ResponseStatus::ClientError | ResponseStatus::ServerError)
        && MISSES.contains(&record.response_code)
        && record.texts.request_type() != "PTR"
}

fn first_label(record: &RequestRecord) -> u64 {
    let name = record.texts.request_resource();
    FxBuildHasher.hash_one(name.split('.').next())
}

fn question(record: &RequestRecord) -> u64 {
    FxBuildHasher.hash_one((record.texts.request_resource(), record.texts.request_type()))
}
