//! Decompression that stops at the size limit, whatever the input claims.

use std::borrow::Cow;
use std::io::Read;

use super::{Fault, Result};
use crate::Limits;

/// Decompresses by a `Content-Encoding` or `grpc-encoding` header.
pub(crate) fn decompress<'a>(body: &'a [u8], encoding: &str, limits: &Limits) -> Result<Cow<'a, [u8]>> {
    let limit = limits.decompressed_bytes_max;
    let failed = |error: std::io::Error| Fault::malformed("body", format!("{encoding}: {error}"));
    let reader: Box<dyn Read + 'a> = match encoding.trim().to_ascii_lowercase().as_str() {
        "" | "identity" if body.len() > limit => return Err(too_large(limit)),
        "" | "identity" => return Ok(Cow::Borrowed(body)),
        "snappy" => return snappy(body, limit).map(Cow::Owned),
        "gzip" | "x-gzip" => Box::new(flate2::bufread::MultiGzDecoder::new(body)),
        "deflate" => Box::new(flate2::bufread::ZlibDecoder::new(body)),
        "zstd" => {
            let mut decoder = zstd::Decoder::with_buffer(body).map_err(failed)?;
            // The decoder allocates the window that a frame asks for. Senders use at most 32 MiB.
            decoder.window_log_max(25).map_err(failed)?;
            Box::new(decoder)
        }
        // This header selects a nonstandard window of up to 1 GiB, which the library would allocate.
        "br" if body.first().is_some_and(|byte| byte & 0x7f == 0x11) => {
            return Err(Fault::malformed("body", "br: the window is too large"));
        }
        "br" => Box::new(brotli_decompressor::Decompressor::new(body, 4096)),
        _ => return Err(Fault::unsupported("content encoding", encoding)),
    };
    let mut plain = Vec::new();
    reader.take((limit as u64).saturating_add(1)).read_to_end(&mut plain).map_err(failed)?;
    if plain.len() > limit { Err(too_large(limit)) } else { Ok(Cow::Owned(plain)) }
}

/// The raw block format, without framing.
fn snappy(body: &[u8], limit: usize) -> Result<Vec<u8>> {
    // The longest copy is 64 bytes and takes three.
    const RATIO_MAX: usize = 22;
    let failed = |error: snap::Error| Fault::malformed("body", error);
    let claimed = snap::raw::decompress_len(body).map_err(failed)?;
    if claimed / RATIO_MAX > body.len() {
        return Err(Fault::malformed("body", "snappy: the length in the header is impossible"));
    }
    if claimed > limit {
        return Err(too_large(limit));
    }
    snap::raw::Decoder::new().decompress_vec(body).map_err(failed)
}

fn too_large(limit: usize) -> Fault {
    Fault::too_large("decompressed body", limit)
}
