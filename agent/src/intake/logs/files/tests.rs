//! Tests of rotation, restarts, encodings and hostile files, with a real spool.

mod compressed;

use std::{
    fs,
    io::Write as _,
    os::unix::fs::{MetadataExt as _, symlink},
    sync::{Arc, atomic::Ordering},
};

use metaflow_schema::tables::LOGS;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::config::Config;
use crate::delivery::sender::SharedSpool;
use crate::delivery::spool::{self, Spool};
use crate::intake::Sink;
use crate::metrics::reason;

pub(in crate::intake::logs) struct Fixture {
    directory: tempfile::TempDir,
    config: Config,
    spool: SharedSpool,
    pub(in crate::intake::logs) context: Context,
    last_seq: Option<u64>,
}

impl Fixture {
    /// `rule` has the keys of a rule other than its path.
    pub(in crate::intake::logs) fn new(pattern: &str, rule: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let pattern = directory.path().join(pattern);
        let config = Config::parse(&format!("[[logs.files]]\npath = {pattern:?}\n{rule}")).unwrap();
        Self::open(directory, config)
    }

    /// Closes the spool, and opens it again after `change`.
    fn reopen(self, change: impl FnOnce(&Path)) -> Self {
        let Self { directory, config, spool, context, last_seq: _ } = self;
        drop((spool, context));
        change(&directory.path().join("data"));
        Self::open(directory, config)
    }

    fn open(directory: tempfile::TempDir, config: Config) -> Self {
        let spool = Spool::open(spool::Config::new(directory.path().join("data"), 1 << 30), 1).unwrap().0;
        let spool = SharedSpool::new(spool);
        let sink = Sink::new(
            spool.clone(),
            watch::channel(Arc::new(config.clone())).1,
            Arc::default(),
            Arc::default(),
        );
        let context = Context {
            sink: Arc::new(sink),
            inventory: watch::channel(Arc::default()).1,
            host_name: "web-1".to_owned(),
            boot_id: String::new(),
            bytes_per_second_max: u64::MAX,
            stop: CancellationToken::new(),
        };
        Self { directory, config, spool, context, last_seq: None }
    }

    pub(in crate::intake::logs) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn append(&self, name: &str, text: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        let mut file = fs::File::options().create(true).append(true).open(self.path(name)).unwrap();
        file.write_all(text.as_ref()).unwrap();
    }

    /// Replaces a file with a compressed copy of another name.
    fn compress(&self, name: &str, to: &str) {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(&fs::read(self.path(name)).unwrap()).unwrap();
        self.append(to, encoder.finish().unwrap());
        fs::remove_file(self.path(name)).unwrap();
    }

    fn lost_positions(&self) -> u64 {
        self.context.sink.metrics.losses().get(reason::LOG_POSITIONS)
    }

    fn start(&self) -> Files {
        let mut files = Files::new(&self.config.logs, self.path("data/log-positions"), &self.context);
        files.start(&self.context);
        files
    }

    /// Scans and reads as if `seconds` had passed, and returns the bodies that are new in the spool.
    fn read(&mut self, files: &mut Files, seconds: u64) -> Vec<String> {
        files.scan(&self.context, |_| false);
        for now in [Instant::now(), Instant::now() + Duration::from_secs(seconds)] {
            while files.poll(&self.context, now) {}
        }
        self.new_bodies()
    }

    pub(in crate::intake::logs) fn new_bodies(&mut self) -> Vec<String> {
        let (mut spool, mut bodies) = (self.spool.lock(), Vec::new());
        while let Some((seq, _)) = spool.next_after(self.last_seq) {
            self.last_seq = Some(seq);
            let columns = metaflow_wire::decode_batch(&spool.read(seq).unwrap().unwrap(), &LOGS).unwrap();
            let cells = columns.cells_of(LOGS.field("body").unwrap());
            bodies.extend(cells.iter().map(|at| columns.strings[*at as usize].clone()));
        }
        bodies
    }
}

