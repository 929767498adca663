//! Tests of rotations that are compressed, or that the agent has not seen.

use super::*;

/// Stores the line `one` of `app.log`.
fn after_one_line() -> (Fixture, Files) {
    let mut it = Fixture::new("*.log", "");
    let mut files = it.start();
    it.append("app.log", "one\n");
    assert_eq!(it.read(&mut files, 5), ["one"]);
    files.save(true);
    (it, files)
}

/// What is new until all rotations are closed. Archives take turns, so their order is not that of the lines.
fn read_sorted(it: &mut Fixture, files: &mut Files) -> Vec<String> {
    let mut bodies = [it.read(files, 5), it.read(files, 60)].concat();
    bodies.sort();
    bodies
}

/// Each file has two streams, as parallel compressors write them: `one` and `two`, and then `three`.
#[test]
fn every_compression_is_read_whatever_its_extension() {
    for (format, extension) in [("gz", "gz"), ("bz2", "bz2"), ("xz", "xz"), ("zst", "zst"), ("xz", "gz")] {
        let (mut it, _) = after_one_line();
        let archive = format!("{}/testdata/rotated/app.log.1.{format}", env!("CARGO_MANIFEST_DIR"));
        it.append(&format!("app.log.1.{extension}"), fs::read(archive).unwrap());
        fs::remove_file(it.path("app.log")).unwrap();
        it.append("app.log", "four\n");
        let mut files = it.start();
        assert_eq!(it.read(&mut files, 60), ["two", "three", "four"], "{format}");
        assert_eq!((it.lost_positions(), files.tails.len()), (0, 1), "{format}");
    }
}

#[test]
fn several_rotations_are_caught_up_with_once() {
    for (is_restarted, is_empty) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut it = Fixture::new("*.log", "");
        it.append("old", "before the agent\n");
        it.compress("old", "app.log.4.gz");
        let old = fs::File::options().write(true).open(it.path("app.log.4.gz")).unwrap();
        old.set_modified(std::time::UNIX_EPOCH).unwrap();
        it.append("app.log", if is_empty { "" } else { "skipped\n" });
        let mut files = it.start();
        for (line, rotated) in [("a\n", "app.log.3.gz"), ("b\n", "app.log.2.gz")] {
            it.append("app.log", line);
            it.compress("app.log", rotated);
        }
        it.append("app.log.1", "c\n");
        it.append("app.log.1.gz", [0x1f_u8, 0x8b]);
        it.append("app-2.log.1", "of another program\n");
        it.append("app.log", "d\n");
        if is_restarted {
            files = it.start();
        }
        assert_eq!(read_sorted(&mut it, &mut files), ["a", "b", "c", "d"], "{is_restarted} {is_empty}");
        assert_eq!((it.lost_positions(), files.tails.len()), (0, 1), "{is_restarted} {is_empty}");
    }
}

#[test]
fn a_copy_that_is_compressed_at_once_is_read_also_if_nothing_was_stored() {
    for is_empty in [false, true] {
        let mut it = Fixture::new("*.log", "");
        it.append("app.log", if is_empty { "" } else { "skipped\n" });
        let mut files = it.start();
        it.append("app.log", "a\n");
        fs::copy(it.path("app.log"), it.path("copy")).unwrap();
        it.compress("copy", "app.log-20261002.gz");
        fs::write(it.path("app.log"), "b\n").unwrap();
        assert_eq!(read_sorted(&mut it, &mut files), ["a", "b"]);
        assert_eq!(it.lost_positions(), 0);
    }
}

#[test]
fn a_large_archive_is_continued_across_a_restart() {
    let (mut it, _) = after_one_line();
    let lines: Vec<_> = (0..600).map(|number| format!("{number} {}end", "word ".repeat(200))).collect();
    it.append("app.log", lines.join("\n"));
    it.compress("app.log", "app.log.1.gz");
    let mut files = it.start();
    files.poll(&it.context, Instant::now());
    let mut bodies = it.new_bodies();
    assert!((1..lines.len()).contains(&bodies.len()));
    files.save(true);
    files = it.start();
    bodies.extend(it.read(&mut files, 5));
    assert!(bodies == lines, "{} of {} lines", bodies.len(), lines.len());
}

#[test]
fn a_rotation_that_is_gone_or_damaged_is_counted_and_named() {
    for is_damaged in [false, true] {
        let (mut it, _) = after_one_line();
        it.append("app.log", (0..3_000).map(|number| format!("line {number}\n")).collect::<String>());
        it.compress("app.log", "app.log.1.gz");
        let archive = fs::read(it.path("app.log.1.gz")).unwrap();
        fs::remove_file(it.path("app.log.1.gz")).unwrap();
        if is_damaged {
            it.append("app.log.1.gz", &archive[..archive.len() / 2]);
        }
        it.append("app.log", "new\n");
        let mut files = it.start();
        let bodies = read_sorted(&mut it, &mut files);
        assert_eq!((bodies.len() > 1, bodies.last().unwrap().as_str()), (is_damaged, "new"));
        assert_eq!(it.lost_positions(), 1, "{is_damaged}");
        assert!(it.context.sink.metrics.take_unreported_error().contains("app.log may be lost"));
    }
}

#[test]
fn an_unsupported_archive_of_an_open_file_is_no_loss() {
    let (mut it, mut files) = after_one_line();
    it.append("app.log", "two\n");
    it.append("app.log.1.zip", "PK\x03\x04");
    fs::remove_file(it.path("app.log")).unwrap();
    it.append("app.log", "three\n");
    assert_eq!(it.read(&mut files, 5), ["two", "three"]);
    assert_eq!(it.lost_positions(), 0);
}
