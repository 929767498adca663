//! Checks that the examples in `docs/sql.md` compile and that it documents every function.

use metaflow_query::{Compiled, Request, Value, compile};

const MANUAL: &str = include_str!("../../../../docs/sql.md");
const PROFILING: &str = include_str!("../../../../docs/profiling.md");

fn compiled(statement: &str) -> Compiled {
    let request =
        Request { database: None, now_seconds: 1_700_000_000, timezone: None, is_distributed: false };
    compile(statement, &request).unwrap_or_else(|error| panic!("{statement}\n{error}"))
}

#[test]
fn statements_of_the_manual_compile() {
    let pages = [MANUAL, PROFILING].into_iter();
    let blocks =
        pages.flat_map(|page| page.split("```sql\n").skip(1)).map(|rest| rest.split("```").next().unwrap());
    let mut statements: Vec<String> = Vec::new();
    for line in blocks.flat_map(str::lines) {
        // A statement starts in the first column; continuation lines are indented.
        match statements.last_mut().filter(|_| line.starts_with(' ')) {
            Some(statement) => *statement += &format!("\n{line}"),
            None => statements.push(line.to_owned()),
        }
    }
    assert!(statements.len() >= 5, "{statements:?}");
    for statement in statements {
        compiled(&statement);
    }
}

#[test]
fn conditions_of_the_manual_compile() {
    let section = MANUAL.split("## Conditions").nth(1).unwrap().split("## Metric").next().unwrap();
    let conditions = section
        .split('`')
        .skip(1)
        .step_by(2)
        .filter(|text| text.contains(['=', '(', '>']) || text.contains(' '));
    let mut seen = 0;
    for condition in conditions {
        compiled(&format!("SELECT Count(row) FROM l7_flow_log WHERE {condition}"));
        seen += 1;
    }
    assert!(seen >= 14, "{seen} conditions");
}

#[test]
fn describe_lists_the_columns_of_select_star() {
    let Compiled::Catalog { rows: tables, .. } = compiled("SHOW TABLES") else { panic!("no tables") };
    for table in tables {
        let Value::Text(table) = &table[0] else { panic!("{table:?}") };
        let (Compiled::Catalog { rows, .. }, Compiled::Select(all)) =
            (compiled(&format!("DESCRIBE TABLE {table}")), compiled(&format!("SELECT * FROM {table}")))
        else {
            panic!("{table}")
        };
        let selected: Vec<_> = all.columns.into_iter().map(|column| Value::Text(column.name)).collect();
        assert_eq!(rows.into_iter().map(|mut row| row.remove(0)).collect::<Vec<_>>(), selected, "{table}");
    }
}

#[test]
fn every_function_is_in_the_manual() {
    let Compiled::Catalog { rows, .. } = compiled("SHOW METRICS FUNCTIONS") else { panic!("no result") };
    for row in rows {
        let Some(Value::Text(name)) = row.first() else { panic!("{row:?}") };
        assert!(MANUAL.contains(&format!("`{name}(")), "{name} is not in the manual");
    }
}
