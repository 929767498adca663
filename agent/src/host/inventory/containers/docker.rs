//! Container metadata from Docker's configuration files.

use std::collections::BTreeMap;

use metaflow_wire::Container;
use serde::Deserialize;

use super::{BYTES_MAX, containerd::Bundle, labels};
use crate::host::inventory::process::is_container_id;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Settings {
    name: String,
    config: Config,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Config {
    image: String,
    labels: Option<BTreeMap<String, String>>,
}

/// Reads a container's metadata; `None` if Docker did not create it. `settings` is its OCI configuration.
pub(super) fn describe(container_id: &str, dir: &Bundle, settings: &str) -> Option<Container> {
    let file = format!("{}/{container_id}/config.v2.json", containers_dir(settings)?);
    parse(container_id, &dir.root.read_text(file, BYTES_MAX)?)
}

/// Finds Docker's containers directory. Its location is configurable, but every container mounts files from
/// it, either its own or those of the container whose network it shares:
/// `/var/lib/docker/containers/ID/hostname`.
fn containers_dir(settings: &str) -> Option<&str> {
    settings.split('"').find_map(|path| {
        let at = path.find("/containers/")? + "/containers".len();
        is_container_id(path[at + 1..].split('/').next()?).then(|| &path[..at])
    })
}

fn parse(container_id: &str, text: &str) -> Option<Container> {
    let Settings { name, config: Config { image, labels: known } } = serde_json::from_str(text).ok()?;
    Some(Container {
        id: container_id.to_owned(),
        name: name.trim_start_matches('/').to_owned(),
        image,
        labels: labels(known.unwrap_or_default()),
    })
}

#[cfg(test)]
mod tests {
    use super::{super::owner::owner_of, *};

    #[test]
    fn custom_data_root_is_found() {
        let id = "8d4bd29b53c5bcd6938418bacc4a1c747bb070ab1421fb7e06758d90e3d4ca95";
        let settings = format!(
            r#"{{"root":{{"path":"/data/docker/overlay2/ad1b49afefbe4119/merged"}},"mounts":[
            {{"destination":"/proc","type":"proc","source":"proc"}},
            {{"destination":"/logs","type":"bind","source":"/data/docker/containers/"}},
            {{"destination":"/etc/hosts","type":"bind","source":"/data/docker/containers/{id}/hosts"}}]}}"#
        );
        assert_eq!(containers_dir(&settings), Some("/data/docker/containers"));
        assert_eq!(containers_dir(r#"{"root":{"path":"rootfs"}}"#), None);
    }

    #[test]
    fn owner_is_service_image_or_name() {
        let check = |name: &str, image: &str, labels: &str, expected: Option<&str>| {
            let text = format!(
                r#"{{"StreamConfig":{{}},"State":{{"Running":true,"Pid":4711}},"ID":"0123","Path":"node",
                "Args":["server.js"],
                "Config":{{"Hostname":"0123","Env":["A=b"],"Image":"{image}","Labels":{labels}}},
                "Image":"sha256:89ab","Name":"{name}","Driver":"overlay2"}}"#
            );
            let container = parse("0123", &text).unwrap();
            assert_eq!(owner_of(&container).as_deref(), expected, "{name} {image} {labels}");
        };
        let compose = |service: &str| {
            format!(r#"{{"com.docker.compose.project":"shop","com.docker.compose.service":"{service}"}}"#)
        };
        check("/shop-billing-1", "shop-billing", &compose("billing"), Some("billing"));
        check("/shop-web-1", "node:20", &compose("web"), Some("shop/web"));
        check("/brave_curie", "registry:5000/acme/shop:1.4", "{}", Some("shop"));
        check("/brave_curie", "node:20-alpine", "null", None);
        check("/shop", "node:20-alpine", "{}", Some("shop"));
    }
}
