//! The spool is private, and counts the rows that it loses to damaged files.

use std::{os::unix::fs::PermissionsExt as _, path::Path};

use super::{
    tests::{filled, open, seqs},
    *,
};

fn truncate(path: &Path, length: usize) {
    File::options().write(true).open(path).unwrap().set_len(length as u64).unwrap();
}

#[test]
fn pending_rows_in_a_damaged_segment_are_counted_once() {
    const RECORD: usize = record::RECORD_HEADER + 60;
    #[track_caller]
    fn check(damage: fn(&Path), lost_batches: usize) {
        let (directory, path, numbers) = filled(5);
        open(&directory).0.commit(numbers[0], numbers[0]);
        damage(&path);
        let (spool, _) = open(&directory);
        assert_eq!(spool.losses().get(reason::SPOOL_CORRUPT), 10 * lost_batches as u64);
        assert_eq!(seqs(&spool).len(), 4 - lost_batches);
        drop(spool);
        assert_eq!(open(&directory).0.losses().total(), 0);
    }
    check(|_| {}, 0);
    check(|path| truncate(path, record::SEGMENT_HEADER + 3 * RECORD), 2);
    check(|path| truncate(path, record::SEGMENT_HEADER + 2 * RECORD + 7), 3);
    check(|path| truncate(path, 0), 4);
    check(|path| fs::write(path, vec![0x55; record::SEGMENT_HEADER + 5 * RECORD]).unwrap(), 4);
    check(|path| fs::remove_file(path).unwrap(), 4);
    check(|path| fs::remove_dir_all(path.parent().unwrap()).unwrap(), 4);
}

#[test]
fn a_segment_that_is_truncated_while_open_does_not_block_sending() {
    let (directory, path, numbers) = filled(2);
    let (mut spool, _) = open(&directory);
    truncate(&path, 0);
    assert!(numbers.iter().all(|number| spool.read(*number).unwrap().is_none()));
    assert_eq!((spool.losses().get(reason::SPOOL_CORRUPT), spool.is_empty()), (20, true));
}

#[test]
fn an_existing_directory_becomes_private_unless_it_is_shared() {
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let set_mode = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    let (directory, segment, _) = filled(1);
    let (data_dir, spool) = (directory.path(), segment.parent().unwrap());
    for (path, mode) in [(data_dir, 0o755), (spool, 0o755), (&segment, 0o644)] {
        set_mode(path, mode);
    }
    drop(open(&directory));
    assert_eq!([data_dir, spool, &segment].map(mode), [0o700, 0o700, 0o600]);

    set_mode(data_dir, 0o1777);
    assert!(refusal(data_dir).contains("is writable by other users"));
    assert_eq!(mode(data_dir), 0o777);

    fs::create_dir(data_dir.join("postgresql")).unwrap();
    set_mode(data_dir, 0o755);
    assert!(refusal(data_dir).contains("postgresql is not one of the agent's directories"));
    assert_eq!(mode(data_dir), 0o755);
}

fn refusal(data_dir: &Path) -> String {
    match Spool::open(Config::new(data_dir.to_owned(), 1 << 20), 1) {
        Err(OpenError::Io { source, .. }) => source.to_string(),
        _ => panic!("{} was not refused", data_dir.display()),
    }
}

#[test]
fn what_belongs_to_another_user_is_refused_as_root() {
    let give_away = |path: &Path| std::os::unix::fs::lchown(path, Some(65_534), None).unwrap();
    for name in ["", "agent-key", "spool"] {
        let (directory, ..) = filled(1);
        give_away(&directory.path().join(name));
        assert!(refusal(directory.path()).contains("belongs to another user"), "{name}");
    }
    let [directory, victim] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let link = directory.path().join(pending::DIRECTORY);
    std::os::unix::fs::symlink(victim.path(), &link).unwrap();
    give_away(&link);
    for data_dir in [directory.path(), &link, &link.join("")] {
        assert!(refusal(data_dir).contains("spool-pending"), "{}", data_dir.display());
    }
    assert_eq!(fs::read_dir(victim.path()).unwrap().count(), 0);
}
