//! Parses the performance counters that HotSpot keeps in a memory-mapped file (`hsperfdata`). No I/O.
//!
//! The process can write anything there, so only numbers are returned, each with a fixed meaning.

const MAGIC: [u8; 4] = [0xca, 0xfe, 0xc0, 0xc0];
/// Little-endian, version 2.
const FORMAT: [u8; 2] = [1, 2];
/// Offsets in the file's header.
const IS_READY_AT: usize = 7;
const FIRST_ENTRY_AT: usize = 24;
/// Offsets in an entry, which starts with its length.
const NAME_OFFSET_AT: usize = 4;
const TYPE_AT: usize = 12;
const VALUE_OFFSET_AT: usize = 16;
const ENTRY_HEADER_BYTES: usize = 20;
const LONG: u8 = b'J';

/// What a JVM uses now. Memory is in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Gauges {
    /// The young generation, the old generation and the metaspace.
    pub(crate) used: [f64; 3],
    pub(crate) committed: [f64; 3],
    pub(crate) heap_limit: f64,
    pub(crate) threads: f64,
}

/// The count and the seconds of young collections, full collections, the pauses of concurrent cycles, and
/// safepoints.
pub(crate) type Pauses = [[f64; 2]; 4];
pub(crate) const SAFEPOINTS: usize = 3;

/// Returns `None` unless this is the file of a JVM that has started.
pub(crate) fn parse(file: &[u8]) -> Option<(Gauges, Pauses)> {
    if file.get(..4)? != MAGIC || file.get(4..6)? != FORMAT || *file.get(IS_READY_AT)? == 0 {
        return None;
    }
    let (mut gauges, mut pauses) = (Gauges::default(), Pauses::default());
    let (mut limits, mut ticks_per_second, mut has_separate_generations) = ([0.0; 2], 0.0, false);
    for (name, kind, value) in entries(file.get(offset(file, FIRST_ENTRY_AT)?..)?) {
        if name == b"sun.gc.policy.name" {
            // The serial and the parallel collector: `Copy:MSC`, `ParScav:MSC`.
            has_separate_generations = text(value).contains(&b':');
        }
        let Some(value) = value.first_chunk().filter(|_| kind == LONG) else { continue };
        let value = i64::from_le_bytes(*value).max(0) as f64;
        let of_gc = |prefix: &[u8], count: u8| match name.strip_prefix(prefix)? {
            [digit, b'.', rest @ ..] if (b'0'..b'0' + count).contains(digit) => {
                Some((usize::from(digit - b'0'), rest))
            }
            _ => None,
        };
        match (of_gc(b"sun.gc.generation.", 2), of_gc(b"sun.gc.collector.", 3), name) {
            (Some((at, b"capacity")), ..) => gauges.committed[at] = value,
            (Some((at, b"maxCapacity")), ..) => limits[at] = value,
            (Some((at, b"space.0.used" | b"space.1.used" | b"space.2.used")), ..) => gauges.used[at] += value,
            (_, Some((at, b"invocations")), _) => pauses[at][0] = value,
            (_, Some((at, b"time")), _) => pauses[at][1] = value,
            (.., b"sun.gc.metaspace.used") => gauges.used[2] = value,
            (.., b"sun.gc.metaspace.capacity") => gauges.committed[2] = value,
            (.., b"sun.rt.safepoints") => pauses[SAFEPOINTS][0] = value,
            (.., b"sun.rt.safepointTime") => pauses[SAFEPOINTS][1] = value,
            (.., b"java.threads.live") => gauges.threads = value,
            (.., b"sun.os.hrt.frequency") => ticks_per_second = value,
            _ => {}
        }
    }
    // With the other collectors, either generation can grow to the whole heap.
    let [young, old] = limits;
    gauges.heap_limit = if has_separate_generations { young + old } else { young.max(old) };
    (ticks_per_second > 0.0).then(|| (gauges, pauses.map(|[count, ticks]| [count, ticks / ticks_per_second])))
}

/// Each entry's name, type and value, up to the first that is invalid. Unused space is zero.
fn entries(mut rest: &[u8]) -> impl Iterator<Item = (&[u8], u8, &[u8])> {
    std::iter::from_fn(move || {
        let length = offset(rest, 0).filter(|length| *length >= ENTRY_HEADER_BYTES)?;
        let entry;
        (entry, rest) = rest.split_at_checked(length)?;
        let part = |at| entry.get(offset(entry, at)?..);
        Some((text(part(NAME_OFFSET_AT)?), entry[TYPE_AT], part(VALUE_OFFSET_AT)?))
    })
}

fn offset(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?) as usize)
}

fn text(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == 0).next().unwrap_or_default()
}
