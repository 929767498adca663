//! Two hosts with the same name: how queries distinguish them, and how operators tag one of them.

use std::process::Command;

use anyhow::{Result, ensure};
use metaflow_testkit::binary;

use crate::counting::run_with_host_names;

#[test]
fn hosts_with_the_same_name_are_distinguished_and_both_matched_as_root() -> Result<()> {
    run_with_host_names(["localhost", "localhost", "shop"], async |mut fleet| {
        let [first, second, server_ip] = ["ha", "hb", "hc"].map(|host| fleet.network.address(host));
        fleet.hosts[2].start_nginx("", 80)?;
        for (host, requests) in [(0, 20), (1, 30)] {
            fleet.request_without_process(host, &format!("http://{server_ip}/[1-{requests}]")).await?;
        }
        let requests = "Sum(request) AS requests FROM application_map.1s";
        let groups = format!("SELECT host_0, auto_service_1, {requests} GROUP BY host_0, auto_service_1");
        let one = format!("localhost ({first}) nginx 20");
        let other = format!("localhost ({second}) nginx 30");
        fleet.expect(&format!("{groups} ORDER BY requests"), &[&one, &other]).await?;
        fleet.expect(&format!("SELECT {requests} WHERE host_0 = 'localhost'"), &["50"]).await?;
        let alone = format!("SELECT {requests} WHERE auto_service_0 = 'localhost ({second})'");
        fleet.expect(&alone, &["30"]).await?;

        // Tags set now also apply to rows that are already stored.
        for arguments in
            [&["host", "m-hb", "team=shop"][..], &["service", "web", "--address", &format!("{server_ip}:80")]]
        {
            let node = fleet.cluster.nodes[0].http_url();
            let mut command = Command::new(binary("metaflow"));
            let output = command.args(["ctl", "--url", &node, "tag"]).args(arguments).output()?;
            ensure!(output.status.success(), "{output:?}");
        }
        let teams = format!("SELECT tag.team_0, host_0.id, {requests} GROUP BY tag.team_0, host_0.id");
        fleet.expect(&format!("{teams} ORDER BY requests"), &[" m-ha 20", "shop m-hb 30"]).await?;
        fleet.hosts[0].run(&format!("curl -fsS 'http://{server_ip}/[1-5]'"))?;
        fleet.expect(&format!("SELECT {requests} WHERE auto_service_1 = 'web'"), &["5"]).await
    })
}
