//! Container metadata from containerd, for Kubernetes, nerdctl and others.
//!
//! Needs no access to the Kubernetes API. containerd starts a shim for each pod in the bundle directory of
//! its first container, and the other bundles are next to it. This finds the directory wherever containerd
//! keeps its state. Except for Kubernetes containers, images and labels come from containerd's database.

use std::path::PathBuf;

use metaflow_wire::Container;

use super::{BYTES_MAX, OciConfig, POD_UID_LABEL, bolt, boot_id, helper, labels, option_value, pod};
use crate::host::inventory::process::is_container_id;
use crate::observed::{ObservedFile, Root, proc};

/// The shim's process name, which the kernel truncates to 15 bytes.
const SHIM: &str = "containerd-shim";
/// The prefix of nerdctl's internal labels.
const OWN_LABELS: &str = "nerdctl/";

/// A container's bundle directory, which also exists for Docker containers:
/// `/run/containerd/io.containerd.runtime.v2.task/NAMESPACE/ID`.
pub(super) struct Bundle {
    /// The shim's root directory, since the agent may itself be in a container.
    pub(super) root: Root,
    path: PathBuf,
}

impl Bundle {
    pub(super) fn of(container_id: &str, pid: u32) -> Option<Self> {
        let helper = helper(pid, SHIM)?;
        let first = proc::link(helper, "cwd")?;
        let path = first.parent()?.join(runtime_id(container_id));
        Some(Self { root: Root::of(helper).ok()?, path })
    }

    /// Reads the container's OCI configuration.
    pub(super) fn settings(&self) -> Option<String> {
        self.root.read_text(self.path.join("config.json"), BYTES_MAX)
    }
}

/// A process's container ID, from its shim. A user-chosen ID gets a prefix, since other hosts may have the
/// same one.
pub(super) fn id(pid: u32) -> Option<String> {
    let helper = helper(pid, SHIM)?;
    let (namespace, id) = (option_value(helper, "-namespace")?, option_value(helper, "-id")?);
    Some(if is_container_id(&id) { id } else { format!("{}/{namespace}/{id}", boot_id()) })
}

/// containerd's own ID for the container, without the prefix that makes a user-chosen ID unique.
fn runtime_id(container_id: &str) -> &str {
    container_id.rsplit('/').next().unwrap_or(container_id)
}

pub(super) fn describe(container_id: &str, dir: &Bundle, settings: &str) -> Option<Container> {
    of_pod(container_id, settings).or_else(|| {
        // `/var/lib/containerd/io.containerd.runtime.v2.task/NAMESPACE/ID`
        let work = dir.root.read_link(dir.path.join("work"))?;
        let database = work.ancestors().nth(3)?.join("io.containerd.metadata.v1.bolt/meta.db");
        let database = dir.root.open(database).ok();
        of_database(container_id, settings, dir.path.parent()?.file_name()?.to_str()?, database)
    })
}

fn of_pod(container_id: &str, settings: &str) -> Option<Container> {
    let OciConfig { annotations } = serde_json::from_str(settings).ok()?;
    let annotation =
        |name: &str| annotations.get(&format!("io.kubernetes.cri.{name}")).map_or("", String::as_str);
    let (name, namespace) = (annotation("sandbox-name"), annotation("sandbox-namespace"));
    let mut container =
        pod(container_id, name, namespace, annotation("container-name"), annotation("image-name"))?;
    let uid = Some(annotation("sandbox-uid")).filter(|uid| !uid.is_empty());
    container.labels.extend(uid.map(|uid| (POD_UID_LABEL.to_owned(), uid.to_owned())));
    Some(container)
}

/// A container that was named by nerdctl or created with a name, as by `ctr run`.
fn of_database(
    container_id: &str,
    settings: &str,
    namespace: &str,
    database: Option<ObservedFile>,
) -> Option<Container> {
    let OciConfig { mut annotations } = serde_json::from_str(settings).ok()?;
    let id = runtime_id(container_id);
    let chosen = (!is_container_id(id)).then(|| id.to_owned());
    let name = annotations.remove("nerdctl/name").or(chosen)?;
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    let database = database.and_then(bolt::Database::open);
    let get = |what| database.as_ref()?.get(&["v1", namespace, "containers", id, what]);
    let known = get("labels").zip(database.as_ref()).map(|(bucket, database)| database.entries(&bucket));
    let known = known.into_iter().flatten().map(|(name, value)| (text(name), text(value)));
    Some(Container {
        id: container_id.to_owned(),
        name,
        image: get("image").map(text).unwrap_or_default(),
        labels: labels(known.filter(|(name, _)| !name.starts_with(OWN_LABELS))),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{
        super::tests::{own_root, sample},
        *,
    };

    #[test]
    fn pod_container_has_pod_and_container_name() {
        let text = |annotations: &str| {
            format!(r#"{{"ociVersion":"1.1.0","process":{{}},{annotations}"root":{{}}}}"#)
        };
        let known = r#""annotations":{"io.kubernetes.cri.container-name":"nginx","other":"x",
            "io.kubernetes.cri.image-name":"nginx:1","io.kubernetes.cri.sandbox-name":"web-0",
            "io.kubernetes.cri.sandbox-namespace":"shop"},"#;
        let container = of_pod("c1", &text(known)).unwrap();
        assert_eq!((container.name.as_str(), container.image.as_str()), ("web-0/nginx", "nginx:1"));
        assert_eq!(container.labels["io.kubernetes.pod.namespace"], "shop");
        assert_eq!(of_pod("c1", &text("")), None);
        assert!(Bundle::of("c1", std::process::id()).is_none());
    }

    #[test]
    fn nerdctl_container_has_name_image_and_labels() {
        let database = tempfile::NamedTempFile::new().unwrap();
        fs::write(database.path(), sample(include_bytes!("samples/nerdctl.z"))).unwrap();
        let settings = r#"{"annotations":{"nerdctl/name":"shop-cart-1","nerdctl/namespace":"default"}}"#;
        let id = "ab".repeat(32);
        let container = of_database(&id, settings, "default", own_root().open(&database).ok()).unwrap();
        assert_eq!(
            (container.name.as_str(), container.image.as_str()),
            ("shop-cart-1", "localhost/shop-base:1.0")
        );
        assert_eq!(container.labels["com.docker.compose.service"], "cart");
        assert!(!container.labels.contains_key("nerdctl/name"));
        let container = of_database(&id, settings, "default", None).unwrap();
        assert_eq!((container.name.as_str(), container.image.as_str()), ("shop-cart-1", ""));
    }

    #[test]
    fn user_chosen_id_is_the_name() {
        let database = tempfile::NamedTempFile::new().unwrap();
        fs::write(database.path(), sample(include_bytes!("samples/ctr.z"))).unwrap();
        let container =
            of_database("boot/default/web1", "{}", "default", own_root().open(&database).ok()).unwrap();
        assert_eq!((container.name.as_str(), container.image.as_str()), ("web1", "localhost/shop-web:1.0"));
        assert_eq!(container.labels["team"], "shop");
        assert_eq!(
            of_database(&"ab".repeat(32), "{}", "moby", own_root().open(&database).ok()),
            None,
            "one of Docker's"
        );
    }
}
