//! For every table: columns pass through intact, totals are preserved, and tag values are resolved in one
//! request.

use metaflow_schema::{
    tables::{APPLICATION_MAP_1M, APPLICATION_MAP_1S, NETWORK_MAP_1M, NETWORK_MAP_1S},
    texts::StringColumn,
};

use super::*;

/// Labels rows for traffic between a process and nginx.
fn label<const COLUMNS: usize>(
    table: &'static Table,
    rows: usize,
    cells: [(&str, Vec<u64>); COLUMNS],
) -> (Rows, FakeDictionary) {
    let strings = ["", "GET", "/a", "/b", "shop", "text \u{e9}"].map(str::to_owned).to_vec();
    let addresses = vec![vec![10, 1, 0, 5], vec![10, 1, 0, 6]];
    let all = |value: u64| vec![value; rows];
    let mut cells = table.cells(cells);
    let client = |value: &dyn Fn(u64) -> u64| (0..rows as u64).map(value).collect();
    cells.extend(table.cells([("server_ip", all(1)), ("server_port", all(80)), ("protocol", all(6))]));
    if table.field("client_ip").is_some() {
        cells.extend(table.cells([
            ("client_ip", client(&|row| row % 2)),
            ("client_pid", client(&|row| if row % 2 == 0 { 14 } else { 0 })),
        ]));
    }
    // Every map entry is the same.
    let lengths = cells.iter().filter(|(field, _)| Some(*field) == table.field("attributes"));
    let entries = |lengths: &[u64]| [4, 5].repeat(lengths.iter().sum::<u64>() as usize);
    let elements = lengths.map(|(field, lengths)| (*field, entries(lengths))).collect();
    let columns = Columns { strings, addresses, cells, elements };
    let numbers = FakeDictionary::default();
    let snapshot = two_hosts(&numbers);
    let input = Input { snapshot: &snapshot, names: &numbers, id: ID };
    let labeled = input.label_columns(table, rows, columns).unwrap();
    (labeled, numbers)
}

fn texts(rows: &[&str]) -> ColumnData {
    let mut texts = StringColumn::default();
    rows.iter().for_each(|text| texts.push_str(text));
    ColumnData::Text(texts)
}

#[test]
fn requests_keep_every_column_and_tag_both_sides() {
    let (rows, numbers) = label(
        &L7_FLOW_LOG,
        4,
        [
            ("client_port", vec![1, 2, 3, 65_535]),
            ("time", vec![1_700_000_000_000_000; 4]),
            ("response_status", vec![0, 3, 4, 0]),
            ("request_type_id", vec![1, 1, 1, 0]),
            ("endpoint_id", vec![2, 3, 2, 2]),
            ("request_domain_id", vec![4; 4]),
            ("request_resource", vec![2, 3, 5, 0]),
            ("attributes", vec![0, 1, 0, 0]),
            ("response_code", vec![200, -1, 404, 200].into_iter().map(zigzag).collect()),
            ("request_length", vec![10, 20, 30, 40]),
        ],
    );
    assert_eq!((rows.len(), *numbers.requests.borrow()), (4, 1));
    assert_eq!(rows.column("agent_id"), Some(&ColumnData::U32(vec![71; 4])));
    assert_eq!(rows.column("batch_seq"), Some(&ColumnData::U64(vec![9; 4])));
    assert_eq!(rows.column("client_port"), Some(&ColumnData::U16(vec![1, 2, 3, 65_535])));
    assert_eq!(rows.column("response_code"), Some(&ColumnData::I32(vec![200, -1, 404, 200])));
    assert_eq!(rows.column("request_length"), Some(&ColumnData::U64(vec![10, 20, 30, 40])));
    assert_eq!(rows.column("request_resource"), Some(&texts(&["/a", "/b", "text \u{e9}", ""])));
    let Some(ColumnData::Map(offsets, parts)) = rows.column("attributes") else { panic!("no map") };
    assert_eq!([0, 1, 2, 3].map(|row| offsets.range(row).len()), [0, 1, 0, 0]);
    assert_eq!(parts.each_ref().map(|part| part.text(0)), ["shop", "text \u{e9}"]);
    let names =
        |kind, column: &str| (0..4).map(|row| numbers.name(kind, number(&rows, column, row))).collect();
    let endpoints: Vec<_> = names(Kind::Endpoint, "endpoint_id");
    assert_eq!(endpoints, ["/a", "/b", "/a", "/a"]);
    let methods: Vec<_> = names(Kind::RequestType, "request_type_id");
    assert_eq!(methods, ["GET", "GET", "GET", ""]);
    let domains: Vec<_> = names(Kind::RequestDomain, "request_domain_id");
    assert_eq!(domains, ["shop"; 4]);
    assert_eq!(rows.column("version_id"), Some(&ColumnData::U32(vec![0; 4])));
    // Clients alternate between a known process and a bare host; the server is nginx.
    let clients: Vec<_> = names(Kind::Process, "process_id_0");
    assert_eq!(clients, ["curl", "", "curl", ""]);
    let ips = [5, 6, 5, 6].map(|last| cell(&format!("10.1.0.{last}")));
    assert_eq!(rows.column("ip_0"), Some(&ColumnData::Ip(ips.to_vec())));
    let servers: Vec<_> = names(Kind::Unit, "unit_id_1");
    assert_eq!(servers, ["nginx"; 4]);
}

#[test]
fn flows_keep_every_metric() {
    let (rows, numbers) = label(
        &L4_FLOW_LOG,
        2,
        [
            ("start_time", vec![5, 6]),
            ("is_new_flow", vec![1, 0]),
            ("tcp_flags_bit_0", vec![2, 16]),
            ("mac_0", vec![1 << 47, 0]),
            ("vlan", vec![4_095, 0]),
            ("byte_tx", vec![100, 200]),
            ("rrt_max", vec![9, 3]),
            ("rtt_sum", vec![7, 8]),
            ("ooo_rx", vec![1, 2]),
        ],
    );
    let figures = [
        ("start_time", [5, 6]),
        ("is_new_flow", [1, 0]),
        ("tcp_flags_bit_0", [2, 16]),
        ("mac_0", [1 << 47, 0]),
        ("vlan", [4_095, 0]),
        ("byte_tx", [100, 200]),
        ("rrt_max", [9, 3]),
        ("rtt_sum", [7, 8]),
        ("ooo_rx", [1, 2]),
        ("art_max", [0, 0]),
    ];
    for (column, expected) in figures {
        assert_eq!([0, 1].map(|row| number::<i64>(&rows, column, row)), expected, "{column}");
    }
    assert_eq!(numbers.name(Kind::Host, number(&rows, "host_id_1", 0)), "web-1");
}

#[test]
fn metrics_go_to_their_tables_with_their_totals() {
    for (table, figure) in [
        (&NETWORK_MAP_1S, "packet_tx"),
        (&NETWORK_MAP_1M, "packet_tx"),
        (&APPLICATION_MAP_1S, "request"),
        (&APPLICATION_MAP_1M, "request"),
    ] {
        let (rows, _) = label(table, 3, [("time", vec![60; 3]), (figure, vec![1, 2, 3])]);
        let total: i64 = (0..3).map(|row| number::<i64>(&rows, figure, row)).sum();
        assert_eq!((rows.table().name, total), (table.name, 6));
    }
}

#[test]
fn a_batch_without_rows_or_columns_is_an_empty_block() {
    assert!(label(&L7_FLOW_LOG, 0, []).0.is_empty());
}
