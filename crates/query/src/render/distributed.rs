//! Turns a statement for one server into one that reads several shards, of one region or of many.
//!
//! Each table, including those with names and those in subqueries, becomes a temporary `Distributed` table
//! over the shards. Filters and partial aggregation then run in each shard, while ID sets, the choice
//! between client and server rows, and names are computed over all of them. This works on the rendered text,
//! so that a statement can be retried with fewer shards, and so that no renderer can forget it.

use metaflow_schema::TABLES;

/// The settings that a [`distributed`] statement needs.
pub const DISTRIBUTED_SETTINGS: [(&str, &str); 3] = [
    // Otherwise the result would be partial without anyone knowing.
    ("skip_unavailable_shards", "0"),
    // The text grows here, and again when ClickHouse formats it for the shards.
    ("max_query_size", "4194304"),
    // Each level of subqueries counts, and the condition that counts a request once has three.
    ("max_distributed_depth", "32"),
];

/// Servers that a table function reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remote {
    /// The function's leading arguments, with the credentials and addresses.
    pub servers: String,
    /// Whether ClickHouse connects to them with TLS.
    pub is_secure: bool,
}

impl Remote {
    /// The table function, with the arguments that say what it reads.
    pub fn call(&self, arguments: &str) -> String {
        format!("{}({}, {arguments})", if self.is_secure { "remoteSecure" } else { "remote" }, self.servers)
    }
}

/// Rewrites a statement from this crate to read `servers`. The target of an `INSERT`, and parts that were
/// rewritten before, stay as they are.
pub fn distributed(sql: &str, servers: &Remote) -> String {
    distributed_by_table(sql, |_, _| Some(servers))
}

/// Like [`distributed`], with the servers for each database and table. A table without any is read locally.
pub fn distributed_by_table<'a>(sql: &str, servers_of: impl Fn(&str, &str) -> Option<&'a Remote>) -> String {
    let (mut out, mut rest) = (String::with_capacity(2 * sql.len()), sql);
    while !rest.is_empty() {
        if let Some((database, name, after)) = table(rest).filter(|_| !out.ends_with("INSERT INTO ")) {
            match servers_of(database, name) {
                Some(servers) => {
                    out.push_str(&servers.call(&format!("database = '{database}', table = '{name}'")))
                }
                None => out.push_str(&rest[..rest.len() - after.len()]),
            }
            rest = after;
        } else if let Some((operator, subquery)) = set_operator(rest) {
            // Otherwise every shard runs the subquery on every shard, at each level of nesting. The settings
            // that imply `GLOBAL` do not apply to table functions.
            if !out.ends_with("GLOBAL ") {
                out.push_str("GLOBAL ");
            }
            out.push_str(operator);
            rest = subquery;
            // The rows are held in memory and sent to each shard before they become a set.
            if let Some(columns) = subquery.strip_prefix("SELECT ").filter(|it| allows_distinct(it)) {
                out.push_str("SELECT DISTINCT ");
                rest = columns;
            }
        } else {
            let (token, after) = rest.split_at(token_length(rest));
            out.push_str(token);
            rest = after;
        }
    }
    out
}

/// The `IN (` or `NOT IN (` at the start of `text`, and what follows it, if that is a subquery.
fn set_operator(text: &str) -> Option<(&'static str, &str)> {
    let found = ["IN (", "NOT IN ("].into_iter().find_map(|it| Some((it, text.strip_prefix(it)?)));
    found.filter(|(_, rest)| {
        ["SELECT ", "WITH "].iter().any(|it| rest.trim_start_matches('(').starts_with(it))
    })
}

/// Whether `DISTINCT` can be added without changing the set, given what follows a subquery's `SELECT`.
fn allows_distinct(mut rest: &str) -> bool {
    let mut depth = 0_usize;
    loop {
        let (token, after) = rest.split_at(token_length(rest));
        match (token, depth) {
            ("", _) | (")", 0) => return true,
            ("DISTINCT" | "LIMIT" | "OFFSET" | "EXCEPT", 0) => return false,
            ("(", _) => depth += 1,
            (")", _) => depth -= 1,
            _ => {}
        }
        rest = after;
    }
}

/// The database and table at the start of `text`, and what follows them.
fn table(text: &str) -> Option<(&'static str, &str, &str)> {
    let (database, rest) = TABLES
        .iter()
        .find_map(|table| Some((table.database, text.strip_prefix(table.database)?.strip_prefix('.')?)))?;
    let (name, after) = match rest.strip_prefix('`') {
        Some(quoted) => quoted.split_once('`')?,
        None => rest.split_at(word_length(rest)),
    };
    Some((database, name, after))
}

/// The length of the string literal, word or character at the start of `text`.
fn token_length(text: &str) -> usize {
    let Some(literal) = text.strip_prefix('\'') else {
        return word_length(text).max(text.chars().next().map_or(0, char::len_utf8));
    };
    let mut is_escaped = false;
    let end = literal.bytes().position(|byte| {
        let is_end = byte == b'\'' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_end
    });
    end.map_or(text.len(), |end| end + 2)
}

fn word_length(text: &str) -> usize {
    text.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || *byte == b'_').count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Compiled, Request, compile};

    fn remote(servers: &str) -> Remote {
        Remote { servers: servers.to_owned(), is_secure: false }
    }

    #[test]
    fn tables_are_replaced_but_literals_are_not() {
        let sql = concat!(
            r"SELECT my_host.a, 'é\\', 'a\' FROM flow_tag.ids' FROM flow_metrics.`network_map.1s` ",
            "WHERE x IN (SELECT id FROM flow_tag.resources FINAL)"
        );
        let expected = sql
            .replace(
                "flow_metrics.`network_map.1s`",
                "remote(c, database = 'flow_metrics', table = 'network_map.1s')",
            )
            .replace("flow_tag.resources", "remote(c, database = 'flow_tag', table = 'resources')")
            .replace("IN (SELECT", "GLOBAL IN (SELECT DISTINCT");
        assert_eq!(distributed(sql, &remote("c")), expected);
        let insert = format!("INSERT INTO flow_tag.resources {expected}");
        assert_eq!(distributed(&insert, &remote("other")), insert);
    }

    #[test]
    fn subqueries_run_once_and_keep_their_sets() {
        for (sql, expected) in [
            ("x NOT IN (SELECT f(y)) LIMIT 1", "x GLOBAL NOT IN (SELECT DISTINCT f(y)) LIMIT 1"),
            ("x IN (SELECT ')' LIMIT 2)", "x GLOBAL IN (SELECT ')' LIMIT 2)"),
            ("JOIN (SELECT x IN (1))", "JOIN (SELECT x IN (1))"),
        ] {
            assert_eq!(distributed(sql, &remote("c")), expected);
            assert_eq!(distributed(expected, &remote("c")), expected);
        }
    }

    #[test]
    fn no_statement_reads_only_the_local_region() {
        let request =
            Request { database: None, now_seconds: 1_700_000_000, timezone: None, is_distributed: true };
        for query in [
            "SELECT TopK(pod_1, 3), Any(auto_service_1), Uniq(auto_instance_0) FROM l7_flow_log",
            "SELECT pod_1, Sum(request) FROM application_map WHERE endpoint = '/' GROUP BY pod_1",
            "SHOW TAG pod VALUES FROM l7_flow_log",
        ] {
            let Ok(Compiled::Select(statement)) = compile(query, &request) else { panic!("{query}") };
            let sql = distributed(&statement.sql, &remote("c"));
            assert!(TABLES.iter().all(|table| !sql.contains(&format!("{}.", table.database))), "{sql}");
        }
    }
}