#[test]
fn no_line_is_lost_or_repeated_by_a_rotation_or_a_restart() {
    for (is_copied, is_restarted) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut it = Fixture::new("*.log", "");
        it.append("app.log", "before the agent\n");
        let mut files = it.start();
        it.append("app.log", "one\ntw");
        assert_eq!(it.read(&mut files, 5), ["one"]);
        files.save(true);
        it.append("app.log", "o\n");
        if is_copied {
            fs::copy(it.path("app.log"), it.path("app.log.1")).unwrap();
            fs::write(it.path("app.log"), "").unwrap();
        } else {
            fs::rename(it.path("app.log"), it.path("app.log.1")).unwrap();
        }
        it.append("app.log", "three, which is longer than the old file\n");
        it.append("app.log.1", "unterminated");
        if is_restarted {
            files = it.start();
        }
        let expected = ["two", "three, which is longer than the old file"];
        assert_eq!(it.read(&mut files, 5), expected, "{is_copied} {is_restarted}");
        assert_eq!(it.read(&mut files, 60), ["unterminated"]);
        assert_eq!(files.tails.len(), 1);
    }
}

#[test]
fn no_line_is_repeated_after_a_kill_or_after_its_file_was_missing_for_days() {
    let mut it = Fixture::new("mount/*.log", "");
    let mut files = it.start();
    it.append("mount/app.log", "one\n");
    assert_eq!(it.read(&mut files, 5), ["one"]);
    fs::rename(it.path("mount"), it.path("unmounted")).unwrap();
    files = it.start();
    files.missing[0].since -= 2 * MISSING_TTL_SECONDS;
    assert!(it.read(&mut files, 5).is_empty());
    it.append("unmounted/app.log", "two\n");
    fs::rename(it.path("unmounted"), it.path("mount")).unwrap();
    assert_eq!(it.read(&mut files, 5), ["two"]);
}

#[test]
fn a_kill_while_records_are_spooled_neither_repeats_nor_loses_them() {
    for were_spooled in [true, false] {
        let mut it = Fixture::new("*.log", "");
        let mut files = it.start();
        let before = fs::read(it.path("data/log-positions")).unwrap();
        it.append("app.log", "one\n");
        assert_eq!(it.read(&mut files, 5), ["one"]);
        it = it.reopen(|data| {
            fs::rename(data.join("log-positions"), data.join("log-positions.next")).unwrap();
            fs::write(data.join("log-positions"), before).unwrap();
            if !were_spooled {
                fs::remove_dir_all(data.join("spool")).unwrap();
            }
        });
        it.append("app.log", "two\n");
        files = it.start();
        assert_eq!(it.read(&mut files, 5), ["one", "two"], "{were_spooled}");
    }
}

#[test]
fn a_rule_whose_directory_is_missing_is_reported() {
    let it = Fixture::new("shop/*/*.log", "");
    it.start();
    assert!(it.context.sink.metrics.take_unreported_error().ends_with("/shop does not exist"));
    fs::create_dir(it.path("shop")).unwrap();
    it.start();
    assert_eq!(it.context.sink.metrics.take_unreported_error(), "");
}

#[test]
fn a_truncated_file_is_not_continued_in_that_of_another_owner_as_root() {
    let mut it = Fixture::new("*.log", "");
    let mut files = it.start();
    it.append("app.log", "guessed\n");
    assert_eq!(it.read(&mut files, 5), ["guessed"]);
    it.append("app.log.1", "guessed\nsecret\n");
    std::os::unix::fs::chown(it.path("app.log.1"), Some(12_345), None).unwrap();
    fs::write(it.path("app.log"), "new\n").unwrap();
    assert_eq!(it.read(&mut files, 5), ["new"]);
}

#[test]
fn a_file_keeps_its_position_when_the_rules_change() {
    let mut it = Fixture::new("*.log", "");
    let (general, mut files) = (it.config.logs.files[0].clone(), it.start());
    let path = it.path("app*.log").display().to_string();
    let joining = Config::parse(&format!("[[logs.files]]\npath = {path:?}\nrecord_start = ['^a']")).unwrap();
    let joining = joining.logs.files[0].clone();
    it.append("app.log", "first\n");
    assert_eq!(it.read(&mut files, 5), ["first"]);
    for (rules, expected) in [
        (vec![joining.clone(), general.clone()], &["a\nb"][..]),
        (vec![general], &["a", "b"]),
        (vec![joining], &["a\nb"]),
    ] {
        files.save(true);
        it.append("app.log", "a\nb\n");
        it.config.logs.files = rules;
        files = it.start();
        assert_eq!(it.read(&mut files, 5), expected);
    }
    files.save(true);
    fs::rename(it.path("app.log"), it.path("app.log.1")).unwrap();
    it.append("app.log", "rotated\n");
    it.config.logs.files[0].path = it.path("a*.log").display().to_string();
    files = it.start();
    assert_eq!(it.read(&mut files, 5), ["rotated"]);
}

