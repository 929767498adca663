//! Tests of the cardinality limits.

use std::collections::HashSet;

use super::{
    super::{Config, NodeId},
    *,
};
use crate::local_state::{Disk, Memory};

const KIND: Kind = Kind::Endpoint;

fn open(names_max: usize) -> Dictionary {
    let config = Config { names_max, ..Config::new(NodeId::new(7).unwrap()) };
    Dictionary::open(Disk::in_memory(&Memory::default()), config, &HashMap::new()).unwrap()
}

fn ids_for(dictionary: &Dictionary, agent_id: u32, minute: u32, names: &[String]) -> Vec<u32> {
    let wanted: Vec<_> = names.iter().map(|name| (KIND, name.as_str())).collect();
    dictionary.for_rows(agent_id, minute).ids_in_rows(&wanted, observed(names.len())).unwrap()
}

fn observed(values: usize) -> impl Iterator<Item = (usize, Source<'static>)> {
    (0..values).map(|at| (at, Source::Observed(Service::default())))
}

fn names(of: &str, count: usize) -> Vec<String> {
    (0..count).map(|name| format!("{of}{name}")).collect()
}

#[test]
fn scanner_exhausts_only_its_own_limit() {
    let dictionary = open(1_000_000);
    let scanned = ids_for(&dictionary, 1, 0, &names("/guess/", 50_000));
    let other = dictionary.lookup(KIND, OTHER).unwrap();
    assert_eq!(scanned.iter().filter(|id| **id != other).count(), 1_000);
    let honest = ids_for(&dictionary, 2, 0, &names("/shop/", 100));
    assert!(!honest.contains(&other), "another host is not concerned");
    assert_eq!(ids_for(&dictionary, 1, 1, &names("/shop/", 100)), honest, "what is known stays known");
    let stats = dictionary.stats();
    assert_eq!((stats[0].names, stats[0].overflowed), (1_101, 49_000));
    let next_hour = ids_for(&dictionary, 1, 60, &names("/later/", 10));
    assert!(!next_hour.contains(&other), "there is a new allowance every hour");
}

#[test]
fn repeating_values_does_not_lift_the_limit() {
    let dictionary = open(1_000_000);
    for minute in [0, RECURRENCE_MINUTES] {
        ids_for(&dictionary, 1, minute, &names("/guess/", 15_000));
    }
    assert_eq!(dictionary.stats()[0].names, 11_001);
}

#[test]
fn recurring_value_gets_an_id_during_a_scan() {
    let dictionary = open(1_000_000);
    let used = names("/shop/", 20);
    let mut named = HashSet::new();
    for minute in 0..30 {
        ids_for(&dictionary, 1, minute, &names(&format!("/guess/{minute}/"), 5_000));
        let ids = ids_for(&dictionary, 1, minute, &used);
        let other = dictionary.lookup(KIND, OTHER).unwrap();
        named.extend(used.iter().zip(ids).filter(|(_, id)| *id != other).map(|(name, _)| name));
        assert!(
            minute >= RECURRENCE_MINUTES || named.is_empty(),
            "the rows of a minute do not count as again"
        );
    }
    assert_eq!(named.len(), used.len());
    assert!(dictionary.stats()[0].names < 1_100, "{:?}", dictionary.stats());
}

#[test]
fn one_off_values_fill_at_most_half_of_a_kind() {
    let dictionary = open(10_000);
    for hour in 0..24 * 7 {
        ids_for(&dictionary, 1, hour * 60, &names(&format!("/guess/{hour}/"), 1_100));
    }
    let other = dictionary.lookup(KIND, OTHER).unwrap();
    assert!(dictionary.stats()[0].names <= 5_001, "{:?}", dictionary.stats());
    let used = names("/shop/", 1_000);
    let now = 24 * 7 * 60;
    assert!(ids_for(&dictionary, 2, now, &used).iter().all(|id| *id == other));
    // Values that share a slot get their IDs one after another.
    let unnamed = |minute: u32| {
        ids_for(&dictionary, 2, now + minute, &used).into_iter().filter(|id| *id == other).count()
    };
    assert!(unnamed(RECURRENCE_MINUTES) < 20, "a new service gets its names");
    let minutes = RECURRENCE_MINUTES..RECURRENCE_MINUTES * 5;
    assert_eq!(minutes.map(unnamed).collect::<Vec<_>>().last(), Some(&0));
}

fn service(host: u32, port: u16) -> Service {
    Service { ip: u128::from(host).to_be_bytes(), port }
}

/// Labels `count` values that one service has never had. Returns how many of them get an ID.
fn admitted(dictionary: &Dictionary, minute: u32, kind: Kind, service: Service, count: usize) -> usize {
    let names = names(&format!("{minute}/{:x}/{}/", u128::from_be_bytes(service.ip), service.port), count);
    let wanted: Vec<_> = names.iter().map(|name| (kind, name.as_str())).collect();
    let ids = dictionary
        .for_rows(1, minute)
        .ids_in_rows(&wanted, (0..count).map(|at| (at, Source::Observed(service))))
        .unwrap();
    let other = dictionary.lookup(kind, OTHER);
    ids.into_iter().filter(|id| Some(*id) != other).count()
}

