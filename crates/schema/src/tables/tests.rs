//! Checks that the table declarations are consistent.

use super::*;

#[test]
fn sort_keys_and_metrics_reference_existing_columns() {
    for table in TABLES {
        let columns = table.columns();
        let has = |name: &str| {
            columns.iter().any(|column| column.name == name)
                || metrics::COMPUTED
                    .iter()
                    .any(|(computed, family, _)| *computed == name && *family == table.family)
        };
        for name in table.order_by.iter().copied().chain(table.indexes.iter().map(|index| index.column)) {
            assert!(
                name.trim_matches(['(', ')']).split(", ").all(has)
                    || name.ends_with("(time)")
                    || [SERVER_AND_PERIOD, indexes::SPAN_DURATION].contains(&name)
                    || [telemetry::HAS_EXCEPTION, telemetry::RESOURCES_AND_LABELS].contains(&name),
                "{}: {name}",
                table.name
            );
        }
        for metric in table.metrics {
            let sources: Vec<String> = match metric.source {
                metrics::Source::Counter(names) => names.iter().map(ToString::to_string).collect(),
                metrics::Source::Latency { prefix } => {
                    ["sum", "count", "max"].iter().map(|part| format!("{prefix}_{part}")).collect()
                }
                metrics::Source::SingleLatency { column } => vec![column.to_owned()],
                metrics::Source::Ratio { numerator, denominator, .. } => {
                    numerator.iter().chain(denominator).map(ToString::to_string).collect()
                }
                metrics::Source::Rows => vec![],
            };
            for source in sources {
                assert!(has(&source), "{}: metric {} needs {source}", table.name, metric.name);
            }
        }
        let mut names: Vec<_> = columns.iter().map(|column| &column.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), columns.len(), "{} has a column twice", table.name);
    }
}

#[test]
fn request_log_rows_carry_more_than_a_hundred_columns() {
    let columns = L7_FLOW_LOG.columns();
    let tags = columns.iter().filter(|column| !column.side.is_empty()).count();
    assert!(columns.len() >= 100 && tags >= 50, "{} columns, {tags} tags", columns.len());
    assert_eq!(columns.iter().filter(|column| column.role == Role::Ledger).count(), 1);
}

#[test]
fn table_numbers_and_fields_are_unique() {
    let mut numbers: Vec<_> = TABLES.iter().map(|table| table.number).filter(|it| *it != 0).collect();
    let sent = numbers.len();
    numbers.sort_unstable();
    numbers.dedup();
    assert_eq!(numbers.len(), sent, "two tables have one number");
    for table in TABLES {
        let mut fields: Vec<_> = table.columns().iter().filter_map(|column| column.field).collect();
        let columns = fields.len();
        fields.sort_unstable();
        fields.dedup();
        assert_eq!(fields.len(), columns, "{}: two columns have one field", table.name);
    }
}
