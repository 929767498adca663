//! Hosts and containers are identified by key; their names and attributes may change.

use std::collections::BTreeMap;

use super::*;
use crate::metadata::resources::Resource;

fn take_reported(controller: &Controller) -> BTreeMap<String, Resource> {
    controller.resources().take().into_iter().map(|resource| (resource.key.clone(), resource)).collect()
}

#[tokio::test]
async fn hosts_are_identified_by_machine_id_not_name() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::open(dir.path()).unwrap();
    let names = dictionary(&disk);
    let controller = start(Config::default(), disk, names.clone()).await;
    let come = async |machine: &str, name: &str, interfaces: Vec<wire::Interface>| {
        let hello = wire::Hello { hostname: name.to_owned(), os: "Debian 13".to_owned(), ..hello(machine) };
        let agent_id = controller.hello(hello).await.unwrap().welcome.agent_id;
        controller
            .inventory(agent_id, wire::InventoryUpdate { interfaces, ..web_inventory() })
            .await
            .unwrap();
    };
    come("m1", "localhost", vec![]).await;
    come("m2", "localhost", vec![]).await;
    let hosts = ["m1", "m2"].map(|machine| names.lookup(Kind::Host, machine).unwrap());
    assert_ne!(hosts[0], hosts[1]);
    assert_eq!(names.lookup(Kind::Host, "localhost"), None, "a name identifies nothing");
    let hosts = take_reported(&controller);
    assert_eq!((hosts["m1"].name.as_str(), hosts["m2"].name.as_str()), ("localhost", "localhost"));
    assert_eq!(hosts["m1"].attributes["os"], "Debian 13");

    // Its address distinguishes it from the other host.
    let interfaces = vec![interface([10, 0, 0, 1])];
    come("m1", "localhost", interfaces.clone()).await;
    assert_eq!(take_reported(&controller)["m1"].detail, "10.0.0.1");
    come("m1", "web", interfaces.clone()).await;
    let hosts = take_reported(&controller);
    assert_eq!((hosts.len(), hosts["m1"].name.as_str()), (1, "web"));
    come("m1", "web", interfaces).await;
    assert!(take_reported(&controller).is_empty(), "nothing new");
}

#[tokio::test]
async fn containers_have_the_names_images_and_labels_of_their_runtime() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::open(dir.path()).unwrap();
    let names = dictionary(&disk);
    let controller = start(Config::default(), disk, names).await;
    let agent_id = controller.hello(hello("m1")).await.unwrap().welcome.agent_id;
    take_reported(&controller);
    let container = wire::Container {
        id: "c1".to_owned(),
        name: "shop-web-1".to_owned(),
        image: "shop/web:1.4".to_owned(),
        labels: [("team".to_owned(), "shop".to_owned())].into(),
    };
    controller
        .inventory(agent_id, wire::InventoryUpdate { containers: vec![container], ..web_inventory() })
        .await
        .unwrap();
    let container = &take_reported(&controller)["c1"];
    assert_eq!((container.name.as_str(), container.disambiguator.as_str()), ("shop-web-1", "m1"));
    assert_eq!(container.attributes["image"], "shop/web:1.4");
    assert_eq!(container.attributes["label.team"], "shop");
}

/// Queries skip a pod that has not been marked lately, although the labeler may still have its ID.
#[tokio::test]
async fn pods_are_marked_as_used_when_the_dictionary_enters_an_epoch_whatever_the_nodes_clock() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::open(dir.path()).unwrap();
    let names = dictionary(&disk);
    let shared = Shared {
        dictionary: names.clone(),
        snapshot: SharedSnapshot::default(),
        resources: Resources::default(),
        overrides: SharedOverrides::default(),
        assignments: watch::Sender::default(),
    };
    let (mut core, now) = (Core::open(Config::default(), disk, shared).unwrap(), Instant::now());
    let greetings = ResolvedHello::resolve_all(&names, vec![hello("m1").into()]).unwrap();
    let agent_id = greetings[0].as_ref().unwrap().agent_id;
    core.hello(greetings, now).unwrap();
    let in_pod = wire::Process { pod_uid: "uid".to_owned(), ..process(1, "web") };
    core.inventory(agent_id, full(1, vec![in_pod]), now).unwrap();
    for (epoch, expected) in [(0, true), (0, false), (1, true)] {
        names.set_epoch(epoch);
        core.expire_inventory(now).unwrap();
        core.publish().unwrap();
        let is_marked = std::cell::Cell::new(false);
        let insert = |entries: Vec<dictionary::Name>| {
            is_marked.set(entries.iter().any(|(kind, ..)| *kind == Kind::Pod));
            std::future::ready(Ok::<_, &str>(()))
        };
        names.flush(insert).await.unwrap();
        assert_eq!(is_marked.get(), expected, "in epoch {epoch}");
    }
}
