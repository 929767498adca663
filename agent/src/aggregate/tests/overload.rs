//! Tests of request rates above the request log's limit.

use super::*;

/// The number of requests that the log rows represent, excluding duplicates.
fn requests_of_log(chunks: &[Chunk]) -> u64 {
    let log = chunks.iter().filter(|chunk| chunk.table.name == L7_FLOW_LOG.name);
    log.map(|chunk| {
        let [sampled_out, duplicate] = ["sampled_out", "duplicate"].map(|name| column(chunk, name));
        let cell = |cells: &[u64], row: usize| cells.get(row).copied().unwrap_or(0);
        let rows = (0..chunk.rows as usize).filter(|row| cell(&duplicate, *row) == 0);
        rows.map(|row| 1 + cell(&sampled_out, row)).sum::<u64>()
    })
    .sum()
}

#[test]
fn sampled_log_totals_match_the_metrics() {
    let mut emitter =
        Emitter::new(Config { sees_processes: true, request_rows_max: 100, ..Config::default() });
    let mut chunks = Vec::new();
    for at in 0..30_000_u64 {
        // Each connection has one request, observed in packets first.
        let now = BEGIN + at * 100;
        let flow = FlowInfo {
            endpoints: FlowEndpoints { client_port: u16::try_from(at).unwrap(), ..flow(at, 1, 80).endpoints },
            ..flow(at, 1, if at % 3 == 0 { 443 } else { 80 })
        };
        let seen = || request_record(now, "/", ResponseStatus::Normal, Some(100));
        let mut input = Input { records: vec![(flow, seen())], ..Default::default() };
        emitter.accept(&mut input, now, &Here);
        let mut input =
            Input { calls: vec![call_of(flow, ObservationPoint::ServerProcess, seen(), None)], ..input };
        emitter.accept(&mut input, now + 50, &Here);
        if at % 1_000 == 0 {
            emitter.tick(now, now);
            chunks.append(&mut emitter.take());
        }
    }
    let end = BEGIN + 10_000_000;
    (0..4).for_each(|second| emitter.tick(end, end + second * 1_000_000));
    chunks.append(&mut emitter.take());
    assert_eq!(totals(&chunks)["application_map.1s"].1, 30_000);
    assert_eq!(requests_of_log(&chunks), 30_000);
    let rows = totals(&chunks)["l7_flow_log"].0;
    assert!(rows < 500, "{rows} rows");
}

#[test]
fn kernel_counted_requests_are_in_the_metrics_with_one_row() {
    let exchanges = RequestSums {
        requests: 90,
        responses: 89,
        client_errors: 5,
        server_errors: 4,
        timeouts: 1,
        duration_sum_ns: 890_000,
        duration_max_ns: 30_000,
    };
    let call = |counted| {
        let record = request_record(BEGIN, "/", ResponseStatus::Normal, Some(100));
        call_of(flow(1, 1, 80), ObservationPoint::ServerProcess, record, counted)
    };
    let mut input = Input { calls: vec![call(None), call(Some(exchanges))], ..Default::default() };
    let (chunks, counters) = run(Config { sees_processes: true, ..Config::default() }, &mut input);
    assert_eq!((counters.records, counters.sampled_out), (91, 90));
    assert_eq!((of_table(&chunks, &L7_FLOW_LOG).rows, requests_of_log(&chunks)), (2, 91));
    let application = of_table(&chunks, &APPLICATION_MAP_1S);
    let columns = ["request", "response", "client_error", "server_error", "rrt_sum", "rrt_count", "rrt_max"];
    let expected = [91, 90, 5, 4, 990, 90, 100];
    assert_eq!(columns.map(|name| column(application, name)), expected.map(|figure| vec![figure]));
    assert_eq!(column(application, "timeout"), [1]);
    // The reported request, of 100 us, is the sample for the 89 others.
    let histogram = column(application, "rrt_histogram")[0] as usize;
    assert_eq!(application.columns.strings[histogram], "9018");
}

#[test]
fn row_represents_only_its_own_client_and_outcome() {
    let burst = (0..1_000).map(|_| (1, ResponseStatus::Normal));
    let requests = burst.chain([(2, ResponseStatus::Normal), (1, ResponseStatus::ServerError)]);
    let records = requests.map(|(client, status)| {
        (flow(client.into(), client, 80), request_record(BEGIN, "/", status, Some(100)))
    });
    let mut input = Input { records: records.collect(), ..Input::default() };
    let (chunks, _) = run(Config { request_rows_max: 100, ..Config::default() }, &mut input);
    let mut last = column(of_table(&chunks, &L7_FLOW_LOG), "sampled_out").split_off(100);
    last.sort_unstable();
    assert_eq!(last, [0, 0, 899]);
}

