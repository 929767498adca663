//! Guests of LXC, Incus, LXD and Proxmox: containers with a system of their own, often with systemd.
//!
//! A guest is known by its cgroup. Its name and settings are found through the process that started it, which
//! has both in its title: `[lxc monitor] /var/lib/lxc web`.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use metaflow_wire::Container;

use super::{BYTES_MAX, NAME_BYTES_MAX, ancestor, boot_id, labels};
use crate::{facts::details, observed::Root};

const TITLE: &str = "[lxc monitor] ";
/// Settings of Incus that a user gives a guest begin so. Those that set up the guest may contain passwords.
const LABEL: &str = "user.";
const SETUP: [&str; 4] = ["meta-data", "network-config", "user-data", "vendor-data"];

/// The id of a guest. Its name alone would be that of guests on other hosts, too.
pub(crate) fn id(guest: &str) -> String {
    // Nodes put the time behind an `@`.
    format!("{}.{}", guest.replace('@', "_"), boot_id())
}

/// Whether an id is that of a guest. Others have digits alone, or a `/`.
pub(super) fn is_guest(id: &str) -> bool {
    id.contains('.') && !id.contains('/')
}

/// What people call the guest of a process. `guest` is what its cgroup says.
pub(crate) fn name(guest: &str, pid: u32) -> String {
    folder(pid).map_or_else(|| guest.to_owned(), |(root, folder, name)| shown_name(&root, &folder, &name))
}

/// Describes the guest of a process.
pub(super) fn describe(id: &str, pid: u32) -> Option<Container> {
    let (root, folder, name) = folder(pid)?;
    let (image, known) =
        root.read_text(folder.join("backup.yaml"), BYTES_MAX).map(|text| parse(&text)).unwrap_or_default();
    Some(Container {
        id: id.to_owned(),
        name: shown_name(&root, &folder, &name),
        image,
        labels: labels(known),
    })
}

/// The root of a guest's monitor process, the guest's directory in it, and the guest's name.
fn folder(pid: u32) -> Option<(Root, PathBuf, String)> {
    let title = |pid| details::read_text(pid, "cmdline").filter(|title| title.starts_with(TITLE));
    let monitor = ancestor(pid, |pid| title(pid).is_some())?;
    let root = Root::of(monitor).ok()?;
    let title = title(monitor)?;
    let (path, name) = title.trim_end_matches('\0').strip_prefix(TITLE)?.rsplit_once(' ')?;
    let name = Some(name).filter(|name| name.len() <= NAME_BYTES_MAX)?;
    let folder = Path::new(path).join(name);
    // Incus links to the pool that the guest is stored in.
    let folder = root.read_link(&folder).map_or(folder, |link| Path::new(path).join(link));
    Some((root, folder, name.to_owned()))
}

/// Proxmox numbers its guests, so the name is that of the host in it. Incus puts the project in front:
/// `shop_web`.
fn shown_name(root: &Root, folder: &Path, name: &str) -> String {
    if name.bytes().all(|byte| byte.is_ascii_digit())
        && let Some(settings) = root.read_text(folder.join("config"), BYTES_MAX)
        && let Some(host) = host_name(&settings)
    {
        return host.to_owned();
    }
    let is_of_incus = folder.parent().is_some_and(|path| path.ends_with("containers"));
    name.rsplit('_').next().filter(|_| is_of_incus).unwrap_or(name).to_owned()
}

fn host_name(settings: &str) -> Option<&str> {
    let mut settings = settings.lines().filter_map(|line| line.split_once('='));
    let (_, value) = settings.find(|(key, _)| key.trim() == "lxc.uts.name")?;
    Some(value.trim().trim_matches('"')).filter(|name| !name.is_empty())
}

/// Image and labels, from the settings that Incus and LXD keep beside a guest. Only plain lines of the first
/// `config` are read.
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
    fn a_guest_has_the_name_that_people_see() {
        let folder = tempfile::tempdir().unwrap();
        let settings = "lxc.arch = amd64\nlxc.uts.name = \"shop\"\nlxc.rootfs.path = dir:/x\n";
        let root = super::super::tests::own_root();
        std::fs::write(folder.path().join("config"), settings).unwrap();
        assert_eq!(shown_name(&root, folder.path(), "101"), "shop");
        assert_eq!(shown_name(&root, folder.path(), "my_web"), "my_web");
        assert_eq!(shown_name(&root, Path::new("/var/lib/incus/containers/shop_web"), "shop_web"), "web");
        assert_eq!(shown_name(&root, Path::new("/missing"), "101"), "101");
        let ids = [id("web"), id("api@1")];
        assert!(ids.iter().all(|id| is_guest(id) && !id.contains('@')) && ids[0] != ids[1], "{ids:?}");
    }

    #[test]
    fn incus_tells_the_image_and_labels_but_no_passwords() {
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
