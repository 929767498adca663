//! The cases that only `./dev test all` runs.

mod rotation;

use super::*;

#[tokio::test]
async fn a_joined_cluster_has_distinct_ids_and_outlives_its_first_certificates_and_node() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let settings = format!("join.certificate_lifetime = '{LIFETIME_SECONDS}s'");
    let [first, second, third, store, host] = [(); 5].map(|()| Machine::new(dir.path(), &settings));
    let (output, tokens) =
        first.init(&format!("--store {} {}", store.address, company_ca(dir.path()).await?)).await;
    let (mut first_node, admin) = (first.start(&output, ""), first.read("cluster-admin.token"));
    first.serving().await;
    let output = store.join("store", &first, &tokens.store).await.unwrap();
    let _store = store.start(&output, &format!("--data {}", store.dir.join("data").display()));
    let with_key = format!("node --ca-key {}/ca.key", dir.path().display());
    let mut nodes = vec![];
    for (machine, role) in [(&second, with_key.as_str()), (&third, "node")] {
        nodes.push(machine.start(&machine.join(role, &first, &tokens.node).await.unwrap(), ""));
    }
    for node in [&third, &first] {
        eventually("three ready nodes", async || {
            let members = node.client(&admin, "ctl member list").await?;
            if members.matches(" ready ").count() == 3 { Ok(()) } else { Err(members) }
        })
        .await;
    }
    // An agent starts with the nodes that its signer knew when it joined.
    let output = host.join("agent", &first, &tokens.agent).await.unwrap();
    ensure!(host.read("agent.toml").contains(&second.address.to_string()), "{}", host.read("agent.toml"));
    let _agent = host.start(&output, "follow --host-name far --address 192.0.2.1");
    assert_eq!([&first, &second, &third].map(Machine::node_id), [1, 2, 3]);
    ensure!(!third.dir.join("node/ca.key").exists(), "a node that was not named has the CA's key");
    ensure!(!(host.read("agent/ca.crt") + &host.read("agent/tls.crt")).contains("KEY"), "the key was sent");

    let create = "ctl token create --name later --scope join-node --expires-in 1h";
    let output = third.client(&admin, create).await.unwrap();
    let token = output.lines().next().unwrap();
    for signer in [&first, &second] {
        let is_listed = async || signer.client(&admin, "ctl token list").await.unwrap().contains("later");
        until("the token to be replicated", is_listed).await;
    }
    check_concurrent_joins(dir.path(), [&first, &second], token, &with_key).await;
    assert_refused(host.join("node", &third, token).await, "does not have the CA's key");
    third.join("node", &second, token).await.unwrap();
    assert_eq!(third.node_id(), 3, "joining again keeps the ID");
    ensure!(third.client(&admin, "ctl audit").await.unwrap().contains("/join/node"), "joins are audited");
    third.client(&admin, "ctl token revoke later").await.unwrap();
    let is_revoked =
        async || third.join("node", &second, token).await.is_err_and(|it| it.contains("unknown"));
    until("the token to be refused", is_revoked).await;

    // The store joined when there was only the first node.
    let second_address = second.address.to_string();
    until("the store to know a second signer", async || store.read("store/nodes").contains(&second_address))
        .await;
    first_node.kill().await?;
    let expired_at = now() + LIFETIME_SECONDS;
    until("all certificates of the first node to expire", async || now() > expired_at).await;
    // It exits once its rows are stored, which takes the certificates of an agent, a node and the store.
    let config = host.dir.join("agent.toml");
    let replay = format!("metaflow-agent --config {} replay --at now {CAPTURE}", config.display());
    run(&replay).await.unwrap();
    let agents = third.client(&admin, "ctl agent list").await.unwrap();
    ensure!(agents.lines().count() > 1, "{agents}");
    Ok(())
}
