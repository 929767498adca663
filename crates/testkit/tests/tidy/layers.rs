//! Checks that sibling modules import each other in one direction. Test code is exempt.

use std::collections::BTreeMap;

use super::{Source, check, files};

/// Directories and their modules, lowest first. A module may import only those that precede it.
const LAYERS: &[(&str, &[&str])] = &[
    (
        "node/src",
        &[
            "clock",
            "config",
            "lifecycle",
            "monitoring",
            "auth",
            "backup",
            "maintenance",
            "cluster",
            "inspect",
            "documents",
            "history",
            "alerts",
            "api",
            "server",
            "cli",
        ],
    ),
    (
        "agent/src",
        &[
            "clock",
            "endpoints",
            "metrics",
            "remote_config",
            "plugins",
            "watchdog",
            "observed",
            "host",
            "network",
            "ebpf",
            "profiling",
            "aggregate",
            "delivery",
            "intake",
            "runtime",
        ],
    ),
    (
        "agent/src/ebpf",
        &[
            "events",
            "recent_map",
            "request",
            "verdict",
            "correlation",
            "overload",
            "sockets",
            "host_events",
            "loader",
        ],
    ),
    ("agent/src/network", &["packet", "guests", "flow", "capture"]),
    (
        "actors/src",
        &[
            "runtime",
            "local_state",
            "metadata",
            "store",
            "writer",
            "labeler",
            "ingester",
            "querier",
            "controller",
        ],
    ),
    ("actors/src/metadata", &["ids", "address_matcher", "records", "dictionary", "resources", "overrides"]),
    (
        "actors/src/store",
        &[
            "error",
            "client",
            "topology",
            "migrate",
            "remote",
            "gaps",
            "canceled",
            "damage",
            "privileges",
            "removals",
            "checkpoints",
            "probes",
            "health",
            "regions",
            "pushes",
            "fence",
            "mirror",
            "lookup",
            "ranges",
            "retention",
            "resources",
            "space",
            "members",
            "access",
            "repair",
            "rollup",
            "deletion",
            "deletion_journal",
            "duplicates",
            "erasure",
            "backup",
        ],
    ),
    (
        "actors/src/querier",
        &[
            "error",
            "backend",
            "admission",
            "rows",
            "sharing",
            "scheduler",
            "planning",
            "blocks",
            "export",
            "flame",
            "patterns",
            "tail",
            "trace",
            "cells",
            "diagnosis",
            "pages",
        ],
    ),
    ("crates/counting/src", &["sql", "store", "rules", "choice", "sums", "view", "job"]),
    (
        "crates/query/src",
        &[
            "error",
            "functions",
            "re2",
            "look",
            "request",
            "column",
            "rollup",
            "render",
            "selection",
            "relation",
            "clock",
            "statement",
            "plan",
            "language",
            "sql",
            "deletion",
            "names",
            "patterns",
            "summaries",
            "tail",
            "filter",
        ],
    ),
];

/// The module path of a file or directory below `src`.
fn module_path(path: &str) -> Vec<&str> {
    path.trim_end_matches(".rs").split('/').skip_while(|part| *part != "src").skip(1).collect()
}

/// Consumes a path or `use` tree from the start of `text`, and appends the absolute paths that it names.
fn read_tree<'a>(text: &mut &'a str, mut path: Vec<&'a str>, paths: &mut Vec<Vec<&'a str>>) {
    loop {
        *text = text.trim_start();
        if text.starts_with('{') {
            while let Some(rest) = text.strip_prefix(['{', ',']) {
                *text = rest;
                read_tree(text, path.clone(), paths);
                // Skips `*` and `as name`.
                *text = text.trim_start_matches(|c| !",}".contains(c));
            }
            *text = text.strip_prefix('}').unwrap_or(text);
            return;
        }
        let rest = text.trim_start_matches(is_identifier);
        match &text[..text.len() - rest.len()] {
            "crate" => path.clear(),
            "super" => drop(path.pop()),
            name => path.push(name),
        }
        *text = rest.strip_prefix("::").unwrap_or(rest);
        if !rest.starts_with("::") {
            return paths.push(path);
        }
    }
}

fn is_identifier(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// The absolute forms of the `crate::` and `super::` paths in a module's code.
fn imports<'a>(module: &[&'a str], code: &'a str) -> Vec<Vec<&'a str>> {
    let mut paths = Vec::new();
    for (at, _) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        if !code[..at].ends_with(|c| is_identifier(c) || c == ':') {
            read_tree(&mut &code[at..], module.to_vec(), &mut paths);
        }
    }
    paths
}

/// The module that each name is from which their parent re-exports.
fn reexports(root: &str) -> BTreeMap<&str, &str> {
    let mut paths = Vec::new();
    for mut tree in root.split("\npub use ").skip(1) {
        read_tree(&mut tree, vec![], &mut paths);
    }
    paths.iter().filter_map(|path| Some((*path.last()?, *path.first()?))).collect()
}

fn violations(directory: &str, order: &[&str], root: &str, source: &Source) -> Vec<String> {
    let (parent, module) = (module_path(directory), module_path(&source.path));
    let own = module[parent.len()];
    let Some(rank) = order.iter().position(|name| *name == own) else {
        let is_root = matches!(own, "lib" | "main");
        return Vec::from_iter((!is_root).then(|| format!("{}: add {own} to LAYERS", source.path)));
    };
    let code = source.code_without_tests().map(|(_, line)| line).collect::<Vec<_>>().join("\n");
    let reexports = reexports(root);
    imports(&module, &code)
        .iter()
        .filter_map(|path| path.strip_prefix(parent.as_slice())?.first())
        .map(|name| reexports.get(name).unwrap_or(name))
        .filter(|sibling| order[rank + 1..].contains(sibling))
        .map(|sibling| format!("{}: {own} imports {sibling}", source.path))
        .collect()
}

#[test]
fn sibling_modules_import_in_one_direction() {
    let sources = files(".rs");
    let mut found = Vec::new();
    for (directory, order) in LAYERS {
        for name in *order {
            if !sources.iter().any(|source| source.path == format!("{directory}/{name}.rs")) {
                found.push(format!("{directory}: remove {name} from LAYERS"));
            }
        }
        let prefix = format!("{directory}/");
        let root = sources
            .iter()
            .find(|source| [format!("{prefix}lib.rs"), format!("{directory}.rs")].contains(&source.path));
        let root = root.map_or("", |source| &source.text);
        for source in sources.iter().filter(|source| source.path.starts_with(&prefix) && !source.is_test()) {
            found.extend(violations(directory, order, root, source));
        }
    }
    check("move the shared type to the lower module, or let the lower module define a trait", &found);
}

#[test]
fn upward_imports_are_found_in_every_form() {
    let cases = [
        ("use crate::high::A;", 1),
        ("use crate::{Low, Tall};", 1),
        ("use crate::{low::{self, A as B}, middle::*,\n    high::{C, D}};", 2),
        ("fn f() { super::super::high::g(); }", 1),
        ("#[cfg(test)]\nmod tests;\nuse crate::high;", 1),
        ("#[cfg(test)]\nuse crate::high;", 0),
        ("use crate::low::high; // crate::high", 0),
        ("use super::high;\nuse other_crate::high;", 0),
    ];
    for (text, expected) in cases {
        let source = Source { path: "a/src/middle/part.rs".to_owned(), text: text.to_owned() };
        let root = "mod low;\npub use low::Low;\npub use high::{High, Tall};";
        assert_eq!(violations("a/src", &["low", "middle", "high"], root, &source).len(), expected, "{text}");
    }
}
