//! Decides what the user of a process may read, from mode bits and POSIX ACLs.
//!
//! The kernel cannot make this check for the agent: `setfsuid` needs CAP_SETUID, which would make the agent
//! equivalent to root. When in doubt, access is denied. Security modules such as SELinux are not consulted.

use std::io;

use rustix::{fs::getxattr, io::Errno};

use super::{proc, resolve::Node};

pub(super) const READ: u32 = 4;
/// For a directory this is the permission to search it.
pub(super) const EXECUTE: u32 = 1;

/// `status` lists up to 65,536 groups.
const STATUS_BYTES_MAX: u64 = 1 << 20;
/// CAP_DAC_OVERRIDE and CAP_DAC_READ_SEARCH.
const READS_EVERYTHING: u64 = 0b110;
/// AT_UID, AT_EUID, AT_GID and AT_EGID.
const AUXV_IDS: [u64; 4] = [11, 12, 13, 14];

/// Tags of ACL entries (`linux/posix_acl.h`).
const ACL_USER: u16 = 0x02;
const ACL_OWNING_GROUP: u16 = 0x04;
const ACL_GROUP: u16 = 0x08;
/// Enough for 127 entries. A longer ACL denies access.
const ACL_BYTES_MAX: usize = 1_024;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum User {
    /// Root, with a capability to read everything.
    Superuser,
    Regular {
        uid: u32,
        /// The primary group is last.
        groups: Vec<u32>,
    },
    /// A set-user-ID or set-group-ID program, or one with mixed IDs. A less privileged user may have chosen
    /// its arguments, so only world-readable files are allowed.
    Unknown,
}

impl User {
    pub(super) fn of(pid: u32) -> io::Result<Self> {
        let read_auxv = || proc::bytes(pid, "auxv", 4_096).unwrap_or_default();
        let auxv = read_auxv();
        let status = proc::text(pid, "status", STATUS_BYTES_MAX).ok_or(io::ErrorKind::NotFound)?;
        // Capabilities in another user namespace do not apply to the host's files.
        let has_host_capabilities = proc::namespace(pid, "user") == proc::own_namespace("user");
        // If the process called exec between the reads, they describe different programs.
        if read_auxv() != auxv {
            return Ok(Self::Unknown);
        }
        Ok(Self::parse(&status, &auxv, has_host_capabilities).unwrap_or(Self::Unknown))
    }

    pub(super) fn parse(status: &str, auxv: &[u8], has_host_capabilities: bool) -> Option<Self> {
        // Programs like sudo set all their IDs to 0, but the auxiliary vector retains the original IDs.
        let [uid, euid, gid, egid] = start_ids::<8>(auxv).or_else(|| start_ids::<4>(auxv))?;
        if uid != euid || gid != egid {
            return None;
        }
        let only = |name| {
            let mut ids = numbers(status, name);
            ids.next().filter(|first| ids.all(|id| id == *first))
        };
        let (uid, gid) = (only("Uid:")?, only("Gid:")?);
        if uid == 0 && euid != 0 {
            return None;
        }
        let capabilities = u64::from_str_radix(field(status, "CapEff:").trim(), 16).ok()?;
        if uid == 0 && has_host_capabilities && capabilities & READS_EVERYTHING != 0 {
            return Some(Self::Superuser);
        }
        Some(Self::Regular { uid, groups: numbers(status, "Groups:").chain([gid]).collect() })
    }

    pub(super) fn uid(&self) -> Option<u32> {
        match self {
            Self::Superuser => Some(0),
            Self::Regular { uid, .. } => Some(*uid),
            Self::Unknown => None,
        }
    }

    /// `permission` is [`READ`] or [`EXECUTE`].
    pub(super) fn may(&self, permission: u32, node: &Node) -> bool {
        let [owner, group, other] = [6, 3, 0].map(|shift| (node.mode >> shift) & permission != 0);
        match self {
            Self::Superuser => true,
            Self::Unknown => owner && group && other && acl(node).is_some_and(|acl| acl.is_empty()),
            Self::Regular { uid, .. } if *uid == node.uid => owner,
            Self::Regular { uid, groups } => {
                let Some(mut acl) = acl(node) else { return false };
                if acl.is_empty() {
                    acl.push(AclEntry { tag: ACL_OWNING_GROUP, permissions: permission, id: 0 });
                }
                // With an ACL, the group bits of the mode are its mask.
                let grants = |entry: &AclEntry| group && entry.permissions & permission != 0;
                if let Some(entry) = acl.iter().find(|entry| entry.tag == ACL_USER && entry.id == *uid) {
                    return grants(entry);
                }
                acl.retain(|entry| match entry.tag {
                    ACL_OWNING_GROUP => groups.contains(&node.gid),
                    ACL_GROUP => groups.contains(&entry.id),
                    _ => false,
                });
                if acl.is_empty() { other } else { acl.iter().any(grants) }
            }
        }
    }
}

/// The user who started a process.
pub(super) fn real_uid(pid: u32) -> Option<u32> {
    numbers(&proc::text(pid, "status", 4_096)?, "Uid:").next()
}

fn field<'a>(status: &'a str, name: &str) -> &'a str {
    status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default()
}

fn numbers(status: &str, name: &str) -> impl Iterator<Item = u32> {
    field(status, name).split_ascii_whitespace().filter_map(|number| number.parse().ok())
}

/// The [`AUXV_IDS`] of a program whose words have `WORD` bytes.
fn start_ids<const WORD: usize>(auxv: &[u8]) -> Option<[u64; 4]> {
    let number = |word: &[u8; WORD]| word.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
    let words: Vec<u64> = auxv.as_chunks::<WORD>().0.iter().map(number).collect();
    let find = |key| words.as_chunks::<2>().0.iter().find(|pair| pair[0] == key).map(|pair| pair[1]);
    let [uid, euid, gid, egid] = AUXV_IDS.map(find);
    Some([uid?, euid?, gid?, egid?])
}

struct AclEntry {
    tag: u16,
    permissions: u32,
    id: u32,
}

/// Returns an empty list if the file has no ACL, or `None` if the ACL cannot be read.
fn acl(node: &Node) -> Option<Vec<AclEntry>> {
    let mut bytes = [0; ACL_BYTES_MAX];
    let length = match getxattr(node.path(), "system.posix_acl_access", &mut bytes[..]) {
        Ok(length) => length,
        Err(Errno::NODATA | Errno::OPNOTSUPP) => return Some(Vec::new()),
        Err(_) => return None,
    };
    // The entries follow a version number.
    let entries = bytes.get(4..length)?.as_chunks::<8>().0.iter();
    let entry = |&[tag_0, tag_1, permissions, _, id @ ..]: &[u8; 8]| AclEntry {
        tag: u16::from_le_bytes([tag_0, tag_1]),
        permissions: permissions.into(),
        id: u32::from_le_bytes(id),
    };
    Some(entries.map(entry).collect())
}
