//! Configuration tests: the sample file matches the defaults, and errors for unsafe values name the key.

use super::*;
use crate::cluster::membership::NodeMetadata;

const SAMPLE: &str = include_str!("../../../deploy/node.toml");

#[test]
fn the_sample_file_shows_exactly_the_defaults() {
    assert_eq!(parse(SAMPLE).unwrap(), Config::default());
    // Settings that are off by default are commented out in the sample, but must still be valid.
    let all: String = SAMPLE
        .lines()
        .map(|line| line.strip_prefix("#= ").unwrap_or(line))
        .fold(String::new(), |all, line| all + line + "\n");
    let config = parse(&all).unwrap();
    check(&config).unwrap();
    assert_eq!(config.memory.budget, Some(Size(1 << 30)));
}

#[test]
fn mistakes_in_sinks_and_exporters_are_named() {
    for (sinks, exporter, expected) in [
        ("logs = []", "protocol = 'otlp', url = 'http://localhost'", "sinks.logs is empty"),
        ("logs = ['b']", "protocol = 'otlp', url = 'http://localhost'", "no exporters.b"),
        ("logs = ['store']", "protocol = 'otlp', url = 'http://localhost'", "gets no data"),
        ("logs = ['a']", "protocol = 'remote_write', url = 'http://localhost'", "only metrics"),
        ("logs = ['a']", "protocol = 'otlp', url = 'http://far'", "unencrypted"),
        ("logs = ['a']", "protocol = 'otlp', url = 'https://far'", "exporters.a.ca"),
        ("logs = ['a']", "protocol = 'otlp', url = 'http://u:p@localhost'", "token_file"),
        ("logs = ['a']", "protocol = 'otlp', url = 'http://localhost/v1/logs'", "base URL"),
    ] {
        let config = parse(&format!("sinks.{sinks}\nexporters.a = {{ {exporter} }}")).unwrap();
        let error = format!("{:#}", check(&config).unwrap_err());
        assert!(error.contains(expected), "{error}");
    }
}

/// Each configuration is refused with an error that contains the text next to it.
fn assert_refused(cases: &[(&str, &str)]) {
    for (text, name) in cases {
        let error = parse(text).and_then(|config| check(&config)).unwrap_err();
        assert!(format!("{error:#}").contains(name), "{text}: {error:#}");
    }
}

