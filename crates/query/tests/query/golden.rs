//! Golden tests: the SQL or error that each statement compiles to.
//!
//! `UPDATE_GOLDEN=1 cargo nextest run -p metaflow-query` regenerates the files from the statements in them
//! (`--> `).

use std::{fmt::Write as _, fs, path::Path};

use metaflow_counting::view::Progress;
use metaflow_query::{Compiled, Request, Statement, StoreView, Value, compile_with};

#[test]
fn output_matches_golden_files() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden");
    let mut files: Vec<_> = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    assert!(!files.is_empty(), "no golden files in {}", directory.display());
    let mut stale = vec![];
    for file in files {
        let golden = fs::read_to_string(&file).unwrap();
        let fresh = regenerate(&golden);
        let fresh = if file.ends_with("peers.sql") { fresh } else { without_peers(&fresh) };
        let fresh = if file.ends_with("counting.sql") { fresh } else { abridged(&fresh) };
        let fresh = if file.ends_with("lookups.sql") { fresh } else { without_lookups(&fresh) };
        if golden == fresh {
            continue;
        }
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            fs::write(&file, fresh).unwrap();
        } else {
            let line = golden.lines().zip(fresh.lines()).find(|(old, new)| old != new);
            stale.push(format!("{}: {line:?}", file.display()));
        }
    }
    assert!(stale.is_empty(), "UPDATE_GOLDEN=1 accepts: {stale:#?}");
}

/// Leaves out the subqueries that choose sides, which `counting.sql` covers.
fn abridged(text: &str) -> String {
    let open = shorten(text, "(SELECT arrayJoin(argMax(", |_| "(... open links)".to_owned());
    let departures = shorten(&open, "(SELECT server + client", |_| "(... departures)".to_owned());
    let spans = shorten(&departures, "(SELECT auto_service_type_1, auto_service_id_1, minute", |_| {
        "(... observed services)".to_owned()
    });
    let spans =
        shorten(&spans, "(SELECT key, arrayJoin(arrayDistinct(", |_| "(... observed ports)".to_owned());
    shorten(&spans, "(SELECT server, minute + ", |_| "(... observed requests)".to_owned())
}

/// Shortens the SQL that names unresolved peers, which `peers.sql` covers.
fn without_peers(text: &str) -> String {
    let subqueries = shorten(text, "(SELECT (groupArrayIf(", |_| "(... peers)".to_owned());
    shorten(&subqueries, "if(empty(s", |call| format!("named({})", call.split(", ").nth(1).unwrap()))
}

/// Shortens the SQL that translates between names and IDs, which `lookups.sql` covers.
fn without_lookups(text: &str) -> String {
    let condition = |query: &str| {
        let rest = query.split_once(" WHERE ").unwrap().1;
        let end = [") SELECT ", " SETTINGS "].into_iter().filter_map(|it| rest.find(it)).min();
        let condition = &rest[..end.unwrap()];
        format!("(... names where {condition})")
    };
    let ids = "(WITH (SELECT groupArray((kind, id, name))";
    shorten(&shorten(text, "(WITH own AS ", condition), ids, condition)
        .replace(" SETTINGS optimize_use_projections = 0", "")
}

/// Replaces each expression that starts with `start`, up to the end of its first parenthesis.
fn shorten(mut text: &str, start: &str, short: fn(&str) -> String) -> String {
    let mut out = String::new();
    while let Some(at) = text.find(start) {
        let mut depth = 0;
        let length = text[at..].bytes().position(|byte| {
            depth += i32::from(byte == b'(') - i32::from(byte == b')');
            byte == b')' && depth == 0
        });
        let end = at + length.unwrap() + 1;
        out = out + &text[..at] + &short(&text[at..end]);
        text = &text[end..];
    }
    out + text
}

/// Regenerates the output of every statement in a golden file.
fn regenerate(golden: &str) -> String {
    let mut out = String::new();
    for line in golden.lines().filter_map(|line| line.strip_prefix("--> ")) {
        let separator = if out.is_empty() { "" } else { "\n" };
        writeln!(out, "{separator}--> {line}").unwrap();
        let request = Request {
            database: None,
            now_seconds: 1_700_000_000,
            timezone: Some("Europe/Berlin"),
            is_distributed: false,
        };
        let rollups = Some(Progress {
            minutes_until: 1_699_999_980,
            hours_until: 1_699_999_200,
            ..Progress::default()
        });
        match compile_with(line, &request, StoreView { rollups, ..StoreView::default() }) {
            Ok(Compiled::Select(Statement { sql, columns, limits, notes, reads, .. })) => {
                for column in columns {
                    writeln!(out, "-- {:?} {} [{}]", column.kind, column.name, column.unit).unwrap();
                }
                writeln!(out, "-- at most {} rows", limits.rows).unwrap();
                for read in reads {
                    writeln!(out, "-- {read}").unwrap();
                }
                for note in notes {
                    writeln!(out, "-- note: {note}").unwrap();
                }
                writeln!(out, "{sql};").unwrap();
            }
            Ok(Compiled::Catalog { columns, rows, more }) => {
                let names: Vec<_> = columns.iter().map(|column| column.name.as_str()).collect();
                writeln!(out, "-- {}", names.join(" | ")).unwrap();
                for row in rows {
                    let cells: Vec<_> = row
                        .iter()
                        .map(|value| match value {
                            Value::Integer(number) => number.to_string(),
                            Value::Text(text) => text.clone(),
                        })
                        .collect();
                    writeln!(out, "-- {}", cells.join(" | ")).unwrap();
                }
                if let Some(Statement { sql, .. }) = more {
                    writeln!(out, "{sql};").unwrap();
                }
            }
            Err(error) => writeln!(out, "-- refused: {error}").unwrap(),
        }
    }
    out
}
