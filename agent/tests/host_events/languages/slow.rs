//! The cases that only `./dev test all` runs.

use super::*;

#[test]
fn jvm_is_attached_only_if_enabled_as_root() {
    let mut java = Command::new("setpriv");
    // The launcher reads the source from a private directory.
    java.args(["--reuid=65534", "--regid=65534", "--clear-groups", "--inh-caps=+dac_read_search"]);
    java.args(["--ambient-caps=+dac_read_search", "java", "-XX:TieredStopAtLevel=1", "-XX:-Inline"]);
    let shop = Running::start(&mut java, "Shop.java", JAVA);
    let [socket, trigger, map] = [".java_pid{}", ".attach_pid{}", "perf-{}.map"]
        .map(|name| Path::new("/tmp").join(name.replace("{}", &shop.pid.to_string())));
    let mut sampled = StackCollector::start(true, false);
    sampled.until(shop.pid, |rows| micros(rows, "[JVM code]") > 200_000);
    assert!(!socket.exists() && !trigger.exists() && !map.exists());
    sampled.attach_to_jvms(shop.pid);
    sampled.until(shop.pid, |rows| micros(rows, "Shop.priceBasket") > 200_000);
    assert!(!trigger.exists());
    std::fs::remove_file(map).unwrap();
}