#[test]
fn errors_name_the_unknown_or_unsafe_key() {
    assert_refused(&[
        ("node_id = 0", "node_id"),
        ("node_id = 1024", "node_id"),
        ("node_idd = 1", "node_idd"),
        ("data_dir = ''", "data_dir"),
        ("shutdown_timeout = '10ms'", "shutdown_timeout"),
        ("cluster.name = ''", "cluster.name"),
        ("cluster.zone = 'a b'", "cluster.zone"),
        ("cluster.node_name = \"a\\nb\"", "cluster.node_name"),
        ("cluster.seeds = ['n1']", "cluster.seeds"),
        ("cluster.seeds = [':20037']", "cluster.seeds"),
        ("cluster.seeds = ['n1:0']", "cluster.seeds"),
        ("cluster.seeds = ['n1:20037']\ncluster.listen = '0.0.0.0:20037'", "cluster.advertise"),
        ("cluster.weight = 0", "cluster.weight"),
        ("cluster.gossip_interval = '1ms'", "cluster.gossip_interval"),
        ("cluster.phi_threshold = nan", "cluster.phi_threshold"),
        ("cluster.leader = 'me'", "leader"),
        ("grpc.listen = '127.0.0.1:20416'", "grpc.listen"),
        ("http.listen = 'everywhere'", "listen"),
        ("http.connections_max = 0", "connections_max"),
        ("http.public_url = 'metaflow.example'", "http.public_url"),
        ("http.allowed_hosts = ['https://metaflow.example']", "http.allowed_hosts"),
        ("http.allowed_hosts = ['metaflow.example:443']", "http.allowed_hosts"),
        ("proxy_login.trusted_addresses = ['10.0.0.1']", "http.tokens_file"),
        ("proxy_login.trusted_addresses = ['proxy.example']", "IP address"),
        ("proxy_login.trusted_addresses = ['0.0.0.0/0']", "IP address"),
        ("proxy_login.trusted_addresses = ['::/0']", "IP address"),
        ("proxy_login.user_header = 'a b'", "proxy_login.user_header"),
        ("roles.admin = ['group:sre']", "proxy_login.groups_header"),
        ("roles.editor = ['sre']", "user:NAME"),
        ("oidc.issuer = 'http://login.example'", "https://"),
        ("oidc = { issuer = 'https://a', client_id = 'b' }\nhttp.public_url = 'https://c'", "tokens_file"),
        ("grpc.listen = '0.0.0.0:1'", "tls.certificate"),
        ("grpc.listen = '10.0.0.1:1'\ninsecure = false", "insecure = true"),
        ("http.listen = '[::]:1'", "http.listen"),
        ("http.listen = '0.0.0.0:1'\ntls.certificate = '/a'\ntls.key = '/b'", "http.tokens_file"),
        ("http.listen = '0.0.0.0:1'\nhttp.tokens_file = '/a'", "tls.certificate"),
        (
            "grpc.listen = '0.0.0.0:1'\ntls.certificate = '/a'\ntls.key = '/b'\ncluster.seeds = ['a:1']",
            "cluster.secret_file",
        ),
        ("cluster.seeds = ['127.0.0.1:1']", "cluster.secret_file"),
        ("cluster.seeds = ['127.0.0.1:1']\ninsecure = true", "cluster.secret_file"),
        ("cluster.seeds = ['127.0.0.1:1']\ncluster.secret_file = '/a'", "store.mode"),
        ("tls.certificate = '/a'", "tls.key"),
        ("tls.key = '/a'\ninsecure = true", "tls.key"),
        ("tls.client_ca = '/a'", "tls.client_ca"),
    ]);
}

#[test]
fn errors_name_the_invalid_limit_or_store_key() {
    assert_refused(&[
        ("query.timeout = '0s'", "query.timeout"),
        ("query.running_max = 47", "query.running_max is above 46"),
        ("receivers.decoders = 16\nmemory.budget = '1GiB'", "receivers.decoders"),
        ("query.memory = '1MiB'", "query.memory"),
        ("query.memory = '2GiB'\nstore = { mode = 'embedded', memory = '1GiB' }", "raise store.memory"),
        // No machine has that much, so ClickHouse would lower its limit.
        (
            "query.memory = '100000GiB'\nstore = { mode = 'embedded', memory = '900000GiB' }",
            "query.memory exceeds",
        ),
        ("store.memory = '100MiB'", "store.memory must be at least"),
        ("store = { memory = '1GiB', threads = 0 }", "store.threads: invalid value"),
        ("store.urls = ['http://127.0.0.1:1']", "missing field `mode`"),
        ("memory.budget = '1MiB'", "memory.budget"),
        ("wal.size_max = '1 banana'", "size_max"),
        ("retention.log = '1d'", "retention.log,"),
        ("retention.logs = '12h'", "retention.logs"),
        ("retention.logs = '11y'", "retention.logs"),
        ("retention.minute_metrics = '2y'", "retention.hour_metrics"),
        ("retention.raw_minute_metrics = '31d'", "retention.minute_metrics"),
        ("logging.level = 'loud'", "loud"),
        ("store.mode = 'paper'", "paper"),
        ("store.mode = 'embedded'\nstore.urls = []", "urls"),
        ("store.mode = 'server'\nstore.urls = []", "store.urls"),
        ("store.mode = 'server'\nstore.urls = ['https://a:1']", "store.ca"),
        ("store.mode = 'server'\nstore.urls = ['http://a:1']\nstore.ca = '/a'", "https://"),
        ("store.mode = 'server'\nstore.urls = ['http://u:p@a:1']", "password"),
        ("store.mode = 'server'\nstore.urls = ['http://[::1]:1']\nstore.shard = 1", "cluster.region"),
        ("[store]\nmode = 'server'\nurls = ['http://[::1]:1', 'http://[::1]:2']\ncluster = 'a'", "replica"),
        ("store.mode = 'server'\nstore.urls = ['http://127.0.0.1:1', 'http://a:1']", "insecure = true"),
        (
            "[store]\nmode = 'server'\nurls = ['http://[::1]:1']\npassword = 'x'\npassword_file = '/x'",
            "password_file",
        ),
    ]);
}

