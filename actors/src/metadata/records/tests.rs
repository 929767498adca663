//! Tests of merging, expiry, lookups and invalidation, with nodes that call each other directly.

use std::{cell::Cell, convert::Infallible, sync::Weak};

use metaflow_wire::{LookupRequest, LookupResponse};

use super::{settings::Error as SettingsError, *};
use crate::local_state::Memory;
use crate::metadata::placement::{Member, Owners, Placement, State, View};

thread_local! {
    static NOW_MS: Cell<u64> = const { Cell::new(1_000_000) };
}

fn id(node: u16) -> NodeId {
    NodeId::new(node).unwrap()
}

fn open(node: u16, disk: &Memory) -> Records {
    Records::open(Disk::in_memory(disk), id(node), || NOW_MS.get()).unwrap()
}

/// The nodes of one region, numbered from 1.
pub(crate) struct Region {
    nodes: Vec<Records>,
    placement: Mutex<Placement>,
    pub(crate) down: Mutex<BTreeSet<NodeId>>,
    /// Number of lookup requests sent.
    pub(crate) requests: AtomicU64,
}

struct Link(Weak<Region>);

impl Cluster for Link {
    fn holders(&self, partitions: &[PartitionId]) -> Vec<Owners> {
        let region = self.0.upgrade().unwrap();
        partitions.iter().map(|partition| region.owners(*partition)).collect()
    }

    fn lookup(&self, requests: Vec<(NodeId, LookupRequest)>) -> Vec<Option<LookupResponse>> {
        let region = self.0.upgrade().unwrap();
        region.requests.fetch_add(requests.len() as u64, Ordering::Relaxed);
        let serve =
            |(node, request)| self.is_live(node).then(|| region.node(node).serve_lookup(&request).unwrap());
        requests.into_iter().map(serve).collect()
    }

    fn is_live(&self, node: NodeId) -> bool {
        self.0.upgrade().is_some_and(|region| !lock(&region.down).contains(&node))
    }
}

fn placement(nodes: impl Iterator<Item = NodeId>) -> Placement {
    let (region, zone) = (String::new(), String::new());
    let member = Member { node_id: id(1), state: State::Ready, eligible: true, region, zone, weight: 1 };
    Placement::new(&View { members: nodes.map(|node_id| Member { node_id, ..member.clone() }).collect() })
}

impl Region {
    pub(crate) fn new(nodes: Vec<Records>) -> Arc<Self> {
        let placement = Mutex::new(placement(nodes.iter().map(|node| node.inner.own)));
        let region = Arc::new(Self { nodes, placement, down: Mutex::default(), requests: AtomicU64::new(0) });
        region.nodes.iter().for_each(|node| node.set_cluster(Arc::new(Link(Arc::downgrade(&region)))));
        region
    }

    fn of(nodes: u16) -> Arc<Self> {
        Self::new((1..=nodes).map(|node| open(node, &Memory::default())).collect())
    }

    fn node(&self, node: NodeId) -> &Records {
        &self.nodes[usize::from(node.get()) - 1]
    }

    fn owners(&self, partition: PartitionId) -> Owners {
        lock(&self.placement).owners("", partition)
    }

    /// Delivers all queued pushes, and returns the number of invalidations among them.
    pub(crate) fn deliver(&self) -> usize {
        let mut invalidations = 0;
        // The second pass delivers the invalidations that the first one caused.
        for from in self.nodes.iter().chain(&self.nodes) {
            let others: Vec<_> =
                self.nodes.iter().map(|to| to.inner.own).filter(|to| *to != from.inner.own).collect();
            for (to, request) in from.take_updates(&others, |partition| self.owners(partition)) {
                invalidations += request.invalidated.len();
                self.node(to).invalidate(&request.invalidated);
                self.node(to).merge(request.records).unwrap();
            }
        }
        invalidations
    }

    /// The holders of a topic, and a node that is not among them.
    fn roles(&self, topic: &[u8]) -> (Vec<NodeId>, &Records) {
        let holders = self.owners(locate(topic).unwrap().1);
        (holders.iter().collect(), self.nodes.iter().find(|node| !holders.holds(node.inner.own)).unwrap())
    }
}

fn publish(node: &Records, topic: &[u8], body: &str) {
    node.publish(vec![node.record(topic.to_vec(), node.next_counter(), Some(body.into()))]).unwrap();
}

/// A topic's body: empty if there is none, and `None` if the lookup failed.
fn get(node: &Records, topic: &[u8]) -> Option<String> {
    let text = |mut records: Vec<Record>| {
        String::from_utf8(records.pop().and_then(|it| it.body).unwrap_or_default())
    };
    let decode =
        |all: Vec<_>| Ok::<_, Infallible>(all.into_iter().map(|records| text(records).unwrap()).collect());
    let Ok(mut values) = node.resolve::<String, _>(&[topic.to_vec()], decode);
    values.pop().unwrap().as_deref().cloned()
}

