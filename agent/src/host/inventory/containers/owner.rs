//! Determines a container's owner: the name that distinguishes its programs and services from those of other
//! containers.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Mutex, PoisonError},
};

use metaflow_wire::Container;

use super::{POD_UID_LABEL, describe, lxc};
use crate::host::inventory::process::program_name::project_name;

/// Official language and OS images, which reveal nothing about what runs in them.
#[rustfmt::skip]
const BASE_IMAGES: [&str; 16] = [
    "alpine", "amazoncorretto", "aspnet", "bun", "busybox", "debian", "deno", "eclipse-temurin", "golang",
    "node", "openjdk", "php", "python", "ruby", "runtime", "ubuntu",
];
/// Maximum cached owners. A host has a few hundred containers.
const OWNERS_MAX: usize = 4_096;
/// Maximum remembered containers: those that start within a few seconds.
const RECENT_MAX: usize = 64;
/// Number of ID digits that nerdctl puts in the generated name of an unnamed container.
const ID_IN_NAME: usize = 5;

/// A container's owner, as far as it can be determined.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Owner {
    /// Qualifies its program names. In images nearly every program is `/app/server.js` or `/app/main.py`, so
    /// this is the Compose service, the image, or the name that an operator gave the container. IDs and
    /// generated names are not used, because they change whenever a container is recreated.
    pub name: Option<String>,
    /// Its Compose or Swarm service, such as `shop/cart`.
    pub service: Option<String>,
    /// Its pod according to the runtime. Cgroups name it only if the kubelet has `cgroupsPerQOS` enabled.
    pub pod_uid: Option<String>,
}

/// The containers whose owners were looked up last, newest first.
static RECENT: Mutex<VecDeque<Container>> = Mutex::new(VecDeque::new());

pub(crate) fn owner(container_id: &str, pid: u32) -> Owner {
    static KNOWN: OwnerCache = OwnerCache(Mutex::new(BTreeMap::new()));
    KNOWN.find(container_id, || {
        let container = describe(container_id, pid)?;
        let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
        recent.truncate(RECENT_MAX - 1);
        recent.push_front(container.clone());
        Some(container)
    })
}

/// A container that has started recently. It may have ended before any scan found it.
pub(crate) fn remembered(container_id: &str) -> Option<Container> {
    let recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
    recent.iter().find(|container| container.id == container_id).cloned()
}

/// A cache of owners by container ID, so that the configuration is only read for a container's first process.
struct OwnerCache(Mutex<BTreeMap<String, Owner>>);

impl OwnerCache {
    fn find(&self, container_id: &str, describe: impl FnOnce() -> Option<Container>) -> Owner {
        let known = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(owner) = known().get(container_id) {
            return owner.clone();
        }
        // The runtime may not have written the configuration yet; the next process will retry.
        let Some(container) = describe() else { return Owner::default() };
        let owner = if lxc::is_guest(container_id) {
            // A guest's image only identifies its OS.
            Owner { name: Some(container.name), service: None, pod_uid: None }
        } else {
            let pod_uid = container.labels.get(POD_UID_LABEL).cloned();
            Owner { name: owner_of(&container), service: service_of(&container), pod_uid }
        };
        let mut known = known();
        if known.len() >= OWNERS_MAX {
            known.clear();
        }
        known.insert(container_id.to_owned(), owner.clone());
        owner
    }
}

fn service_of(Container { labels, .. }: &Container) -> Option<String> {
    let of_compose = labels.get("com.docker.compose.project").zip(labels.get("com.docker.compose.service"));
    // Swarm names a stack's services like `shop_cart`.
    let of_swarm = || Some(labels.get("com.docker.swarm.service.name")?.replacen('_', "/", 1));
    of_compose.map(|(project, service)| format!("{project}/{service}")).or_else(of_swarm)
}

pub(super) fn owner_of(container: &Container) -> Option<String> {
    if let Some(service) = service_of(container) {
        return project_name(&service, "");
    }
    let Container { id, name, image, labels: _ } = container;
    // `registry:5000/acme/shop:1.4@sha256:...`
    let image = image.rsplit('/').next()?.split([':', '@']).next()?;
    let image = if BASE_IMAGES.contains(&image) { "" } else { image };
    // Docker and Podman generate names like `brave_curie`, and nerdctl like `node-3f2a1`. Pod container names
    // contain a `/`.
    let is_generated = name.contains(['_', '/']) || id.get(..ID_IN_NAME).is_some_and(|id| name.ends_with(id));
    let name = if is_generated { "" } else { name };
    project_name(image, "").or_else(|| project_name(name, ""))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn compose_and_swarm_services_include_their_project() {
        let check = |labels: &[(&str, &str)], expected: Option<&str>| {
            let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            let container = Container { labels: labels.collect(), ..Default::default() };
            assert_eq!(service_of(&container).as_deref(), expected);
        };
        let project = ("com.docker.compose.project", "shop");
        check(&[project, ("com.docker.compose.service", "postgres")], Some("shop/postgres"));
        check(&[("com.docker.swarm.service.name", "shop_cart")], Some("shop/cart"));
        check(&[("tier", "front")], None);
    }

    #[test]
    fn settings_are_read_once_for_all_processes_of_a_container() {
        let owners = OwnerCache(Mutex::default());
        let lookups = Cell::new(0);
        let find = |id: &str, image: Option<&str>| {
            owners.find(id, || {
                lookups.set(lookups.get() + 1);
                Some(Container { image: image?.to_owned(), ..Default::default() })
            })
        };
        assert_eq!(find("a", None).name, None, "the runtime has not written them yet");
        for _ in 0..3 {
            assert_eq!(find("a", Some("acme/shop:1")).name.as_deref(), Some("shop"));
            assert_eq!(find("b", Some("python:3")).name, None);
        }
        assert_eq!(lookups.get(), 3);
    }
}