#[test]
fn cluster_with_tls_requires_a_client_ca() {
    let text = "tls.certificate = '/a'\ntls.key = '/b'\ncluster.seeds = ['a:1']\ncluster.secret_file = '/c'";
    let error = parse(text).and_then(|config| check(&config)).unwrap_err();
    assert!(format!("{error:#}").contains("tls.client_ca"), "{error:#}");
}

#[test]
fn wildcard_listener_advertises_the_gossip_ip() {
    let config = parse("cluster.listen = '0.0.0.0:20037'\ncluster.advertise = '10.0.0.7:20037'").unwrap();
    let (everywhere, one) = ("0.0.0.0:20035".parse().unwrap(), "10.1.1.1:20416".parse().unwrap());
    let inventory = NodeMetadata::from_config(&config.cluster, 7, everywhere, one);
    assert_eq!(inventory.grpc, Some("10.0.0.7:20035".parse().unwrap()));
    assert_eq!(inventory.http, Some(one));
    assert_eq!(inventory.name, "n7");
}

#[test]
fn public_sockets_are_allowed_if_secured_or_insecure_is_set() {
    const FILES: &str =
        "tls.certificate = '/a'\ntls.key = '/b'\nhttp.tokens_file = '/c'\ncluster.secret_file = '/d'";
    const CA: &str = "tls.client_ca = '/e'";
    const SEVERAL: &str =
        "cluster.seeds = ['127.0.0.1:1']\nstore.mode = 'server'\nstore.urls = ['http://127.0.0.1:2']";
    for text in [
        "grpc.listen = '0.0.0.0:1'\nhttp.listen = '0.0.0.0:2'\ninsecure = true",
        &format!("grpc.listen = '0.0.0.0:1'\nhttp.listen = '[::]:2'\n{SEVERAL}\n{FILES}\n{CA}"),
        "grpc.listen = '127.0.0.2:1'\nhttp.listen = '[::1]:2'",
        &format!("{SEVERAL}\ncluster.secret_file = '/d'\ninsecure = true"),
        "store.mode = 'server'\nstore.urls = ['http://a:1']\ninsecure = true",
        "store.mode = 'server'\nstore.urls = ['https://a:1', 'https://b:1']\nstore.ca = '/a'",
        "grpc.listen = '[::ffff:127.0.0.1]:1'",
    ] {
        check(&parse(text).unwrap()).unwrap();
    }
}

#[test]
fn command_line_overrides_file_and_missing_file_is_reported() {
    let config = load(None, Some("/elsewhere".into())).unwrap();
    assert_eq!(config.data_dir, Path::new("/elsewhere"));
    let error = load(Some(Path::new("/no/such/file.toml")), None).unwrap_err();
    assert!(error.to_string().contains("/no/such/file.toml"), "{error}");
}

#[test]
fn only_loopback_urls_are_local() {
    let check = |urls: &[&str], leaves| {
        let urls: Vec<_> = urls.iter().map(|&url| url.to_owned()).collect();
        assert_eq!(any_remote(&urls), leaves, "{urls:?}");
    };
    check(&["http://127.0.0.1:8123", "http://localhost", "http://[::1]:8123/path"], false);
    check(&["http://127.0.0.1:8123", "http://10.0.0.1:8123"], true);
    check(&["http://localhost.example:8123"], true);
    check(&["not an address"], true);
}

#[test]
fn a_password_is_not_printed() {
    let config =
        parse("store.mode = 'server'\nstore.urls = ['http://a']\nstore.password = 'hunter2'").unwrap();
    assert!(!format!("{config:?}").contains("hunter2"));
}

#[test]
fn an_unknown_section_is_reported_with_the_valid_ones() {
    let error = toml::from_str::<Config>("[log]").unwrap_err().to_string();
    assert!(error.contains("unknown field `log`") && error.contains("`logging`"), "{error}");
}