fn set(node: &Records, key: &str, body: Option<&str>) -> Vec<Record> {
    node.update_settings::<SettingsError>(|_| Ok(vec![(key.to_owned(), body.map(str::to_owned))])).unwrap()
}

#[test]
fn a_busy_holder_gets_its_records_later_but_a_dead_one_is_forgotten() {
    let (region, topic) = (Region::of(5), Topic::Host.named(b"1"));
    let (holders, author) = region.roles(&topic);
    let take = |nodes: &[NodeId]| author.take_updates(nodes, |partition| region.owners(partition));
    publish(author, &topic, "web");
    // The push to the first holder fails, and the others are backing off.
    let [(failed, request)] = take(&holders[..1]).try_into().unwrap();
    author.requeue(failed, request.records);
    lock(&region.down).insert(holders[2]);
    assert_eq!(take(&[]), []);
    region.deliver();
    let counts: Vec<_> = holders.iter().map(|node| region.node(*node).len(Reach::Partition)).collect();
    assert_eq!(counts, [1, 1, 0]);
    assert_eq!(take(&holders), []);
}

#[test]
fn results_are_cached_until_their_content_changes() {
    let (region, topic) = (Region::of(5), Topic::Host.named(b"1"));
    let (holders, reader) = region.roles(&topic);
    let requests = || region.requests.swap(0, Ordering::Relaxed);
    assert_eq!((get(reader, &topic).unwrap(), requests()), (String::new(), 3));
    assert_eq!((get(reader, &topic).unwrap(), requests()), (String::new(), 0), "empty results are cached");
    publish(region.node(holders[0]), &topic, "web");
    region.deliver();
    assert_eq!((get(reader, &topic).unwrap(), requests()), ("web".to_owned(), 3));

    publish(region.node(holders[1]), &topic, "web");
    assert_eq!(region.deliver(), 0, "another author with the same content");
    assert_eq!((get(reader, &topic).unwrap(), requests()), ("web".to_owned(), 0));
    assert_eq!(region.nodes.iter().filter(|node| node.len(Reach::Partition) > 0).count(), 3);

    // The invalidation is never delivered.
    publish(region.node(holders[2]), &topic, "db");
    assert_eq!(get(reader, &topic).unwrap(), "web");
    NOW_MS.set(NOW_MS.get() + LEASE_MS);
    assert_eq!(get(reader, &topic).unwrap(), "db");
}

#[test]
fn one_holder_is_enough_and_failures_are_not_cached() {
    let (region, topic) = (Region::of(5), Topic::Host.named(b"1"));
    let (holders, reader) = region.roles(&topic);
    publish(region.node(holders[2]), &topic, "web");
    lock(&region.down).extend(&holders);
    assert_eq!(get(reader, &topic), None);
    lock(&region.down).retain(|node| *node == holders[0]);
    assert_eq!(get(reader, &topic).unwrap(), "web", "the owner is down, and one replica is empty");

    // The new holders have no subscription for this node, so it must not keep its result.
    *lock(&region.placement) = placement([holders[1]].into_iter());
    region.node(holders[1]).merge(vec![reader.record(topic.clone(), reader.next_counter(), None)]).unwrap();
    assert_eq!(get(reader, &topic).unwrap(), "");
}

#[test]
fn one_empty_holder_does_not_establish_that_a_record_is_missing() {
    let (region, topic) = (Region::of(5), Topic::Host.named(b"1"));
    let (holders, reader) = region.roles(&topic);
    publish(region.node(holders[0]), &topic, "web");
    lock(&region.down).extend(&holders[..2]);
    assert_eq!(get(reader, &topic), None);
    lock(&region.down).clear();
    assert_eq!(get(reader, &topic).unwrap(), "web");
}

#[test]
fn an_invalidation_that_overtakes_a_response_prevents_caching() {
    let (region, topic) = (Region::of(5), Topic::Host.named(b"1"));
    let (holders, reader) = region.roles(&topic);
    let Ok(_) = reader.resolve(std::slice::from_ref(&topic), |_| {
        publish(region.node(holders[0]), &topic, "new");
        region.deliver();
        Ok::<_, Infallible>(vec!["old".to_owned()])
    });
    assert_eq!(get(reader, &topic).unwrap(), "new");
}

#[test]
fn large_lookups_are_paged() {
    let (region, body) = (Region::of(5), "x".repeat(BODY_BYTES_MAX));
    let topics: Vec<_> = (0..20_u8).map(|at| Topic::Host.named(&[at])).collect();
    topics.iter().for_each(|topic| publish(&region.nodes[0], topic, &body));
    region.deliver();
    let count = |all: Vec<Vec<Record>>| Ok::<_, Infallible>(all.iter().map(Vec::len).collect());
    let Ok(counts) = region.nodes[1].resolve(&topics, count);
    assert_eq!(counts, vec![Some(Arc::new(1)); 20]);
    assert!(region.requests.load(Ordering::Relaxed) > 4);
}

