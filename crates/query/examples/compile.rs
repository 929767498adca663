//! Compiles each line of standard input and prints the result, for inspecting the generated SQL.
//!
//! The optional arguments are the current Unix time, a time zone, and `regions` for a multi-region query.

use std::io::Read as _;

use metaflow_query::{Compiled, Request, Statement, compile};

fn main() -> std::io::Result<()> {
    let mut text = String::new();
    std::io::stdin().read_to_string(&mut text)?;
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let request = Request {
        database: None,
        now_seconds: arguments.first().and_then(|now| now.parse().ok()).unwrap_or(1_700_000_000),
        timezone: arguments.get(1).map(String::as_str),
        is_distributed: arguments.get(2).is_some_and(|word| word == "regions"),
    };
    let mut out = String::new();
    for line in text.lines().filter(|line| !line.trim().is_empty()) {
        out.push_str(&match compile(line, &request) {
            Ok(Compiled::Select(Statement { sql, .. })) => format!("-- {line}\n{sql};\n"),
            Ok(Compiled::Catalog { rows, .. }) => {
                format!("-- {line}\n-- {} rows from the catalog\n", rows.len())
            }
            Err(error) => format!("-- {line}\n-- rejected: {error}\n"),
        });
    }
    std::io::Write::write_all(&mut std::io::stdout(), out.as_bytes())
}
