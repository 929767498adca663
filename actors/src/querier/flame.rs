//! Flame graphs: merges stack samples into a tree.
//!
//! Queries the stacks for a process and time range, and merges them. The number of distinct stacks is
//! limited, keeping those with the most time. Apart from the query, this module does no I/O.

use std::collections::HashMap;

use metaflow_query::{
    Request,
    selection::{Aggregate, Predicate, Selection, TimeRange, field},
};

use super::{Error, Querier, QueryBackend};

/// Maximum distinct stacks per result.
const STACKS_MAX: usize = 20_000;

/// Selects the process, event type and time range. The strings are untrusted user input.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FlameQuery {
    /// Process or service name; empty for all.
    pub process: String,
    /// `on-cpu` or `off-cpu`.
    pub event_type: String,
    /// An additional SQL condition on tags; empty for none.
    pub filter: String,
    /// Unix time in seconds.
    pub from: u64,
    pub to: u64,
}

/// A function at one position in the tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Index into the function list.
    pub function: usize,
    /// `None` for the root.
    pub parent: Option<usize>,
    /// Self time and total time including callees, in microseconds.
    pub self_time: u64,
    pub total: u64,
}

/// A function's time, summed over the whole tree.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FunctionTime {
    pub self_time: u64,
    pub total: u64,
}

/// A flame graph. Every node comes after its parent.
#[derive(Debug, Default)]
pub struct FlameGraph {
    pub functions: Vec<String>,
    pub nodes: Vec<Node>,
    /// Whether stacks were dropped because of the limit.
    pub truncated: bool,
}

impl FlameGraph {
    /// Builds the tree under `root` from folded stacks (functions joined by semicolons, outermost first) and
    /// their times.
    pub fn new<'a>(root: &str, stacks: impl IntoIterator<Item = (&'a str, u64)>) -> Self {
        let mut flame = Self {
            functions: vec![root.to_owned()],
            nodes: vec![Node { function: 0, parent: None, self_time: 0, total: 0 }],
            ..Self::default()
        };
        let mut functions: HashMap<String, usize> = HashMap::new();
        let mut positions: HashMap<(usize, usize), usize> = HashMap::new();
        for (folded, time) in stacks {
            let mut at = 0;
            flame.nodes[0].total += time;
            for name in folded.split(';') {
                let function = match functions.get(name) {
                    Some(function) => *function,
                    None => {
                        flame.functions.push(name.to_owned());
                        functions.insert(name.to_owned(), flame.functions.len() - 1);
                        flame.functions.len() - 1
                    }
                };
                let next = flame.nodes.len();
                let position = *positions.entry((at, function)).or_insert(next);
                if position == next {
                    flame.nodes.push(Node { function, parent: Some(at), self_time: 0, total: 0 });
                }
                flame.nodes[position].total += time;
                at = position;
            }
            flame.nodes[at].self_time += time;
        }
        flame
    }

    /// Time per function. Recursive calls are counted once.
    pub fn times(&self) -> Vec<FunctionTime> {
        let mut times = vec![FunctionTime::default(); self.functions.len()];
        for node in &self.nodes {
            times[node.function].self_time += node.self_time;
            if self.stack(node).skip(1).all(|caller| caller != node.function) {
                times[node.function].total += node.total;
            }
        }
        times
    }

    /// The folded format that flame graph tools read: one stack and its time per line.
    pub fn folded(&self) -> String {
        let mut out = String::new();
        for node in self.nodes.iter().filter(|node| node.self_time > 0 && node.parent.is_some()) {
            let mut names =
                Vec::from_iter(self.stack(node).map(|function| self.functions[function].as_str()));
            names.reverse();
            out.push_str(&format!("{} {}\n", names.join(";"), node.self_time));
        }
        out
    }

    /// The functions from a node's up to the root's.
    fn stack<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(node), |node| Some(&self.nodes[node.parent?])).map(|node| node.function)
    }
}

/// Queries a flame graph. If there are no stacks, it contains only the root.
pub async fn read(
    querier: &Querier<impl QueryBackend>,
    query: &FlameQuery,
    now_seconds: u32,
) -> Result<FlameGraph, Error> {
    let owned = query.clone();
    let selection = querier.compile(move || selection(&owned, now_seconds)).await?;
    let rows: Vec<(String, u64)> = querier.select_all(selection, now_seconds).await?;
    let root = if query.process.is_empty() { "Total" } else { &query.process };
    let mut flame = FlameGraph::new(root, rows.iter().map(|(folded, time)| (folded.as_str(), *time)));
    flame.truncated = rows.len() >= STACKS_MAX;
    Ok(flame)
}

fn selection(query: &FlameQuery, now_seconds: u32) -> Result<Selection, metaflow_query::Error> {
    let FlameQuery { process, event_type, filter, from, to } = query;
    let time = Aggregate::Sum("profile_value".into());
    let mut selection = Selection::new("in_process")
        .range(TimeRange::between(*from, *to))
        .filter(field("profile_event_type").equals(event_type))
        .group_by([field("profile_location_str")])
        .select([time.clone()])
        .order_by_descending(time)
        .limit(STACKS_MAX as u64);
    if !process.is_empty() {
        let names = ["app_service", "auto_service"].map(|tag| field(tag).equals(process));
        selection = selection.filter(Predicate::Any(names.into()));
    }
    if filter.trim().is_empty() {
        Ok(selection)
    } else {
        selection.sql_filter(filter, &Request::at(now_seconds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stacks_merge_with_self_and_total_times() {
        let flame = FlameGraph::new("app", [("main;work;deep", 3), ("main;work", 2), ("main;idle", 1)]);
        let nodes: Vec<_> = flame
            .nodes
            .iter()
            .map(|node| (flame.functions[node.function].as_str(), node.parent, node.self_time, node.total))
            .collect();
        assert_eq!(
            nodes,
            [
                ("app", None, 0, 6),
                ("main", Some(0), 0, 6),
                ("work", Some(1), 2, 5),
                ("deep", Some(2), 3, 3),
                ("idle", Some(1), 1, 1),
            ]
        );
        assert_eq!(flame.folded(), "app;main;work 2\napp;main;work;deep 3\napp;main;idle 1\n");
    }

    #[test]
    fn recursion_is_counted_once() {
        let flame = FlameGraph::new("app", [("f;g;f", 2), ("f", 1)]);
        let time = |name: &str| {
            let at = flame.functions.iter().position(|function| function == name).unwrap();
            flame.times()[at]
        };
        assert_eq!(time("f"), FunctionTime { self_time: 3, total: 3 });
        assert_eq!(time("g"), FunctionTime { self_time: 0, total: 2 });
        assert_eq!(FlameGraph::new("app", []).folded(), "");
    }

    #[test]
    fn user_input_cannot_change_the_query() {
        let sql = |process: &str, filter: &str| {
            let query =
                FlameQuery { process: process.into(), filter: filter.into(), ..FlameQuery::default() };
            selection(&query, 0)?.compile(&Request::at(0)).map(|statement| statement.sql)
        };
        assert!(sql("x' OR 'a' = 'a", "").unwrap().contains(r"'x\' OR \'a\' = \'a'"));
        assert!(sql("nginx", "pid = 7 OR pid = 8").is_ok());
        assert!(sql("nginx", "pid = 7) OR (pid = 8").is_err());
    }
}