#[test]
fn sampled_requests_that_cross_two_interfaces_count_once_in_the_log() {
    for interfaces in [[2, 3], [3, 2]] {
        let copies = |at: u64| {
            interfaces.map(|interface_index| {
                let endpoints =
                    FlowEndpoints { client_port: 1 + (at % 50) as u16, ..flow(0, 1, 80).endpoints };
                let id = at % 50 * 10 + u64::from(interface_index);
                let record = request_record(BEGIN + at * 100, "/", ResponseStatus::Normal, Some(100));
                (FlowInfo { endpoints, interface_index, ..flow(id, 1, 80) }, record)
            })
        };
        let mut emitter = Emitter::new(Config { request_rows_max: 100, ..Config::default() });
        for at in 0..30_000 {
            let mut input = Input { records: copies(at).into(), ..Input::default() };
            emitter.accept(&mut input, BEGIN + at * 100, &Here);
        }
        emitter.finish(BEGIN + 10_000_000);
        let chunks = emitter.take();
        assert_eq!((totals(&chunks)["application_map.1s"].1, requests_of_log(&chunks)), (30_000, 30_000));
    }
}

#[test]
fn errors_that_the_kernel_counted_for_a_server_at_its_client_are_in_the_metrics() {
    let call = |counted| {
        let record = request_record(BEGIN, "/", ResponseStatus::Normal, Some(100));
        call_of(flow(1, 1, 80), ObservationPoint::ServerProcess, record, Some(counted))
    };
    let exchanges = RequestSums { requests: 90, responses: 90, ..RequestSums::default() };
    let errors = RequestSums { server_errors: 4, ..RequestSums::default() };
    let mut input = Input { calls: vec![call(exchanges), call(errors)], ..Default::default() };
    let (chunks, _) = run(Config { sees_processes: true, ..Config::default() }, &mut input);
    let application = of_table(&chunks, &APPLICATION_MAP_1S);
    assert_eq!(["request", "server_error"].map(|name| column(application, name)), [[90], [4]]);
}

/// More than the agent remembers at a time.
#[test]
fn requests_on_many_new_connections_count_once() {
    const CONNECTIONS: u64 = 150_000;
    let mut emitter =
        Emitter::new(Config { sees_processes: true, request_rows_max: 100, ..Config::default() });
    for at in 0..CONNECTIONS {
        let (now, own) = (BEGIN + at * 200, flow(2 * at, 1, 80 + (at >> 16) as u16));
        let own = FlowInfo { endpoints: FlowEndpoints { client_port: at as u16, ..own.endpoints }, ..own };
        let copy = FlowInfo { interface_index: 3, flow_id: 2 * at + 1, ..own };
        let seen = || request_record(now, "/", ResponseStatus::Normal, Some(100));
        // Every other one is also observed in its process.
        let call = (at % 2 == 0).then(|| call_of(own, ObservationPoint::ServerProcess, seen(), None));
        let records = vec![(own, seen()), (copy, seen())];
        emitter.accept(&mut Input { records, calls: Vec::from_iter(call), ..Input::default() }, now, &Here);
        if at % 1_000 == 0 {
            emitter.tick(now, now);
        }
    }
    emitter.finish(BEGIN + 100_000_000);
    assert_eq!(totals(&emitter.take())["application_map.1s"].1, CONNECTIONS);
}

#[test]
fn only_a_row_for_several_clients_has_the_link_of_any() {
    // Ten clients are kept apart at this limit.
    for (clients, merged) in [(10, 0), (50, 1)] {
        let records = (0..1_000).map(|at| {
            let client = (at % clients) as u8;
            (flow(client.into(), client, 80), request_record(BEGIN, "/", ResponseStatus::Normal, Some(100)))
        });
        let mut input = Input { records: records.collect(), ..Input::default() };
        let (chunks, _) = run(Config { request_rows_max: 100, ..Config::default() }, &mut input);
        let keys = column(of_table(&chunks, &L7_FLOW_LOG), "client_key");
        let any = u64::from(metaflow_schema::tables::sides::ANY_CLIENT_KEY);
        assert_eq!(
            (keys.iter().filter(|key| **key == any).count(), requests_of_log(&chunks)),
            (merged, 1_000)
        );
    }
}

#[test]
fn rows_keep_their_server_however_many_an_interval_has() {
    let mut emitter = Emitter::new(Config { interval_keys: 10, ..Config::default() });
    for port in 1..=200 {
        let record = request_record(BEGIN, "/", ResponseStatus::Normal, Some(100));
        let mut input = Input { records: vec![(flow(port.into(), 1, port), record)], ..Input::default() };
        emitter.accept(&mut input, BEGIN, &Here);
        emitter.tick(BEGIN, BEGIN);
    }
    assert!(
        emitter.application_rows.iter().all(|rows| rows.rows() >= 150),
        "full intervals are flushed early"
    );
    emitter.finish(BEGIN);
    let chunks = emitter.take();
    let servers = |table| {
        let mut keys = column(of_table(&chunks, table), "server_key");
        keys.sort_unstable();
        keys
    };
    assert_eq!([servers(&APPLICATION_MAP_1S), servers(&APPLICATION_MAP_1M)], [&L7_FLOW_LOG; 2].map(servers));
}
