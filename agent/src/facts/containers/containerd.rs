//! What containerd says of its containers: those of Kubernetes, of nerdctl, and of others.
//!
//! Needs no access to the API of Kubernetes. containerd starts a helper for each pod, in the folder with the
//! settings of its first container; those of the others are beside it. So the folder is found wherever
//! containerd keeps its state. Images and labels are in containerd's database, but for those of Kubernetes.

use std::path::PathBuf;

use metaflow_wire::Container;

use super::{BYTES_MAX, Settings, bolt, boot_id, helper, labels, pod, told};
use crate::{
    facts::process::is_container_id,
    observed::{ObservedFile, Root, proc},
};

/// The helper's name in the kernel, which keeps 15 bytes.
const HELPER: &str = "containerd-shim";
/// Labels that nerdctl makes for itself begin so.
const OWN_LABELS: &str = "nerdctl/";

/// What containerd's helper has for a container, also if Docker made it:
/// `/run/containerd/io.containerd.runtime.v2.task/NAMESPACE/ID`.
pub(super) struct Folder {
    /// Where the helper sees its files, since the agent may be in a container.
    pub(super) root: Root,
    path: PathBuf,
}

impl Folder {
    pub(super) fn of(container_id: &str, pid: u32) -> Option<Self> {
        let helper = helper(pid, HELPER)?;
        let first = proc::link(helper, "cwd")?;
        let path = first.parent()?.join(own_id(container_id));
        Some(Self { root: Root::of(helper).ok()?, path })
    }

    /// The settings with which the container was started.
    pub(super) fn settings(&self) -> Option<String> {
        self.root.read_text(self.path.join("config.json"), BYTES_MAX)
    }
}

/// The id of a process's container, by its helper. Where somebody chose it, other hosts may have the same.
pub(super) fn id(pid: u32) -> Option<String> {
    let helper = helper(pid, HELPER)?;
    let (namespace, id) = (told(helper, "-namespace")?, told(helper, "-id")?);
    Some(if is_container_id(&id) { id } else { format!("{}/{namespace}/{id}", boot_id()) })
}

/// The container's id for containerd. In front of one that somebody chose is what makes it unique.
fn own_id(container_id: &str) -> &str {
    container_id.rsplit('/').next().unwrap_or(container_id)
}

pub(super) fn describe(container_id: &str, folder: &Folder, settings: &str) -> Option<Container> {
    of_pod(container_id, settings).or_else(|| {
        // `/var/lib/containerd/io.containerd.runtime.v2.task/NAMESPACE/ID`
        let work = folder.root.read_link(folder.path.join("work"))?;
        let database = work.ancestors().nth(3)?.join("io.containerd.metadata.v1.bolt/meta.db");
        let database = folder.root.open(database).ok();
        of_database(container_id, settings, folder.path.parent()?.file_name()?.to_str()?, database)
    })
}

fn of_pod(container_id: &str, settings: &str) -> Option<Container> {
    let Settings { annotations } = serde_json::from_str(settings).ok()?;
    let said = |name: &str| annotations.get(&format!("io.kubernetes.cri.{name}")).map_or("", String::as_str);
    let (name, namespace) = (said("sandbox-name"), said("sandbox-namespace"));
    pod(container_id, name, namespace, said("container-name"), said("image-name"))
}

/// A container that nerdctl gave a name, or that was made under a name, as by `ctr run`.
fn of_database(
    container_id: &str,
    settings: &str,
    namespace: &str,
    database: Option<ObservedFile>,
) -> Option<Container> {
    let Settings { mut annotations } = serde_json::from_str(settings).ok()?;
    let id = own_id(container_id);
    let chosen = Some(id.to_owned()).filter(|_| !is_container_id(id));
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
    fn a_container_of_a_pod_has_the_names_of_both() {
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
        assert!(Folder::of("c1", std::process::id()).is_none());
    }

    #[test]
    fn a_container_of_nerdctl_has_its_name_image_and_labels() {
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
    fn a_container_that_somebody_gave_an_id_has_it_as_its_name() {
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
