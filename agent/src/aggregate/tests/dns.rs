//! Tests of DNS queries whose status depends on what the resolver does next.

use super::*;

/// A DNS query: its name and type, the response time in milliseconds, and the status.
fn lookup(name: &str, kind: &str, at_ms: u64, status: ResponseStatus) -> BoxedRequestRecord {
    let answered = (status != ResponseStatus::Timeout).then_some(500);
    let mut lookup = request_record(BEGIN + at_ms * 1_000, name, status, answered);
    lookup.protocol = L7Protocol::Dns;
    lookup.response_code = match status {
        ResponseStatus::ClientError => 3,
        ResponseStatus::ServerError => 5,
        _ => 0,
    };
    lookup.texts.set(Text::RequestType, kind);
    let result = if kind == "AAAA" { "SOA=ns TTL=60" } else { "A=10.0.0.1 TTL=60" };
    lookup.texts.set(Text::Result, if status == ResponseStatus::Normal { result } else { "" });
    lookup
}

#[test]
fn search_domain_misses_are_not_errors() {
    use ResponseStatus::{ClientError, Normal, ServerError, Timeout};
    /// Checks how many of these queries count as errors and how many as timeouts.
    #[track_caller]
    fn check(lookups: &[(&str, &str, u64, ResponseStatus)], expected: [u64; 2]) {
        for ticks in [false, true] {
            let mut emitter = Emitter::new(Config::default());
            for (name, kind, at_ms, status) in lookups {
                let mut input = Input::default();
                input.records.push((flow(*at_ms, 1, 53), lookup(name, kind, *at_ms, *status)));
                let now = BEGIN + at_ms * 1_000;
                emitter.accept(&mut input, now, &UnknownHost);
                if ticks {
                    emitter.tick(now, now);
                }
            }
            emitter.finish(BEGIN);
            let chunks = emitter.take();
            let of_second = chunks.iter().filter(|chunk| chunk.table.name == APPLICATION_MAP_1S.name);
            let sum = |name| of_second.clone().flat_map(|chunk| column(chunk, name)).sum::<u64>();
            assert_eq!([sum("client_error") + sum("server_error"), sum("timeout")], expected, "{lookups:?}");
            assert_eq!(sum("request"), lookups.len() as u64);
        }
    }
    // A resolver trying search domains, and the reverse order with the bare name first.
    let search = [
        ("cart.shop.a.local", "A", 0, ClientError),
        ("cart.shop.b.local", "A", 1, ClientError),
        ("cart.shop", "A", 2, Normal),
    ];
    check(&search, [0, 0]);
    check(&[("cart.shop", "A", 0, ClientError), ("cart.shop.a.local", "A", 900, Normal)], [0, 0]);
    check(&[("cart.a.local", "A", 0, ServerError), ("cart.b.local", "A", 1, Normal)], [0, 0]);
    // The same name on the next server, after the first one failed.
    check(&[("cart.shop", "A", 0, ServerError), ("cart.shop", "A", 1, Normal)], [1, 0]);
    // A server knows the name for only one address family, or fails for the family that exists.
    check(&[("cart.shop", "AAAA", 0, ServerError), ("cart.shop", "A", 1, Normal)], [0, 0]);
    check(&[("cart.shop", "A", 0, Normal), ("cart.shop", "AAAA", 2, ServerError)], [0, 0]);
    check(&[("cart.shop", "A", 0, ServerError), ("cart.shop", "AAAA", 1, Normal)], [1, 0]);
    // The same search again later, and one that finds nothing.
    let again = search.map(|(name, kind, at, status)| (name, kind, at + 60_000, status));
    check(&[search, again].concat(), [0, 0]);
    check(&[&search[..], &[("cart.shop.a.local", "A", 60_000, ClientError)]].concat(), [1, 0]);
    check(&[("card.shop", "A", 0, ClientError), ("cart.shop", "A", 1, Normal)], [1, 0]);
    check(&[("cart.shop", "A", 0, ClientError), ("cart.shop", "A", 5_000, Normal)], [1, 0]);
    check(
        &[("5.0.0.10.in-addr.arpa", "PTR", 0, ClientError), ("5.1.0.10.in-addr.arpa", "PTR", 1, Normal)],
        [1, 0],
    );
    // Many lookups in a row.
    let many: Vec<_> = (0..100)
        .flat_map(|nth| search.map(|(name, kind, at, status)| (name, kind, at + nth * 70, status)))
        .collect();
    check(&many, [0, 0]);
    // Another server already responded to the query.
    check(&[("cart.shop", "A", 1, Normal), ("cart.shop", "A", 0, Timeout)], [0, 0]);
    check(&[("cart.shop", "AAAA", 1, Normal), ("cart.shop", "A", 0, Timeout)], [0, 1]);
}

#[test]
fn container_lookup_counts_once_per_side_despite_docker_port_translation() {
    use ObservationPoint::{ClientProcess, ServerProcess};
    let calls = [(ClientProcess, 53), (ServerProcess, 60_557)].map(|(point, port)| {
        let mut flow = flow(port.into(), 1, port);
        flow.endpoints.server_ip = [127, 0, 0, 11].into();
        call_of(flow, point, lookup("cart", "A", 0, ResponseStatus::Normal), None)
    });
    let mut emitter = Emitter::new(Config { sees_processes: true, ..Config::default() });
    emitter.accept(&mut Input { calls: calls.into(), ..Default::default() }, BEGIN, &UnknownHost);
    emitter.finish(BEGIN);
    let chunks = emitter.take();
    let metrics = of_table(&chunks, &APPLICATION_MAP_1S);
    assert_eq!((column(metrics, "request"), column(metrics, "server_port")), (vec![1, 1], vec![53, 53]));
    assert_eq!(column(metrics, "server_key")[0], column(metrics, "server_key")[1]);
}
