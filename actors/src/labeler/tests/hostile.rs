//! Arbitrary columns yield either complete rows or an error that names the column, and never a panic.

use proptest::prelude::*;

use super::*;

fn label(table: &'static Table, rows: usize, columns: Columns) -> Result<Rows, Malformed> {
    let numbers = FakeDictionary::default();
    let snapshot = two_hosts(&numbers);
    let input = Input { snapshot: &snapshot, names: &numbers, id: ID };
    match input.label_columns(table, rows, columns) {
        Ok(rows) => Ok(rows),
        Err(Error::Malformed(malformed)) => Err(malformed),
    }
}

/// The error for a two-row request batch with this column.
fn rejection(column: &str, cells: &[u64], edit: impl FnOnce(&mut Columns)) -> String {
    let mut columns = Columns {
        strings: vec![String::new(), "a".into()],
        addresses: vec![vec![10, 0, 0, 1]],
        elements: vec![],
        cells: L7_FLOW_LOG.cells([(column, cells.to_vec())]),
    };
    edit(&mut columns);
    label(&L7_FLOW_LOG, 2, columns).unwrap_err().to_string()
}

#[test]
fn each_validation_error_is_specific() {
    let cases: [(&str, &[u64], &str); 8] = [
        ("flow_id", &[1], "column flow_id has 1 values, but the batch has 2 rows"),
        ("version_id", &[0; 3], "column version_id has 3 values, but the batch has 2 rows"),
        ("endpoint_id", &[0, 2], "column endpoint_id contains 2, which is out of range"),
        ("trace_id", &[9, 0], "column trace_id contains 9, which is out of range"),
        ("l7_protocol", &[0, 256], "column l7_protocol contains 256, which is out of range"),
        ("client_port", &[65_536, 0], "column client_port contains 65536, which is out of range"),
        ("time", &[u64::MAX, 0], "column time contains 18446744073709551615, which is out of range"),
        ("server_ip", &[0, 1], "column server_ip contains 1, which is out of range"),
    ];
    for (column, cells, expected) in cases {
        assert_eq!(rejection(column, cells, |_| ()), expected);
    }
    let cases = [
        (
            rejection("flow_id", &[], |columns| columns.strings = vec!["x".into()]),
            "the first string of the batch is not empty",
        ),
        (
            rejection("flow_id", &[], |columns| columns.addresses = vec![vec![1; 5]]),
            "an address of the batch has 5 bytes",
        ),
        (
            rejection("trace_id", &[1, 1], |columns| columns.strings[1] = "x".repeat(40 << 20)),
            "at column trace_id, the batch's strings exceed the limit of 4194304 bytes",
        ),
    ];
    for (actual, expected) in cases {
        assert_eq!(actual, expected);
    }
}

#[test]
fn batch_spanning_too_many_partitions_is_rejected() {
    let of_hours = |hours: u64| {
        let times = (0..hours).map(|hour| hour * 3_600_000_000).collect();
        let columns = Columns { cells: L7_FLOW_LOG.cells([("time", times)]), ..Columns::default() };
        label(&L7_FLOW_LOG, usize::try_from(hours).unwrap(), columns).map(|rows| rows.len())
    };
    assert_eq!(of_hours(100), Ok(100));
    assert_eq!(of_hours(2_401), Err(Malformed::Partitions));
}

#[test]
fn batches_of_unknown_tables_are_rejected() {
    let numbers = FakeDictionary::default();
    let input = Input { snapshot: &Snapshot::default(), names: &numbers, id: ID };
    let batch = wire::encode_batch(71, 1, &NETWORK_MAP_1S, 0, &Columns::default());
    assert!(input.label(&batch).is_ok());
    let error = input.label(&wire::Batch { table: 999, ..batch }).unwrap_err();
    assert_eq!(error.to_string(), "unknown table number 999: update nodes before agents");
}

#[test]
fn map_lengths_and_elements_must_agree() {
    let check = |lengths: &[u64], elements: &[u64], expected: &str| {
        let elements = L7_FLOW_LOG.cells([("attributes", elements.to_vec())]);
        let error = rejection("attributes", lengths, |columns| columns.elements = elements);
        assert_eq!(error, format!("column attributes {expected}"));
    };
    check(&[1, 0], &[1], "has 1 elements, but its lengths require 2");
    check(&[], &[1, 1], "has 2 elements, but its lengths require 0");
    check(&[u64::MAX, 2], &[1, 1], "contains 18446744073709551615, which is out of range");
    check(&[1, 0], &[1, 2], "contains 2, which is out of range");
}

#[test]
fn unassigned_agent_id_is_rejected() {
    let numbers = FakeDictionary::default();
    let id = BatchId { agent_id: 0, seq: 1 };
    let input = Input { snapshot: &Snapshot::default(), names: &numbers, id };
    let error = input.label_columns(&APPLICATION_MAP_1S, 0, Columns::default()).unwrap_err();
    assert_eq!(error.to_string(), "agent ID 0 was not assigned by any node");
}

/// A column that is usually valid (absent or the right length, with small values), but sometimes not.
fn column() -> impl Strategy<Value = Vec<u64>> {
    let cell = prop_oneof![8 => 0..3_u64, 1 => any::<u32>().prop_map(u64::from), 1 => any::<u64>()];
    prop_oneof![
        3 => Just(vec![]),
        8 => prop::collection::vec(cell.clone(), 3),
        1 => prop::collection::vec(cell, 0..6),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, ..ProptestConfig::default() })]

    #[test]
    fn any_columns_are_rows_or_an_error(
        table in prop::sample::select(metaflow_schema::TABLES.to_vec()),
        columns in prop::collection::vec((any::<prop::sample::Index>(), column()), 0..12),
        strings in prop::collection::vec("[a-c]{0,2}", 0..4),
        addresses in prop::collection::vec(prop::collection::vec(any::<u8>(), 4..5), 0..4),
    ) {
        let fields = table.batch_fields().map(|declared| declared.field).collect::<Vec<_>>();
        prop_assume!(!fields.is_empty());
        let cells = columns.into_iter().map(|(at, cells)| (*at.get(&fields), cells)).collect();
        let columns = Columns { strings, addresses, elements: vec![], cells };
        if let Ok(rows) = label(table, 3, columns) {
            prop_assert_eq!(rows.len(), 3);
            prop_assert!(!rows.encode_native().is_empty());
        }
    }
}
