//! One segment of the spool: an append-only file of records, and a file of marks for batches that are done.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{
    pending::{self, Pending},
    record::{self, MARK, SEGMENT_HEADER, Scan, SegmentHeader},
};

#[derive(Debug)]
pub(super) struct Segment {
    directory: PathBuf,
    ordinal: u32,
    marks_path: PathBuf,
    pub(super) file: Arc<File>,
    marks: Option<File>,
    marks_bytes: u64,
    /// End of the last durable record.
    pub(super) bytes: u64,
    /// Number of batches that are not done yet.
    pub(super) live: usize,
    pub(super) live_rows: u64,
}

/// Ranges of batches that are done, as first sequence number and count.
pub(super) type Marks = Vec<(u64, u32)>;

fn records_path(directory: &Path, ordinal: u32) -> PathBuf {
    directory.join(format!("{ordinal:010}.segment"))
}

fn marks_path(directory: &Path, ordinal: u32) -> PathBuf {
    directory.join(format!("{ordinal:010}.marks"))
}

impl Segment {
    /// Creates the file with its header and makes both durable.
    pub(super) fn create(directory: &Path, header: SegmentHeader) -> io::Result<Self> {
        let path = records_path(directory, header.ordinal);
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path)?;
        let made = file
            .write_all_at(&record::encode_segment_header(header), 0)
            .and_then(|()| file.sync_all())
            .and_then(|()| metaflow_files::sync_directory(&path));
        if let Err(error) = made {
            // Remove the incomplete file, because creation is retried repeatedly on a full disk.
            fs::remove_file(&path).ok();
            return Err(error);
        }
        Ok(Self {
            marks_path: marks_path(directory, header.ordinal),
            directory: directory.to_owned(),
            ordinal: header.ordinal,
            file: Arc::new(file),
            marks: None,
            marks_bytes: 0,
            bytes: SEGMENT_HEADER as u64,
            live: 0,
            live_rows: 0,
        })
    }

    /// Opens a segment from an earlier run: scans its records, truncates a torn one at the end, and reads the
    /// marks.
    pub(super) fn open(directory: &Path, ordinal: u32) -> io::Result<(Self, Scan, Marks)> {
        let path = records_path(directory, ordinal);
        let marks_path = marks_path(directory, ordinal);
        let scan = record::scan(&fs::read(&path)?);
        let file = OpenOptions::new().read(true).write(true).open(&path)?;
        if scan.torn_bytes > 0 {
            file.set_len(scan.length as u64)?;
            file.sync_all()?;
        }
        let marks = match fs::read(&marks_path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(error),
        };
        let segment = Self {
            directory: directory.to_owned(),
            ordinal,
            marks_path,
            file: Arc::new(file),
            marks: None,
            // An incomplete mark at the end is overwritten.
            marks_bytes: (marks.len() / MARK * MARK) as u64,
            bytes: scan.length as u64,
            live: 0,
            live_rows: 0,
        };
        Ok((segment, scan, record::decode_marks(&marks).collect()))
    }

    /// Marks batches as done. The file is not synced: if a mark is lost in a power failure, its batches are
    /// just sent again.
    pub(super) fn mark(&mut self, first_seq: u64, count: u32) -> io::Result<()> {
        let marks = match &mut self.marks {
            Some(marks) => marks,
            none => none
                .insert(OpenOptions::new().write(true).create(true).truncate(false).open(&self.marks_path)?),
        };
        marks.write_all_at(&record::encode_mark(first_seq, count), self.marks_bytes)?;
        self.marks_bytes += MARK as u64;
        Ok(())
    }

    pub(super) fn save_pending(&self) {
        let rows = u32::try_from(self.live_rows).unwrap_or(u32::MAX);
        pending::write(&self.directory, self.ordinal, Pending { bytes: self.bytes, rows });
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.bytes + self.marks_bytes
    }

    /// Deletes both files, the marks last. Marks without a segment are harmless, but a segment without marks
    /// would be sent again.
    pub(super) fn delete(self) -> io::Result<()> {
        // A record of pending rows without its segment would count as a loss.
        pending::remove(&self.directory, self.ordinal)?;
        fs::remove_file(records_path(&self.directory, self.ordinal))?;
        if self.marks_bytes > 0 { fs::remove_file(&self.marks_path) } else { Ok(()) }
    }
}

/// Lists the segment ordinals in a directory and deletes orphaned mark files.
pub(super) fn list(directory: &Path) -> io::Result<Vec<u32>> {
    let mut ordinals = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let ordinal = path.file_stem().and_then(|stem| stem.to_str()).and_then(|stem| stem.parse().ok());
        let Some(ordinal) = ordinal else { continue };
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("segment") => ordinals.push(ordinal),
            Some("marks") if !records_path(directory, ordinal).exists() => fs::remove_file(&path)?,
            _ => {}
        }
    }
    ordinals.sort_unstable();
    Ok(ordinals)
}
