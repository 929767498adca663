//! The cases that only `./dev test all` runs.

use super::*;

#[test]
fn virtual_threads_are_followed_as_root() {
    let java =
        std::env::var("METAFLOW_TEST_JAVA").expect("METAFLOW_TEST_JAVA is a java of version 21 or later");
    let cases = ["virtual", "virtual_tls", "client_virtual", "future_virtual"];
    check_all(&java, &cases.map(|case| (case, TOMCAT_VIRTUAL)));
}

#[test]
fn a_jvm_that_cannot_load_the_agent_goes_on_as_root() {
    let mut shop = start(JAVA, &["noexec"]);
    let mut watch = self::watch(&shop);
    watch.until(|_| shop.log().contains("UnsatisfiedLinkError") && shop.agent_files().is_empty());
    shop.check(&mut watch, "blocking", TOMCAT);
    shop.load(&mut watch, "async_tls", TOMCAT_TLS, 2);
    watch.until(|watch| watch.unprobeable.contains(&shop.pid));
}
