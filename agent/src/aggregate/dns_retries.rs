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
    fn new(ends: &RowPeers) -> Self {
        let RowPeers { client_ip: ip, client_pid, point, .. } = *ends;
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
    pub(super) fn found(&mut self, ends: &RowPeers, session: &RequestRecord) {
        if session.protocol != L7Protocol::Dns || session.l7_type != L7Type::Session {
            return;
        }
        let client = Client::new(ends);
        // A response without an address only names the zone's authority.
        let result = session.texts.response_result();
        let has_found = !result.is_empty() && !result.starts_with("SOA=");
        for name in [Some(question(session)), has_found.then(|| first_label(session))].into_iter().flatten() {
            if self.found.len() < NAMES_MAX || self.found.contains_key(&(client, name)) {
                self.found.insert((client, name), (session.end_time, question(session)));
            }
        }
    }

    /// Classifies a request. Returns it unless it has to be held back.
    pub(super) fn classify(&mut self, mut request: HeldRequest) -> Option<HeldRequest> {
        let (ends, _, session, _) = &mut request;
        if session.protocol != L7Protocol::Dns {
            return Some(request);
        }
        match session.status {
            ResponseStatus::Normal => self.found(ends, session),
            ResponseStatus::Timeout => {
                let answered = self.found.get(&(Client::new(ends), question(session)));
                if answered.is_some_and(|(time, _)| *time >= session.start_time) {
                    session.status = ResponseStatus::Unknown;
                }
            }
            _ if is_miss(session) && self.misses.len() < WAITING_MAX => {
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
            let oldest = self.misses.front().map_or(now, |(_, _, session, _)| session.start_time);
            self.found.retain(|_, (time, _)| time.saturating_add(TTL_US) > oldest.min(now));
        }
        let is_due = |(_, _, session, _): &mut HeldRequest| session.end_time.saturating_add(WAIT_US) <= now;
        let mut request = self.misses.pop_front_if(is_due)?;
        let (ends, _, session, _) = &mut request;
        let found = self.found.get(&(Client::new(ends), first_label(session)));
        let is_search = |(time, asked): &(u64, u64)| {
            time.saturating_add(CONCURRENT_QUERY_US) >= session.start_time && *asked != question(session)
        };
        if found.is_some_and(is_search) {
            session.status = ResponseStatus::Normal;
            session.texts.set(Text::Exception, "");
        }
        Some(request)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.misses.is_empty()
    }
}

/// Whether this is a failed lookup that a resolver may retry in another search domain.
fn is_miss(session: &RequestRecord) -> bool {
    matches!(session.status, ResponseStatus::ClientError | ResponseStatus::ServerError)
        && MISSES.contains(&session.response_code)
        && session.texts.request_type() != "PTR"
}

fn first_label(session: &RequestRecord) -> u64 {
    let name = session.texts.request_resource();
    FxBuildHasher.hash_one(name.split('.').next())
}

fn question(session: &RequestRecord) -> u64 {
    FxBuildHasher.hash_one((session.texts.request_resource(), session.texts.request_type()))
}
