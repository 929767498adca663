//! The offsets of the fields of CPython's structures that a stack walk needs, on 64-bit systems.
//!
//! `agent/testdata/python_offsets.c` prints the numbers in this file from an interpreter's headers. They do
//! not change within a minor version.

/// Bytes at the start of `_PyRuntime` that contain all the `_Py_DebugOffsets` that are read.
pub(crate) const DEBUG_OFFSETS_BYTES: u64 = 1_024;
const DEBUG_COOKIE: &[u8] = b"xdebugpy";
const DEBUG_FREE_THREADED: u64 = 16;

/// Offsets in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Layout {
    /// In `_PyRuntime`: the list of interpreters, which the pointer to the main interpreter follows.
    pub(crate) interpreters: u64,
    /// In `PyInterpreterState`.
    pub(crate) threads: u64,
    pub(crate) thread_next: u64,
    pub(crate) thread_id: u64,
    pub(crate) thread_frame: u64,
    /// In 3.11 and 3.12, `thread_frame` leads to a `_PyCFrame`, which has the frame at this offset.
    pub(crate) cframe_frame: Option<u64>,
    pub(crate) frame_previous: u64,
    pub(crate) frame_code: u64,
    pub(crate) code_file: u64,
    pub(crate) code_name: u64,
    /// The same as `code_name` before 3.11.
    pub(crate) code_qualified_name: u64,
    pub(crate) object_type: u64,
    /// The hash and the state follow the length.
    pub(crate) string_length: u64,
    /// The characters of an ASCII string. Those of other strings are `wide_data` further.
    pub(crate) string_data: u64,
    pub(crate) wide_data: u64,
    /// The position of `kind` in the bit field of a string's state.
    pub(crate) string_kind_bit: u32,
}

const PYTHON_3_8: Layout = Layout {
    interpreters: 32,
    threads: 8,
    thread_next: 8,
    thread_id: 176,
    thread_frame: 24,
    cframe_frame: None,
    frame_previous: 24,
    frame_code: 32,
    code_file: 104,
    code_name: 112,
    code_qualified_name: 112,
    object_type: 8,
    string_length: 16,
    string_data: 48,
    wide_data: 24,
    string_kind_bit: 2,
};

const PYTHON_3_11: Layout = Layout {
    interpreters: 40,
    threads: 16,
    thread_id: 152,
    thread_frame: 56,
    cframe_frame: Some(8),
    frame_previous: 48,
    code_file: 112,
    code_name: 120,
    code_qualified_name: 128,
    ..PYTHON_3_8
};

const PYTHON_3_12: Layout = Layout {
    threads: 72,
    thread_id: 136,
    cframe_frame: Some(0),
    frame_previous: 8,
    frame_code: 0,
    string_data: 40,
    wide_data: 16,
    ..PYTHON_3_11
};

/// Since 3.13, the interpreter publishes its offsets. These are their positions in `_Py_DebugOffsets`, in the
/// order of the fields of [`Layout`].
const POSITIONS_3_13: [u64; 13] = [40, 72, 168, 192, 184, 232, 240, 280, 288, 296, 360, 552, 560];
const POSITIONS_3_14: [u64; 13] = [40, 72, 192, 216, 208, 256, 264, 320, 328, 336, 408, 632, 640];
const POSITIONS_3_15: [u64; 13] = [40, 72, 192, 240, 208, 320, 328, 384, 392, 400, 472, 728, 736];

impl Layout {
    /// Returns the layout of Python 3.`minor`, if it is known. `runtime` is the start of `_PyRuntime`.
    pub(crate) fn of(minor: u8, runtime: &[u8]) -> Option<Self> {
        match minor {
            8..=10 => Some(PYTHON_3_8),
            11 => Some(PYTHON_3_11),
            12 => Some(PYTHON_3_12),
            13 => Self::published(runtime, POSITIONS_3_13, 2),
            14 => Self::published(runtime, POSITIONS_3_14, 8),
            15 => Self::published(runtime, POSITIONS_3_15, 8),
            _ => None,
        }
    }

    fn published(runtime: &[u8], positions: [u64; 13], free_threaded_kind_bit: u32) -> Option<Self> {
        if !runtime.starts_with(DEBUG_COOKIE) {
            return None;
        }
        // No structure is this large, and sums of such offsets cannot overflow.
        let offset = |position: u64| {
            let bytes = runtime.get(position as usize..)?.first_chunk()?;
            Some(u64::from_le_bytes(*bytes)).filter(|offset| *offset < 1 << 20)
        };
        let mut offsets = positions.into_iter().map(offset);
        let mut next = || offsets.next().flatten();
        Some(Self {
            interpreters: next()?,
            threads: next()?,
            thread_next: next()?,
            thread_id: next()?,
            thread_frame: next()?,
            cframe_frame: None,
            frame_previous: next()?,
            frame_code: next()?,
            code_file: next()?,
            code_name: next()?,
            code_qualified_name: next()?,
            object_type: next()?,
            string_length: next()?,
            string_data: next()?,
            wide_data: PYTHON_3_12.wide_data,
            string_kind_bit: if offset(DEBUG_FREE_THREADED)? == 0 { 2 } else { free_threaded_kind_bit },
        })
    }

    pub(crate) fn string_hash(&self) -> u64 {
        self.string_length + 8
    }

    pub(crate) fn string_state(&self) -> u64 {
        self.string_length + 16
    }

    /// In `PyTypeObject`, the name follows the object header and the size.
    pub(crate) fn type_name(&self) -> u64 {
        self.object_type + 16
    }
}
