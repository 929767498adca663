//! The Java agent, loaded into a running JVM: Tomcat, Netty and a blocking server.

#[path = "java/slow.rs"]
mod slow;

use metaflow_agent::ebpf::loader::Settings;

use super::shop::Shop;
use super::watch::Watch;

/// The ports of `Shop.java`.
const TOMCAT: u16 = 7100;
const TOMCAT_TLS: u16 = 7101;
const TOMCAT_VIRTUAL: u16 = 7102;
const NETTY: u16 = 7103;
const NETTY_TLS: u16 = 7104;
const BLOCKING_TLS: u16 = 7105;
const NETTY_WARMED_TLS: u16 = 7106;

const JAVA: &str = "/usr/lib/jvm/default-java/bin/java";
/// The JVM otherwise trusts its own classes, patched or not.
const VERIFY: &str = "-Xverify:all";

fn start(java: &str, arguments: &[&str]) -> Shop {
    Shop::start(java, ("Shop.java", include_str!("shop/Shop.java")), arguments)
}

fn watch(shop: &Shop) -> Watch {
    Watch::start(Settings { java_agent: vec![shop.name.clone()], ..Settings::default() })
}

fn check_all(java: &str, more: &[(&str, u16)]) {
    let mut shop = start(java, &["exec", VERIFY]);
    // Pools, event loops and their connections exist before the Java agent does.
    let mut watch = Watch::start(Settings::default());
    for (case, port) in [("executor_early", TOMCAT), ("client_early", TOMCAT), ("netty_early", NETTY)] {
        shop.load(&mut watch, case, port, 1);
    }
    assert!(!watch.has_uprobes(shop.pid), "it is opt-in");
    drop(watch);
    let mut watch = self::watch(&shop);
    shop.wait_for_agent(&mut watch, "libmetaflow-java.so");
    shop.load(&mut watch, "warm_up", NETTY_WARMED_TLS, 1);
    let cases = [
        ("executor", TOMCAT),
        ("future", TOMCAT),
        ("thread", TOMCAT),
        ("servlet", TOMCAT),
        ("dns", TOMCAT),
        ("client", TOMCAT),
        ("async", TOMCAT),
        ("netty", NETTY),
        ("client_tls", TOMCAT_TLS),
        ("async_tls", TOMCAT_TLS),
        ("netty_tls", NETTY_TLS),
        ("netty_warmed_tls", NETTY_WARMED_TLS),
        ("blocking_tls", BLOCKING_TLS),
    ];
    for (case, port) in cases.iter().chain(more) {
        shop.check(&mut watch, case, *port);
    }
    assert!(!shop.log().contains("MetaFlow"), "{}", shop.log());
}

#[test]
fn tls_is_read_and_calls_are_linked_across_threads_as_root() {
    check_all(JAVA, &[]);
}