#[test]
fn scanned_service_does_not_affect_other_services_or_kinds() {
    let dictionary = open(1_000_000);
    let scanned = service(1, 80);
    assert_eq!(admitted(&dictionary, 0, KIND, scanned, 20_000), 1_000);
    for (kind, service) in [
        (KIND, service(1, 81)),
        (KIND, service(2, 80)),
        (Kind::RequestType, scanned),
        (Kind::Process, Service::default()),
    ] {
        assert_eq!(admitted(&dictionary, 1, kind, service, 900), 900, "{kind:?} of {service:?}");
    }
    let shared = [scanned, service(1, 81)].map(|service| (0, Source::Observed(service))).into_iter();
    dictionary.for_rows(1, 1).ids_in_rows(&[(KIND, "/refund")], shared).unwrap();
    assert!(dictionary.lookup(KIND, "/refund").is_some(), "the scanner guessed another service's endpoint");

    let scope = LimitScope::Service(scanned);
    assert_eq!(
        dictionary.limits_reached(60),
        [LimitReached { agent_id: 1, scope, service: None, kind: KIND, rejected: 19_000 }]
    );
    assert_eq!(dictionary.limits_reached(61), []);
}

#[test]
fn more_addresses_and_ports_do_not_multiply_the_limit() {
    let dictionary = open(1_000_000);
    let scan = |service| admitted(&dictionary, 0, KIND, service, 500);
    assert_eq!((0..30).map(|host| scan(service(host, 80))).sum::<usize>(), 3_000);
    assert_eq!((100..130).map(|port| scan(service(1, port))).sum::<usize>(), 7_000);
    let scopes: Vec<_> = dictionary.limits_reached(0).iter().map(|reached| reached.scope).collect();
    assert_eq!(scopes, [LimitScope::Port(80), LimitScope::Agent]);
}

#[test]
fn limit_shrinks_while_a_scan_continues() {
    let dictionary = open(1_000_000);
    let scan = |hour: u32| admitted(&dictionary, hour * 60 + 30, KIND, service(1, 80), 2_000);
    assert_eq!([0, 1, 2, 4].map(scan), [1_000, 100, 100, 1_000]);
}

#[test]
fn retried_rows_are_charged_once() {
    let dictionary = open(1_000_000);
    let used = names("/shop/", 600);
    let wanted: Vec<_> = used.iter().map(|name| (KIND, name.as_str())).collect();
    dictionary.suspend(true);
    assert!(dictionary.for_rows(1, 0).ids_in_rows(&wanted, observed(600)).is_err());
    dictionary.suspend(false);
    dictionary.for_rows(1, 0).ids_in_rows(&wanted, observed(600)).unwrap();
    assert_eq!(dictionary.lookup(KIND, OTHER), None);
}

#[test]
fn counters_are_bounded() {
    let mut usage = Usage::default();
    for host in 0..COUNTERS_MAX as u32 + 1_000 {
        usage.charge(1, KIND, Source::Observed(service(host, 80)), 1);
    }
    assert_eq!(usage.counters.len(), COUNTERS_MAX);
    assert!(
        usage.exhausted(1, KIND, Source::Observed(service(u32::MAX, 81))).is_some(),
        "the agent's limit still applies"
    );
}

#[test]
fn each_service_over_its_limit_has_a_warning_for_a_while() {
    let dictionary = open(1_000_000);
    for (service, count) in [("front", 1_001), ("cart", 10), ("search", 1_001), ("front", 1_002)] {
        let endpoints = names(&format!("/{service}/"), count);
        let values = Vec::from_iter(endpoints.iter().map(|endpoint| (KIND, endpoint.as_str(), service)));
        dictionary.for_rows(1, 0).admit(&values).unwrap();
    }
    let warned = |agent_id, minute| {
        Vec::from_iter(dictionary.recent_overflows(agent_id, minute).into_iter().map(|it| it.service))
    };
    assert_eq!(warned(1, 1), ["search", "front"]);
    assert!(warned(1, 2).is_empty() && warned(2, 0).is_empty());
}

#[test]
fn one_sender_names_a_large_fleet_beside_a_scanned_service() {
    let dictionary = open(1_000_000);
    let limited = dictionary.for_rows(1, 0);
    let admit = |services: &[String], endpoints: &[String]| {
        let values = endpoints.iter().zip(services.iter().cycle());
        let values = values.map(|(endpoint, service)| (KIND, endpoint.as_str(), service.as_str()));
        limited.admit(&Vec::from_iter(values)).unwrap()
    };
    assert_eq!(admit(&["front".to_owned()], &names("/guess/", 5_000)), Some(1_000));
    assert_eq!(admit(&names("service-", 2_500), &names("/shop/", 25_000)), None);
    let instances = names("pod-", 25_000);
    limited.ids(&Vec::from_iter(instances.iter().map(|name| (Kind::AppInstance, name.as_str())))).unwrap();
    assert_eq!(dictionary.lookup(Kind::AppInstance, OTHER), None);
    let [reached] = &dictionary.limits_reached(0)[..] else { panic!("only one service was scanned") };
    assert_eq!((reached.service.as_deref(), reached.rejected), (Some("front"), 4_000));

    assert_eq!(admit(&names("random-", 2_500), &names("/random/", 75_000)), Some(74_000));
}
