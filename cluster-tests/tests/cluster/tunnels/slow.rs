//! The cases that only `./dev test all` runs.

use super::*;

/// QEMU boots nothing. It bridges its tap device to a second one, whose network namespace is that of `hc`,
/// the guest.
#[test]
fn the_signals_of_a_qemu_guest_have_its_hypervisor_as_root() -> Result<()> {
    run_with_nodes(1, HOSTS, async |mut fleet| {
        let guest = fleet.network.address("hc");
        let namespace = fleet.network.namespace("hc").enter[1].replace("--net=", "");
        let tap = |name| {
            format!(
                "-netdev tap,id={name},ifname={name},script=no,downscript=no \
                 -netdev hubport,id=to-{name},hubid=0,netdev={name}"
            )
        };
        let name = "-name guest=db-1,debug-threads=on";
        fleet.hosts[1].spawn(&format!(
            "qemu-system-x86_64 -machine none -nodefaults -display none {name} {} {}",
            tap("vnet0"),
            tap("inside")
        ))?;
        wait_for("QEMU's tap devices", TIMEOUT, async || {
            fleet.hosts[1].run(&format!("ip link set inside netns {namespace} 2>&1"))
        })
        .await?;
        fleet.hosts[1].run(&format!("ip link set vnet0 up && ip route add {guest} dev vnet0"))?;
        let hypervisor = fleet.network.address("hb");
        fleet.hosts[2].run(&format!("ip link set inside up && ip route add {hypervisor} dev inside"))?;
        fleet.hosts[2].start_nginx("", 80)?;
        let tags = "SELECT chost_1 FROM flow_log.l7_flow_log \
                    WHERE hypervisor_1 = 'hb' AND agent LIKE 'm-hc%'";
        wait_for("the guest's address", TIMEOUT, async || {
            fleet.hosts[1].run(&format!("{CURL} http://{guest}/"))?;
            ensure!(!fleet.cluster.nodes[0].sql("flow_log", tags).await?.is_empty());
            Ok(())
        })
        .await?;
        // Rows that do not pass the hypervisor's agent have the tags, too.
        fleet.hosts[0].run(&format!("{CURL} http://{guest}/other"))?;
        let sql = "SELECT agent, host_0, chost_1, host_1 FROM flow_log.l7_flow_log \
                   WHERE hypervisor_1 = 'hb' AND request_resource = '/other' ORDER BY agent";
        fleet.expect(sql, &["m-ha ha db-1 hc", "m-hc ha db-1 hc"]).await?;
        fleet
            .expect("SELECT host, chost FROM host.device WHERE hypervisor = 'hb' GROUP BY 1, 2", &["hc db-1"])
            .await
    })
}