#[test]
fn a_file_keeps_its_position_when_its_owner_changes_as_root() {
    let mut it = Fixture::new("*.log", "");
    let mut files = it.start();
    let chown = |path, user| std::os::unix::fs::chown(path, Some(user), None).unwrap();
    it.append("app.log", "one\n");
    assert_eq!(it.read(&mut files, 5), ["one"]);
    files.save(true);
    chown(it.path("app.log"), 12_345);
    files = it.start();
    assert!(it.read(&mut files, 5).is_empty());
    chown(it.path("app.log"), 12_346);
    it.append("app.log", "two\n");
    fs::copy(it.path("app.log"), it.path("app.log.1")).unwrap();
    chown(it.path("app.log.1"), 12_346);
    fs::write(it.path("app.log"), "").unwrap();
    assert_eq!(it.read(&mut files, 5), ["two"]);
}

#[test]
fn a_file_keeps_its_position_until_its_file_system_is_mounted() {
    let mut it = Fixture::new("logs/*.log", "");
    let mut files = it.start();
    it.append("logs/app.log", "one\n");
    assert_eq!(it.read(&mut files, 5), ["one"]);
    files.save(true);
    fs::rename(it.path("logs"), it.path("away")).unwrap();
    it.start();
    files = it.start();
    fs::rename(it.path("away"), it.path("logs")).unwrap();
    it.append("logs/app.log", "two\n");
    assert_eq!(it.read(&mut files, 5), ["two"]);
}

#[test]
fn a_file_that_is_created_again_is_read_from_its_start() {
    let mut it = Fixture::new("*.log", "");
    let mut files = it.start();
    it.append("job.log", "backup ok\n");
    assert_eq!(it.read(&mut files, 5), ["backup ok"]);
    files.save(true);
    fs::rename(it.path("job.log"), it.path("away")).unwrap();
    files = it.start();
    it.append("job.log", "backup ok\n");
    assert_eq!(it.read(&mut files, 5), ["backup ok"]);
}

#[test]
fn a_truncation_without_a_copy_is_reported() {
    let mut it = Fixture::new("*.log", "");
    let mut files = it.start();
    it.append("app.log", "one\n");
    assert_eq!(it.read(&mut files, 5), ["one"]);
    fs::write(it.path("app.log"), "").unwrap();
    it.read(&mut files, 5);
    assert!(
        it.context.sink.metrics.take_unreported_error().contains("app.log may be lost: it was truncated")
    );
    assert_eq!(it.lost_positions(), 1);
}

#[test]
fn a_position_stays_until_its_records_are_durable() {
    let mut it = Fixture::new("*.log", "record_start = ['^\\S']");
    let mut files = it.start();
    it.append("app.log", "Traceback:\n  password=hunter2\n");
    it.context.sink.metrics.shedding.store(1, Ordering::Relaxed);
    it.context.stop.cancel();
    assert!(it.read(&mut files, 5).is_empty());
    files.save(true);
    it.context.sink.metrics.shedding.store(0, Ordering::Relaxed);
    let mut files = it.start();
    assert!(it.read(&mut files, 0).is_empty(), "more lines may follow");
    assert_eq!(it.read(&mut files, 5), ["Traceback:\n  password=?"]);
}

