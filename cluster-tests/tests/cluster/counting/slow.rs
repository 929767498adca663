//! The cases that only `./dev test all` runs.

use super::*;

#[test]
fn first_requests_of_a_new_container_count_once_in_every_table_as_root() -> Result<()> {
    run(async |mut fleet| {
        fleet.hosts[2].start_nginx("", 80)?;
        // No agent or node knows its address yet.
        fleet.hosts[0].add_container()?;
        fleet.hosts[0].forward((Ipv4Addr::new(10, 96, 0, 1), 80), (fleet.network.address("hc"), 80))?;
        fleet.hosts[0].run(&format!("{CONTAINER} {CURL} --rate 10/s 'http://10.96.0.1/[1-30]'"))?;
        for table in ["flow_log.requests", "application_map.1s", "application_map.1m"] {
            // The server's own observations, which need not be the ones that count.
            let raw = table.replace("requests", "l7_flow_log");
            let each =
                format!("SELECT agent, Sum(request) FROM {raw} WHERE agent LIKE 'm-hc%' GROUP BY agent");
            fleet.expect(&each, &["m-hc 30"]).await?;
            fleet.expect(&format!("SELECT Sum(request) FROM {table}"), &["30"]).await?;
            let edges = format!("SELECT ip_0, Sum(request) FROM {table} GROUP BY ip_0");
            fleet.expect(&edges, &["172.17.0.2 30"]).await?;
        }
        Ok(())
    })
}

#[test]
fn requests_during_agent_restarts_count_and_the_gaps_are_reported_as_root() -> Result<()> {
    run(async |mut fleet| {
        fleet.hosts[2].start_nginx("", 80)?;
        let send = format!("{CURL} 'http://{}/[1-20]'", fleet.network.address("hc"));
        let mut sent = 0;
        let mut gaps = Vec::new();
        for (signal, reason) in [("TERM", "restart"), ("KILL", "crash")] {
            fleet.hosts[0].run(&send)?;
            let observed = "SELECT agent, Sum(request) FROM application_map.1s GROUP BY 1 ORDER BY 1";
            let expected = [format!("m-ha {}", sent / 2 + 20), format!("m-hc {}", sent + 20)];
            fleet.expect(observed, &[&expected[0], &expected[1]]).await?;
            fleet.hosts[0].run(&format!("kill -{signal} $agent; wait $agent; {send}"))?;
            sent += 40;
            fleet.hosts[0].start_agent("m-ha", &fleet.cluster.servers(), "")?;
            gaps.push(format!("m-ha agent_{reason}"));
            let sql = "SELECT agent, event_type FROM event.process_event WHERE event_type LIKE 'agent_%' \
                       AND duration > 0 ORDER BY time";
            fleet.expect(sql, &gaps.iter().map(String::as_str).collect::<Vec<_>>()).await?;
        }
        let edge = format!("{} {sent}", fleet.network.address("ha"));
        for table in ["flow_log.requests", "application_map.1s", "application_map.1m"] {
            fleet.expect(&format!("SELECT ip_0, Sum(request) FROM {table} GROUP BY ip_0"), &[&edge]).await?;
        }
        Ok(())
    })
}

#[test]
fn a_busy_link_is_counted_within_one_percent_in_a_rolling_restart_as_root() -> Result<()> {
    // Each gap can be off by the requests in flight, which are at most one on each of 30 connections.
    const ERROR_MAX: u32 = 60;
    run_with_nodes(1, HOSTS, async |mut fleet| {
        let link = fleet.network.move_behind_link(&[HOSTS[2].to_owned()])?;
        // The client then stamps a request 100 ms after the server, so that some are always in between.
        link.set_delay(100)?;
        fleet.hosts[2].start_nginx("", 80)?;
        let server = fleet.network.address("hc");
        fleet.hosts[0].run(&format!("{CURL} http://{server}/ready"))?;
        let client = concat!(env!("CARGO_MANIFEST_DIR"), "/programs/busy_client.py");
        fleet.hosts[0].spawn(&format!("/usr/bin/python3 {client} {server}"))?;
        fleet.hosts[0].run("client=$!")?;
        // Waits until nginx has served this many more requests.
        let serve = |more: u32| {
            format!(
                "timeout 120 sh -c 'n=$(($(wc -l <access.log) + {more})); \
                 until [ $(wc -l <access.log) -ge $n ]; do sleep 0.1; done'"
            )
        };
        for host in [0, 2] {
            fleet.hosts[2].run(&serve(1_500))?;
            fleet.hosts[host].run("kill $agent; wait $agent")?;
            fleet.hosts[2].run(&serve(300))?;
            fleet.hosts[host].start_agent(&format!("m-{}", HOSTS[host]), &fleet.cluster.servers(), "")?;
            fleet.wait_for_agents().await?;
        }
        fleet.hosts[2].run(&serve(2_400))?;
        fleet.hosts[0].run("touch stop; wait $client")?;
        let sent: u32 = fleet.hosts[2].run("wc -l <access.log")?.trim().parse()?;
        for source in ["application_map", "application_map.1s", "flow_log.requests"] {
            for keys in ["auto_service_1", "ip_0"] {
                let groups = format!(
                    "SELECT {keys}, Sum(request) AS n FROM {source} WHERE time > now() - 600 GROUP BY 1"
                );
                wait_for("both gaps to be filled", TEST_TIMEOUT, async || {
                    let counted = fleet.query(0, &format!("SELECT sum(n) FROM ({groups})")).await?.concat();
                    ensure!(
                        counted.parse::<u32>()?.abs_diff(sent) <= ERROR_MAX,
                        "{counted}/{sent}: {groups}"
                    );
                    anyhow::Ok(())
                })
                .await?;
            }
        }
        Ok(())
    })
}
