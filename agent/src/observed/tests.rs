//! Tests of opening files for processes that belong to the user `nobody`.

use std::{
    fs::{self, Permissions},
    io::{self, BufRead as _, BufReader, ErrorKind},
    os::unix::{
        fs::{MetadataExt as _, PermissionsExt as _, chown, lchown, symlink},
        process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use rustix::fs::{CWD, FileType, XattrFlags};

use super::{access::User, *};

const NOBODY: u32 = 65_534;

/// A process of `nobody`, and a directory that it may search.
struct Scene {
    directory: tempfile::TempDir,
    process: Child,
}

impl Scene {
    /// Populates the directory with `prepare`, then starts a process that runs the Python code `setup` in it.
    fn start(prepare: impl FnOnce(&Path), setup: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        chmod(directory.path(), 0o755);
        prepare(directory.path());
        let mut command = Command::new("/usr/bin/python3");
        let program =
            format!("import os, sys, fcntl, mmap, signal\n{setup}\nprint(flush=True); sys.stdin.read()");
        command.args(["-c", &program]).current_dir(&directory).stdin(Stdio::piped()).stdout(Stdio::piped());
        if !setup.contains("setuid") {
            command.uid(NOBODY).gid(NOBODY);
        }
        let mut process = command.spawn().unwrap();
        BufReader::new(process.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        Self { directory, process }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn root(&self) -> Root {
        Root::of(self.process.id()).unwrap()
    }

    fn open(&self, name: &str) -> Result<String, ErrorKind> {
        outcome(self.root().open(self.path(name)))
    }
}

impl Drop for Scene {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

fn outcome(file: io::Result<ObservedFile>) -> Result<String, ErrorKind> {
    file.map(|file| file.text(64).unwrap()).map_err(|error| error.kind())
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// Creates a file whose content is its name.
fn create(directory: &Path, name: &str, mode: u32) -> PathBuf {
    let path = directory.join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, name).unwrap();
    chmod(&path, mode);
    path
}

/// Gives `nobody` an ACL entry, and everybody else the permissions `others`.
fn set_acl(path: &Path, nobody: u16, others: u16) {
    let none = u32::MAX;
    let mut acl = 2_u32.to_le_bytes().to_vec();
    for (tag, bits, id) in
        [(1_u16, 6, none), (2, nobody, NOBODY), (4, 0, none), (16, 4, none), (32, others, none)]
    {
        acl.extend([&tag.to_le_bytes()[..], &bits.to_le_bytes(), &id.to_le_bytes()].concat());
    }
    rustix::fs::setxattr(path, "system.posix_acl_access", &acl, XattrFlags::empty()).unwrap();
}

#[test]
fn as_root_only_what_the_user_may_read_is_opened() {
    let prepare = |directory: &Path| {
        create(directory, "public", 0o644);
        symlink(create(directory, "secret", 0o600), directory.join("link")).unwrap();
        chown(create(directory, "own", 0o600), Some(NOBODY), None).unwrap();
        chown(create(directory, "group", 0o640), None, Some(NOBODY)).unwrap();
        chown(create(directory, "group-denied", 0o604), None, Some(NOBODY)).unwrap();
        set_acl(&create(directory, "acl", 0o600), 4, 0);
        set_acl(&create(directory, "acl-denied", 0o600), 0, 4);
        chmod(create(directory, "private/file", 0o644).parent().unwrap(), 0o700);
        chmod(create(directory, "shared/file", 0o644).parent().unwrap(), 0o1777);
        symlink("file", directory.join("shared/planted")).unwrap();
        lchown(directory.join("shared/planted"), Some(NOBODY - 1), None).unwrap();
    };
    let scene = Scene::start(prepare, "");
    for name in ["public", "own", "group", "acl", "shared/file"] {
        assert_eq!(scene.open(name).as_deref(), Ok(name));
    }
    for name in [
        "secret",
        "link",
        "group-denied",
        "acl-denied",
        "private/file",
        "private/../public",
        "shared/planted",
    ] {
        assert_eq!(scene.open(name), Err(ErrorKind::PermissionDenied), "{name}");
    }
}

#[test]
fn as_root_the_tail_of_a_file_has_only_whole_lines() {
    let scene = Scene::start(|directory| fs::write(directory.join("map"), "one\ntwo\n").unwrap(), "");
    let file = scene.root().open(scene.path("map")).unwrap();
    for (bytes_max, expected) in [(3, ""), (4, "two\n"), (7, "two\n"), (8, "one\ntwo\n")] {
        assert_eq!(file.last_lines(bytes_max).as_deref(), Some(expected), "{bytes_max}");
    }
}

#[test]
fn as_root_only_regular_files_are_opened_and_nothing_blocks() {
    let prepare = |directory: &Path| {
        rustix::fs::mknodat(CWD, directory.join("fifo"), FileType::Fifo, 0o644.into(), 0).unwrap();
        symlink("loop", directory.join("loop")).unwrap();
        chown(create(directory, "leased", 0o644), Some(NOBODY), None).unwrap();
    };
    let lease = "signal.signal(signal.SIGIO, signal.SIG_IGN); file = open('leased', 'r+')\n\
                 fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)";
    let scene = Scene::start(prepare, lease);
    for name in ["fifo", "/dev/zero", "/etc", "/proc/1/maps", "/proc/1/root/etc/passwd", "/sys/kernel/notes"]
    {
        assert_eq!(scene.open(name), Err(ErrorKind::Unsupported), "{name}");
    }
    assert_eq!(scene.open("leased"), Err(ErrorKind::WouldBlock));
    assert!(scene.open("loop").is_err());
}

#[test]
fn as_root_paths_stay_inside_the_root_of_the_process() {
    let prepare = |directory: &Path| {
        create(directory, "etc/passwd", 0o644);
        symlink("/etc/passwd", directory.join("absolute")).unwrap();
        symlink("../../../../etc/passwd", directory.join("relative")).unwrap();
    };
    let scene = Scene::start(prepare, "os.chroot('.'); os.setuid(65534)");
    for path in ["/absolute", "/relative", "/../../../etc/passwd"] {
        assert_eq!(outcome(scene.root().open(path)).as_deref(), Ok("etc/passwd"), "{path}");
    }
    assert_eq!(scene.root().read_link("/absolute"), Some("/etc/passwd".into()));
}

#[test]
fn as_root_a_mapped_file_is_opened_only_if_it_is_the_mapped_one() {
    let prepare = |directory: &Path| {
        chmod(create(directory, "private/library", 0o600).parent().unwrap(), 0o700);
        create(directory, "private/other", 0o644);
        create(directory, "execute-only", 0o711);
    };
    let setup = "file = open('private/library'); kept = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)\n\
                 os.setgid(65534); os.setuid(65534)";
    let scene = Scene::start(prepare, setup);
    let open = |mapped: &str, path: &str| {
        let stat = fs::metadata(scene.path(mapped)).unwrap();
        let device = (rustix::fs::major(stat.dev()), rustix::fs::minor(stat.dev()));
        let path = scene.path(path).display().to_string();
        outcome(scene.root().open_mapped(&MappedFile { addresses: 0..0, device, inode: stat.ino(), path }))
    };
    assert_eq!(open("private/library", "private/library").as_deref(), Ok("private/library"));
    assert!(open("private/library", "private/other").is_err());
    assert_eq!(open("execute-only", "execute-only"), Err(ErrorKind::PermissionDenied));
}

#[test]
fn a_set_user_id_program_does_not_lend_its_privileges_to_whoever_started_it() {
    let status = |uids| format!("Uid:\t{uids}\nGid:\t0\t0\t0\t0\nGroups:\t4 \nCapEff:\t000001ffffffffff\n");
    let auxv = |uid: u64| [6, 4_096, 11, uid, 12, 0, 13, 0, 14, 0];
    let wide = |uid| auxv(uid).map(u64::to_le_bytes).concat();
    let narrow = |uid| auxv(uid).map(|word| (word as u32).to_le_bytes()).concat();
    for auxv in [&wide as &dyn Fn(u64) -> Vec<u8>, &narrow] {
        assert_eq!(User::parse(&status("0 0 0 0"), &auxv(0), true), Some(User::Superuser));
        assert_eq!(User::parse(&status("0 0 0 0"), &auxv(1_000), true), None);
        assert_eq!(User::parse(&status("1000 0 0 0"), &auxv(0), true), None);
    }
    // The status of a set-user-ID program, with the auxiliary vector of the user's next program.
    let mixed = [11u64, 1_000, 12, 1_000, 13, 0, 14, 0].map(u64::to_le_bytes).concat();
    assert_eq!(User::parse(&status("0 0 0 0"), &mixed, true), None);
    let in_namespace = User::parse(&status("0 0 0 0"), &wide(0), false);
    assert_eq!(in_namespace, Some(User::Regular { uid: 0, groups: vec![4, 0] }));
}

#[test]
fn a_sparse_or_truncated_file_is_a_read_error() {
    let created = tempfile::NamedTempFile::new().unwrap();
    created.as_file().set_len(1 << 40).unwrap();
    let file = Root::of(std::process::id()).unwrap().open(&created).unwrap();
    let read = |length| file.read(0, length, &Budget::new(1 << 20)).map_err(|error| error.kind());
    assert_eq!(read(file.size()), Err(ErrorKind::QuotaExceeded));
    created.as_file().set_len(0).unwrap();
    assert_eq!(read(8), Err(ErrorKind::UnexpectedEof));
}
