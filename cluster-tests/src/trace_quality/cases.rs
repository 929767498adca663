//! The chains of programs that are traced, and the results that each must achieve.

use anyhow::{Context as _, Result};
use metaflow_testkit::free_port;

use super::{Chain, Load, Observer, Verdict, judge};

/// A chain of programs with its required results.
pub struct Case {
    pub name: &'static str,
    /// Starts the programs. Returns the port of the first.
    build: fn(&mut Chain) -> Result<u16>,
    /// Minimum percentage of complete and correct traces, with one request at a time and with many.
    min_percent: [f64; 2],
    /// Whether every link must be certain. If one thread handles several requests, some links are heuristic.
    is_certain: bool,
}

/// Targets for chains with event loops: 100 % with one request at a time, 80 % with many. A loop's first
/// outgoing requests stay unlinked until it has shown that it acts immediately on what it reads, which can
/// take 50 of 300.
const EVENT_LOOP_TARGETS: ([f64; 2], bool) = ([100.0, 80.0], false);
const THREADED_TARGETS: ([f64; 2], bool) = ([100.0, 100.0], true);

const fn case(
    name: &'static str,
    build: fn(&mut Chain) -> Result<u16>,
    (min_percent, is_certain): ([f64; 2], bool),
) -> Case {
    Case { name, build, min_percent, is_certain }
}

pub const CASES: [Case; 8] = [
    case(
        "nginx, haproxy, Python (threads), Redis + MariaDB",
        |chain| {
            let (proxy, server) = (free_port(), free_port());
            let front = chain.nginx(proxy, None)?;
            let (redis, sql) = (chain.redis(server, 2)?, chain.mariadb(server, 1)?);
            chain.threads(server, Some(proxy), redis, Some(sql))?;
            chain.haproxy(proxy, server, Some(front))?;
            Ok(front)
        },
        EVENT_LOOP_TARGETS,
    ),
    case(
        "TLS: nginx, Python (threads), Redis",
        |chain| {
            chain.encrypt()?;
            let server = free_port();
            let front = chain.nginx(server, None)?;
            let redis = chain.redis(server, 2)?;
            chain.threads(server, Some(front), redis, None)?;
            Ok(front)
        },
        EVENT_LOOP_TARGETS,
    ),
    case(
        "Python (threads), Redis",
        |chain| {
            let port = free_port();
            let redis = chain.redis(port, 2)?;
            chain.threads(port, None, redis, None)?;
            Ok(port)
        },
        THREADED_TARGETS,
    ),
    case(
        "Go (goroutines), PostgreSQL",
        |chain| {
            let port = free_port();
            let database = chain.postgresql(port, 3)?;
            chain.go(port, database)?;
            Ok(port)
        },
        THREADED_TARGETS,
    ),
    case(
        "TLS: Go (goroutines), PostgreSQL",
        |chain| {
            chain.encrypt()?;
            let port = free_port();
            let database = chain.postgresql(port, 3)?;
            chain.go(port, database)?;
            Ok(port)
        },
        THREADED_TARGETS,
    ),
    case(
        "Node, Redis",
        |chain| {
            let port = free_port();
            let redis = chain.redis(port, 2)?;
            chain.node(port, redis)?;
            Ok(port)
        },
        EVENT_LOOP_TARGETS,
    ),
    case(
        "Java (pool of threads), HTTP",
        |chain| {
            let port = free_port();
            let backend = chain.leaf(port, 1)?;
            chain.java(port, backend)?;
            Ok(port)
        },
        THREADED_TARGETS,
    ),
    case(
        "tokio: axum, tonic (gRPC)",
        |chain| {
            let port = free_port();
            chain.tokio(port)?;
            Ok(port)
        },
        // Requests that are in progress when the probes start cannot be linked.
        ([99.0, 95.0], false),
    ),
];

impl Case {
    pub fn named(name: &str) -> Result<&'static Self> {
        CASES.iter().find(|case| case.name == name).with_context(|| format!("no chain named {name}"))
    }

    /// Starts the chain, sends requests, and evaluates what was observed.
    pub fn run(&self, load: Load) -> Result<Verdict> {
        let dir = tempfile::tempdir()?;
        let mut chain = Chain::new(dir.path());
        let port = (self.build)(&mut chain)?;
        let observer = Observer::start(&chain)?;
        chain.drive(port, load)?;
        let observations =
            load.traces * chain.parts.iter().map(|part| part.calls_per_trace * 2).sum::<usize>();
        let seen = observer.finish(observations)?;
        let name = format!("{}; {} at a time", self.name, load.connections);
        Ok(judge(&name, &chain, load.traces, seen))
    }

    /// Whether the required results were achieved.
    pub fn is_met(&self, verdict: &Verdict, connections: usize) -> bool {
        let min_percent = self.min_percent[usize::from(connections > 1)];
        let false_links = if self.is_certain { verdict.false_links } else { verdict.false_certain };
        verdict.recall() >= 100.0 && verdict.correct_percent() >= min_percent && false_links == 0
    }
}