#[test]
fn links_and_special_files_are_not_read() {
    let mut it = Fixture::new("logs/*/*.log", "");
    fs::create_dir(it.path("logs")).unwrap();
    let mut files = it.start();
    it.append("private/a.log", "secret\n");
    it.append("private/b.log", "secret\n");
    it.append("logs/app/real.log", "real\n");
    symlink(it.path("private/a.log"), it.path("logs/app/link.log")).unwrap();
    symlink(it.path("private"), it.path("logs/linked")).unwrap();
    fs::hard_link(it.path("private/b.log"), it.path("logs/app/hard.log")).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, it.path("logs/app/fifo.log"), rustix::fs::Mode::RWXU).unwrap();
    assert_eq!(it.read(&mut files, 5), ["real"]);
    assert_eq!(files.problems.reported.len(), 3, "{:?}", files.problems.reported);
}

#[test]
fn a_pod_and_its_container_are_named_by_the_path() {
    let it = Fixture::new("pods/*/*/*.log", "format = 'cri'");
    let file = "pods/shop_web-0_1f-2e/nginx/1.log";
    it.append("containers/web-0_shop_nginx-old.log", "");
    symlink(Path::new("/var/log").join(file), it.path("containers/web-0_shop_nginx-abc.log")).unwrap();
    let Group { resource, stream, .. } =
        source::describe(&it.config.logs.files[0], &it.path(file), &it.context);
    assert_eq!(["container.id", "k8s.pod.uid"].map(|name| resource.get(name)), [Some("abc"), Some("1f-2e")]);
    assert_eq!(["service_name", "k8s_pod_name"].map(|name| stream.get(name)), [Some("nginx"), Some("web-0")]);
}

#[test]
fn positions_of_release_0_1_0_are_continued() {
    let mut it = Fixture::new("*.log", "");
    it.append("app.log", "one\ntwo\n");
    let (pattern, path) = (&it.config.logs.files[0].path, it.path("app.log"));
    let metadata = fs::metadata(&path).unwrap();
    let position = serde_json::json!({
        "path": path, "inode": metadata.ino(), "owner": metadata.uid(),
        "offset": 4, "head": crc32fast::hash(b"one\n"),
    });
    let saved = serde_json::json!({ "patterns": [pattern], "files": [[pattern, position]], "missing": [] });
    it.append("data/log-positions", saved.to_string());
    // The second start reads what the first has saved.
    it.start();
    let mut files = it.start();
    assert_eq!(it.read(&mut files, 5), ["two"]);
    assert_eq!(it.lost_positions(), 0);

    it.append("data/log-positions", "damage");
    it.start();
    assert_eq!(it.lost_positions(), 1);
}

#[test]
fn files_are_decoded_and_redacted_and_invalid_ones_are_named() {
    let wide = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    let mut it = Fixture::new("*.log", "encoding = 'gbk'");
    let mut files = it.start();
    for (name, bytes, expected) in [
        ("utf16.log", wide("\u{feff}支付 password=Hunter2xyz\r\n"), "支付 password=?"),
        ("utf16.log", wide("Größe pw=1\r\n"), "Größe pw=?"),
        ("bom.log", "\u{feff}{\"msg\":\"é\"}\n".into(), "{\"msg\":\"é\"}"),
        ("gbk.log", b"\xd6\xa7\xb8\xb6 pw=1\n".into(), "支付 pw=?"),
    ] {
        it.append(name, bytes);
        assert_eq!(it.read(&mut files, 5), [expected]);
        files.save(true);
        files = it.start();
    }
    assert_eq!(it.context.sink.metrics.take_unreported_error(), "");
    for (name, bytes, expected) in [
        ("no-bom.log", wide("password=Hunter2xyz\n"), "password=?"),
        ("binary.log", b"\xff pw=1\n".into(), "\u{fffd} pw=?"),
    ] {
        it.append(name, bytes);
        assert_eq!(it.read(&mut files, 5), [expected]);
    }
    let error = it.context.sink.metrics.take_unreported_error();
    assert!(error.contains("/no-bom.log") && error.contains("/binary.log"), "{error}");

    for (rule, expected) in
        [("encoding = 'utf-9'", "unknown encoding"), ("encoding = 'latin-1'\nformat = 'docker'", "never in")]
    {
        let error = Config::parse(&format!("[[logs.files]]\npath = '/a'\n{rule}")).unwrap_err();
        assert!(format!("{error:#}").contains(expected), "{rule}");
    }
}
