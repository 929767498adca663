//! Container metadata from Podman and CRI-O.
//!
//! Both start a `conmon` process for each container, whose arguments include the container's directory, even
//! for rootless containers. CRI-O keeps everything in the configuration there. Podman has a database next to
//! the directories: SQLite, or bbolt if it was created before version 4.8.

use std::{collections::BTreeMap, path::Path};

use metaflow_wire::Container;
use serde::Deserialize;

use super::{BYTES_MAX, OciConfig, bolt, helper, labels, option_value, pod, sqlite};
use crate::observed::{Budget, Root};

const CONMON: &str = "conmon";
/// Maximum size of a Podman database. Each container takes about 20,000 bytes.
const DATABASE_BYTES_MAX: u64 = 32 << 20;

/// The configuration that Podman created the container with.
#[derive(Deserialize)]
struct Config {
    name: String,
    #[serde(default, rename = "rootfsImageName")]
    image: String,
    #[serde(default)]
    labels: Option<BTreeMap<String, String>>,
}

/// A process's container ID, from its `conmon`.
pub(super) fn id(pid: u32) -> Option<String> {
    option_value(helper(pid, CONMON)?, "-c")
}

/// Reads the metadata of a process's container; `None` if neither Podman nor CRI-O runs it.
pub(super) fn describe(container_id: &str, pid: u32) -> Option<Container> {
    let helper = helper(pid, CONMON)?;
    let dir = option_value(helper, "-b")?;
    // `/var/lib/containers/storage/overlay-containers/ID/userdata`, with a further suffix for `exec`
    // sessions.
    let (containers, _) = dir.split_once(&format!("/{container_id}/"))?;
    // Resolve it in conmon's root, since the agent may itself be in a container.
    let root = Root::of(helper).ok()?;
    let settings = root.read_text(format!("{containers}/{container_id}/userdata/config.json"), BYTES_MAX);
    settings
        .and_then(|text| of_pod(container_id, &text))
        .or_else(|| of_podman(container_id, &root, Path::new(containers).parent()?))
}

fn of_pod(container_id: &str, settings: &str) -> Option<Container> {
    let OciConfig { annotations } = serde_json::from_str(settings).ok()?;
    let annotation =
        |name: &str| annotations.get(&format!("io.kubernetes.cri-o.{name}")).map_or("", String::as_str);
    // `k8s_CONTAINER_POD_NAMESPACE_UID_0` and `k8s_POD_NAMESPACE_UID_0`
    let container =
        annotation("Name").split('_').nth(1).filter(|_| annotation("ContainerType") == "container");
    let mut sandbox = annotation("SandboxName").split('_').skip(1);
    pod(
        container_id,
        sandbox.next()?,
        sandbox.next()?,
        container.unwrap_or_default(),
        annotation("ImageName"),
    )
}

fn of_podman(container_id: &str, root: &Root, storage: &Path) -> Option<Container> {
    let config = || {
        let file = root.open(storage.join("db.sql")).ok()?;
        sqlite::find(&file.read(0, file.size(), &Budget::new(DATABASE_BYTES_MAX)).ok()?, |row| match row {
            [Some(id), Some(_), _, Some(config)] if *id == container_id => serde_json::from_str(config).ok(),
            _ => None,
        })
    };
    let older = || {
        let database = bolt::Database::open(root.open(storage.join("libpod/bolt_state.db")).ok()?)?;
        serde_json::from_slice(&database.get(&["ctr", container_id, "config"])?).ok()
    };
    let Config { name, image, labels: known } = config().or_else(older)?;
    Some(Container { id: container_id.to_owned(), name, image, labels: labels(known.unwrap_or_default()) })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{
        super::{
            owner::owner_of,
            tests::{own_root, sample},
        },
        *,
    };

    #[test]
    fn podman_container_has_name_image_and_labels() {
        let check = |file: &str, sampled: &[u8], id: &str, name: &str, owner: &str| {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(dir.path().join("libpod")).unwrap();
            fs::write(dir.path().join(file), sample(sampled)).unwrap();
            let container = of_podman(id, &own_root(), dir.path()).unwrap();
            assert_eq!(
                (container.name.as_str(), container.image.as_str()),
                (name, "localhost/shop-base:1.0")
            );
            assert_eq!(owner_of(&container).as_deref(), Some(owner));
            assert_eq!(of_podman("0123", &own_root(), dir.path()), None);
        };
        let older = include_bytes!("samples/podman_4.z");
        let id = "1d043c4bc158e2ff14acc77f1eee49ae6bdf3b70bfbec208e7d10aeda2683cca";
        check("libpod/bolt_state.db", older, id, "shop-web", "shop/web");
        let newer = include_bytes!("samples/podman_5.z");
        let id = "c71505c5b4ff922e16d018e806aa1d2c31536c44a25855888b447e38ee30efed";
        check("db.sql", newer, id, "billing", "billing");
        let id = "8ae72b6754bd735cce7b02bf216bf5a3f62fdfe1f4e56445925d49e57c209f55";
        check("db.sql", newer, id, "brave_curie", "shop-base");
    }

    #[test]
    fn a_container_of_cri_o_has_the_name_of_its_pod() {
        let check = |name: &str, kind: &str, image: &str, expected: &str| {
            let settings = format!(
                r#"{{"ociVersion":"1.0.2-dev","annotations":{{"io.kubernetes.cri-o.ImageName":"{image}",
                "io.container.manager":"cri-o","io.kubernetes.cri-o.ContainerType":"{kind}",
                "io.kubernetes.cri-o.Name":"{name}",
                "io.kubernetes.cri-o.SandboxName":"k8s_web-0_shop_0123-45_1"}}}}"#
            );
            let container = of_pod("c1", &settings).unwrap();
            assert_eq!((container.name.as_str(), container.image.as_str()), (expected, image));
            assert_eq!(container.labels["io.kubernetes.pod.namespace"], "shop");
        };
        check("k8s_redis_web-0_shop_0123-45_0", "container", "quay.io/crio/redis:alpine", "web-0/redis");
        check("k8s_web-0_shop_0123-45_1", "sandbox", "registry.k8s.io/pause:3.6", "web-0");
        assert_eq!(of_pod("c1", r#"{"annotations":{"io.container.manager":"libpod"}}"#), None);
    }
}
