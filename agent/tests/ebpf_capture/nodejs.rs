//! The Node.js agent, loaded into a running process of another user in a container.

use std::process::Command;
use std::sync::Arc;

use metaflow_agent::ebpf::loader::Settings;

use super::shop::Shop;
use super::watch::Watch;

/// The ports of `shop.js`.
const PLAIN: u16 = 7100;
const TLS: u16 = 7101;
const CASES: [(&str, u16); 8] = [
    ("http", PLAIN),
    ("queue", PLAIN),
    ("dns", PLAIN),
    ("fetch", PLAIN),
    ("pool", PLAIN),
    ("https", TLS),
    ("handshake", TLS),
    ("fetchtls", TLS),
];

/// A release from nodejs.org, which has a symbol table.
fn node() -> String {
    std::env::var("METAFLOW_TEST_NODE").expect("METAFLOW_TEST_NODE is set by ./dev env")
}

fn start(arguments: &[&str]) -> Shop {
    Shop::start(&node(), ("shop.js", include_str!("shop/shop.js")), arguments)
}

fn watch(shop: &Shop) -> Watch {
    Watch::start(Settings { nodejs_agent: vec![shop.name.clone()], ..Settings::default() })
}

fn is_inspector_open(shop: &Shop) -> bool {
    let mut ss = Command::new("nsenter");
    ss.args(["--net", "--target", &shop.pid.to_string(), "ss", "-Hltn", "sport = :9229"]);
    !ss.output().unwrap().stdout.is_empty()
}

#[test]
fn calls_are_linked_after_file_io_and_timers_as_root() {
    let mut shop = start(&["exec", "shop.js"]);
    // Connections exist before the Node.js agent does.
    let mut early = Watch::start(Settings::default());
    for case in ["queue_early", "fetch_early", "pool_early"] {
        shop.load(&mut early, case, PLAIN, 1);
    }
    assert_eq!(shop.log(), "ready\n", "it is opt-in");
    drop(early);
    let mut watch = watch(&shop);
    shop.wait_for_agent(&mut watch, "libmetaflow-nodejs.so");
    assert!(!is_inspector_open(&shop));
    for (case, port) in CASES {
        shop.check(&mut watch, case, port);
    }
    assert!(!shop.log().contains("Warning"), "{}", shop.log());
}

#[test]
fn a_process_that_cannot_load_the_agent_goes_on_as_root() {
    let mut shop = start(&["noexec", "shop.js"]);
    let mut watch = watch(&shop);
    watch.until(|_| shop.log().contains("MetaFlow's Node.js agent failed to start"));
    assert!(!is_inspector_open(&shop) && shop.agent_files().is_empty());
    shop.load(&mut watch, "fetch", PLAIN, 2);
}

#[test]
fn no_signal_is_sent_if_it_could_do_harm_as_root() {
    let mut refused =
        [start(&["exec", "shop.js", "trap"]), start(&["exec", "--inspect-port=0.0.0.0:9230", "shop.js"])];
    let accepted = start(&["exec", "shop.js"]);
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(log.reopen().unwrap())).finish();
    let _guard = tracing::subscriber::set_default(subscriber);
    let nodejs_agent = refused.iter().chain([&accepted]).map(|shop| shop.name.clone()).collect();
    let mut watch = Watch::start(Settings { nodejs_agent, ..Settings::default() });
    let messages = ["it handles SIGUSR1 itself", "options for its inspector", "loaded the Node.js agent"];
    watch.until(|_| messages.iter().all(|it| std::fs::read_to_string(log.path()).unwrap().contains(it)));
    for shop in &mut refused {
        shop.load(&mut watch, "http", PLAIN, 1);
        assert_eq!(shop.log(), "ready\n");
    }
}
