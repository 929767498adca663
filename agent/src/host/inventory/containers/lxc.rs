//! LXC, Incus, LXD and Proxmox guests: system containers, often running systemd.
//!
//! A guest is recognized by its cgroup. Its name and configuration are found through the monitor process that
//! started it, which has both in its title: `[lxc monitor] /var/lib/lxc web`.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use metaflow_wire::Container;

use super::{BYTES_MAX, NAME_BYTES_MAX, ancestor, boot_id, labels};
use crate::host::inventory::process::details;
use crate::observed::Root;

const TITLE: &str = "[lxc monitor] ";
/// The prefix of user-defined Incus settings. Those that provision the guest may contain passwords.
const LABEL: &str = "user.";
const SETUP: [&str; 4] = ["meta-data", "network-config", "user-data", "vendor-data"];

/// A guest's ID. Its name alone is not unique across hosts.
pub(crate) fn id(guest: &str) -> String {
    // Nodes append a timestamp after an `@`.
    format!("{}.{}", guest.replace('@', "_"), boot_id())
}

/// Whether an ID belongs to a guest. Other IDs are only hex digits or contain a `/`.
pub(super) fn is_guest(id: &str) -> bool {
    id.contains('.') && !id.contains('/')
}

/// The display name of a process's guest. `guest` is the name from its cgroup.
pub(crate) fn name(guest: &str, pid: u32) -> String {
    dir(pid).map_or_else(|| guest.to_owned(), |(root, dir, name)| display_name(&root, &dir, &name))
}

/// Reads the metadata of a process's guest.
pub(super) fn describe(id: &str, pid: u32) -> Option<Container> {
    let (root, dir, name) = dir(pid)?;
    let (image, known) =
        root.read_text(dir.join("backup.yaml"), BYTES_MAX).map(|text| parse(&text)).unwrap_or_default();
    Some(Container {
        id: id.to_owned(),
        name: display_name(&root, &dir, &name),
        image,
        labels: labels(known),
    })
}

/// The root of a guest's monitor process, the guest's directory in it, and the guest's name.
fn dir(pid: u32) -> Option<(Root, PathBuf, String)> {
    let title = |pid| details::read_text(pid, "cmdline").filter(|title| title.starts_with(TITLE));
    let monitor = ancestor(pid, |pid| title(pid).is_some())?;
    let root = Root::of(monitor).ok()?;
    let title = title(monitor)?;
    let (path, name) = title.trim_end_matches('\0').strip_prefix(TITLE)?.rsplit_once(' ')?;
    let name = Some(name).filter(|name| name.len() <= NAME_BYTES_MAX)?;
    let dir = Path::new(path).join(name);
    // Incus symlinks to the storage pool that holds the guest.
    let dir = root.read_link(&dir).map_or(dir, |link| Path::new(path).join(link));
    Some((root, dir, name.to_owned()))
}

/// Proxmox numbers its guests, so use their hostname. Incus prefixes the project: `shop_web`.
fn display_name(root: &Root, dir: &Path, name: &str) -> String {
    if name.bytes().all(|byte| byte.is_ascii_digit())
        && let Some(settings) = root.read_text(dir.join("config"), BYTES_MAX)
        && let Some(host) = host_name(&settings)
    {
        return host.to_owned();
    }
    let is_of_incus = dir.parent().is_some_and(|path| path.ends_with("containers"));
    name.rsplit('_').next().filter(|_| is_of_incus).unwrap_or(name).to_owned()
}

fn host_name(settings: &str) -> Option<&str> {
    let mut settings = settings.lines().filter_map(|line| line.split_once('='));
    let (_, value) = settings.find(|(key, _)| key.trim() == "lxc.uts.name")?;
    Some(value.trim().trim_matches('"')).filter(|name| !name.is_empty())
}

/// Parses the image and labels from the configuration that Incus and LXD store next to a guest. Only plain
/// lines of the first `config` section are read.
fn parse(text: &str) -> (String, BTreeMap<String, String>) {
    let depth = |line: &str| line.len() - line.trim_start().len();
    let mut lines = text.lines().skip_while(|line| line.trim() != "config:").skip(1).peekable();
    let wanted = lines.peek().map_or(0, |line| depth(line));
    let settings = lines.take_while(|line| depth(line) >= wanted).filter(|line| depth(line) == wanted);
    let (mut image, mut labels) = (String::new(), BTreeMap::new());
    for (key, value) in settings.filter_map(|line| line.trim().split_once(": ")) {
        let value = value.trim_matches(['"', '\'']);
        if key == "image.description" {
            value.clone_into(&mut image);
        } else if let Some(label) = key.strip_prefix(LABEL).filter(|label| !SETUP.contains(label)) {
            labels.insert(label.to_owned(), value.to_owned());
        }
    }
    (image, labels)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_has_its_display_name() {
        let dir = tempfile::tempdir().unwrap();
        let settings = "lxc.arch = amd64\nlxc.uts.name = \"shop\"\nlxc.rootfs.path = dir:/x\n";
        let root = super::super::tests::own_root();
        std::fs::write(dir.path().join("config"), settings).unwrap();
        assert_eq!(display_name(&root, dir.path(), "101"), "shop");
        assert_eq!(display_name(&root, dir.path(), "my_web"), "my_web");
        assert_eq!(display_name(&root, Path::new("/var/lib/incus/containers/shop_web"), "shop_web"), "web");
        assert_eq!(display_name(&root, Path::new("/missing"), "101"), "101");
        let ids = [id("web"), id("api@1")];
        assert!(ids.iter().all(|id| is_guest(id) && !id.contains('@')) && ids[0] != ids[1], "{ids:?}");
    }

    #[test]
    fn incus_image_and_labels_are_read_without_passwords() {
        let text = r#"container:
  architecture: x86_64
  config:
    image.description: Debian bookworm amd64 (20240416_05:24)
    image.serial: "20240416_05:24"
    user.team: shop
    user.user-data: |
      #cloud-config
      user.password: hunter2
    user.tier: "2"
  devices: {}
  expanded_config:
    user.of: profile
"#;
        let (image, labels) = parse(text);
        assert_eq!(image, "Debian bookworm amd64 (20240416_05:24)");
        let labels: Vec<_> = labels.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        assert_eq!(labels, [("team", "shop"), ("tier", "2")]);
        assert_eq!(parse(""), Default::default());
    }
}
