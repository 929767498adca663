//! Reads a rotated log file that is compressed, from start to end.

use std::{
    fs::File,
    io::{self, BufReader, Read, Seek as _},
    os::unix::fs::FileExt as _,
    path::Path,
};

use metaflow_intake_formats::host::WINDOW_BYTES;

/// Files with these are never read as text, even if their format is not supported.
const EXTENSIONS: [&str; 10] = ["Z", "br", "bz2", "gz", "lz4", "lzma", "lzo", "xz", "zip", "zst"];
/// The largest dictionary that a file may need, as a power of two: the 64 MiB of `xz -9`.
const DICTIONARY_LOG_MAX: u32 = 26;
/// With the decoder's own tables.
const XZ_MEMORY_KIB_MAX: u32 = (1 << (DICTIONARY_LOG_MAX - 10)) + 1_024;
/// What one call skips on the way to an offset, so that other files are read in between.
const SKIP_BYTES_MAX: u64 = 8 << 20;

/// How far the content has been decompressed.
#[derive(Default)]
pub(super) struct Archive {
    /// Open from the first read until [`Self::close`].
    decoder: Option<Box<dyn Read + Send>>,
    buffer: Vec<u8>,
    /// The offset of `buffer` in the content.
    start: u64,
    /// The size of the content, once its end has been reached.
    pub(super) length: Option<u64>,
    /// Why the content ends early.
    error: Option<io::Error>,
}

pub(super) fn is_compressed(path: &Path) -> bool {
    path.extension().is_some_and(|extension| EXTENSIONS.iter().any(|known| extension == *known))
}

/// Up to `length` bytes from the start of the content.
pub(super) fn head(file: &File, length: u64) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    decoder(file)?.take(length).read_to_end(&mut head)?;
    Ok(head)
}

impl Archive {
    /// The content from `offset`, which never decreases, up to [`WINDOW_BYTES`]. `None` if it takes more
    /// calls to get there.
    pub(super) fn window(&mut self, file: &File, offset: u64) -> Option<&[u8]> {
        let passed = (offset - self.start).min(self.buffer.len() as u64);
        self.buffer.drain(..passed as usize);
        self.start += passed;
        if self.length.is_none() {
            let has_more = self.fill(file, offset).unwrap_or_else(|error| {
                self.error = Some(error);
                false
            });
            self.length = (!has_more).then_some(self.start + self.buffer.len() as u64);
        }
        (self.start == offset).then_some(self.buffer.as_slice())
    }

    /// Whether it holds the memory of a decoder.
    pub(super) fn is_open(&self) -> bool {
        self.decoder.is_some()
    }

    /// Frees the memory. The first call returns the error that ended the content, if any.
    pub(super) fn close(&mut self) -> Option<io::Error> {
        (self.decoder, self.buffer) = (None, Vec::new());
        self.error.take()
    }

    /// Returns whether there is more content.
    fn fill(&mut self, file: &File, offset: u64) -> io::Result<bool> {
        let reader = match &mut self.decoder {
            Some(reader) => reader,
            closed @ None => closed.insert(decoder(file)?),
        };
        let skipped = (offset - self.start).min(SKIP_BYTES_MAX);
        if io::copy(&mut reader.by_ref().take(skipped), &mut io::sink())? < skipped {
            return Err(io::Error::other("it is shorter than what was read of it before"));
        }
        self.start += skipped;
        if self.start < offset {
            return Ok(true);
        }
        let missing = WINDOW_BYTES - self.buffer.len();
        Ok(reader.by_ref().take(missing as u64).read_to_end(&mut self.buffer)? == missing)
    }
}

/// Goes by the first bytes, because logrotate appends `.gz` for a command that it does not know.
fn decoder(file: &File) -> io::Result<Box<dyn Read + Send>> {
    let (mut magic, mut file) = ([0; 4], file.try_clone()?);
    file.read_exact_at(&mut magic, 0)?;
    file.rewind()?;
    let input = BufReader::new(file);
    Ok(match magic {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(input)),
        [b'B', b'Z', b'h', _] => Box::new(bzip2::bufread::MultiBzDecoder::new(input)),
        [0xfd, b'7', b'z', b'X'] => {
            Box::new(lzma_rust2::XzReader::new_mem_limit(input, true, XZ_MEMORY_KIB_MAX))
        }
        // `pzstd` starts with a skippable frame.
        [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => {
            let mut decoder = zstd::Decoder::with_buffer(input)?;
            decoder.window_log_max(DICTIONARY_LOG_MAX)?;
            Box::new(decoder)
        }
        _ => return Err(io::Error::other("it is not compressed with gzip, bzip2, xz or zstd")),
    })
}