#[test]
fn a_node_keeps_a_foreign_record_only_until_its_owner_has_it() {
    let (region, topic) = (Region::of(5), Topic::Host.named(b"1"));
    let (holders, author) = region.roles(&topic);
    let misplaced = |node| author.misplaced(node, |partition| region.owners(partition)).unwrap();
    publish(author, &topic, "old");
    assert_eq!(misplaced(holders[1]), []);
    let sent = misplaced(holders[0]);
    publish(author, &topic, "new");
    author.release(sent).unwrap();
    assert_eq!(author.len(Reach::Partition), 1, "the new version has not been delivered");
    author.release(misplaced(holders[0])).unwrap();
    assert_eq!(author.len(Reach::Partition), 0);
}

#[test]
fn shared_addresses_are_bounded_and_records_expire() {
    let (disk, topic) = (Memory::default(), Topic::Address.named(&[7; 16]));
    let [one, other] = [open(1, &disk), open(2, &Memory::default())];
    let pointer = |member| Record { member, ttl: 10, ..one.record(topic.clone(), 2, Some(vec![])) };
    one.merge((1..100).map(pointer).collect()).unwrap();
    (1..100).rev().for_each(|member| other.merge(vec![pointer(member)]).unwrap());
    let digests = |node: &Records| node.digests(Reach::Partition, &[locate(&topic).unwrap().1]);
    assert_eq!((digests(&other), digests(&open(1, &disk))), (digests(&one), digests(&one)));
    NOW_MS.set(NOW_MS.get() + 4_000);
    let ttls: Vec<_> = one.read(&topic).unwrap().iter().map(|record| record.ttl).collect();
    assert_eq!(ttls, [6; ADDRESS_MEMBERS_MAX]);
    NOW_MS.set(NOW_MS.get() + 6_000);
    assert_eq!(one.read(&topic).unwrap(), []);
    one.expire().unwrap();
    assert_eq!((digests(&one), open(1, &disk).len(Reach::Partition)), (vec![(0, 0)], 0));
}

#[test]
fn settings_converge_in_any_order_despite_a_fast_clock_and_survive_restart() {
    let disk = Memory::default();
    let nodes = [open(1, &disk), open(2, &Memory::default())];
    let now = NOW_MS.replace(1 << 40);
    let mut writes = set(&nodes[1], "a", Some("fast"));
    NOW_MS.set(now);
    nodes[0].merge(writes.clone()).unwrap();
    writes.extend(
        [set(&nodes[0], "a", Some("é")), set(&nodes[1], "b", Some("b")), set(&nodes[1], "b", None)].concat(),
    );
    let invalid = [
        Record { counter: u64::MAX, body: None, ..writes[0].clone() },
        Record { counter: COUNTER_MAX, body: Some(vec![b'x'; BODY_BYTES_MAX + 1]), ..writes[0].clone() },
        Record { topic: Topic::Setting.named(&[b'x'; TOPIC_BYTES_MAX]), ..writes[0].clone() },
    ];
    writes.iter().rev().chain(&invalid).for_each(|record| nodes[0].merge(vec![record.clone()]).unwrap());
    nodes[1].merge(writes).unwrap();
    for node in nodes.iter().chain([&open(1, &disk)]) {
        assert_eq!(*node.settings().borrow(), [("a".to_owned(), "é".to_owned())].into());
    }
}

#[test]
fn retiring_a_setting_loses_to_a_write_that_is_still_on_its_way() {
    let (author, other) = (open(1, &Memory::default()), open(2, &Memory::default()));
    other.merge(set(&author, "key", Some("old"))).unwrap();
    let late = set(&author, "key", Some("new"));
    NOW_MS.set(NOW_MS.get() + 1_000);
    assert_eq!(other.retire_setting("key", "new").unwrap(), []);
    author.merge(other.retire_setting("key", "old").unwrap()).unwrap();
    assert!(other.settings().borrow().is_empty());
    other.merge(late).unwrap();
    assert!([author, other].iter().all(|node| node.settings().borrow()["key"] == "new"));
}

#[test]
fn settings_cannot_crowd_out_the_audit_log_or_a_logout() {
    let records = open(1, &Memory::default());
    let pretend = |count: usize| {
        // No topic is in this partition.
        let unused = (Reach::Cluster, PartitionId::all().last().unwrap());
        lock(&records.inner.digests).insert(unused, (count as u32, 0));
    };
    let write = |key: &str| Ok::<_, SettingsError>(vec![(key.to_owned(), Some(String::new()))]);
    pretend(350_000);
    assert!(matches!(records.update_settings(|_| write("rules")), Err(SettingsError::Full)));
    records.update_access_settings(|_| write("logout/ada")).unwrap();
    assert!(records.settings().borrow().contains_key("logout/ada"));
    // The audit log does not use up the reserve.
    pretend(Reach::Cluster.limits().1 - 2);
    records.append_audit(vec![6]).unwrap();
    records.update_access_settings(|_| write("logout/bob")).unwrap();
    assert!(matches!(records.update_access_settings(|_| write("logout/eve")), Err(SettingsError::Full)));
    records.append_audit(vec![7]).unwrap();
    assert_eq!(records.read_audit(1).unwrap(), [[7]]);
}
