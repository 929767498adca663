//! Column types: how each is declared in ClickHouse, and how it is encoded in batches.

/// A ClickHouse type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Type {
    /// Small enums and flags.
    U8,
    /// Ports.
    U16,
    /// Dictionary IDs and counters.
    U32,
    /// Counters, sums and unbounded dictionary IDs.
    U64,
    /// Signed codes.
    I32,
    I64,
    /// Every bit is preserved, including NaN payloads such as Prometheus' stale marker.
    F64,
    /// Unix time in seconds.
    Seconds,
    /// Unix time in milliseconds.
    Millis,
    /// Unix time in microseconds.
    Micros,
    /// Unix time in nanoseconds.
    Nanos,
    /// IP address; IPv4 addresses are mapped (RFC 4291 §2.5.5.2).
    Ip,
    /// A string of unbounded cardinality.
    Text,
    /// A string with up to some thousand distinct values, which ClickHouse dictionary-encodes.
    LowCardinality,
    U64Array,
    I64Array,
    F64Array,
    TextArray,
    /// String keys and values.
    Map,
    /// A map with low-cardinality keys.
    LowCardinalityMap,
}

/// How a column's values are encoded in a batch. Batches state each column's encoding by these numbers, so
/// they must never be reused. Integer widths and `LowCardinality` only concern storage, and may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    Unsigned = 1,
    Signed = 2,
    Float = 3,
    Seconds = 4,
    Millis = 5,
    Micros = 6,
    Nanos = 7,
    Address = 8,
    Text = 9,
    UnsignedArray = 10,
    SignedArray = 11,
    FloatArray = 12,
    TextArray = 13,
    Map = 14,
}

impl Type {
    /// The name of the type in ClickHouse.
    pub const fn clickhouse(self) -> &'static str {
        match self {
            Self::U8 => "UInt8",
            Self::U16 => "UInt16",
            Self::U32 => "UInt32",
            Self::U64 => "UInt64",
            Self::I32 => "Int32",
            Self::I64 => "Int64",
            Self::F64 => "Float64",
            Self::Seconds => "DateTime('UTC')",
            Self::Millis => "DateTime64(3, 'UTC')",
            Self::Micros => "DateTime64(6, 'UTC')",
            Self::Nanos => "DateTime64(9, 'UTC')",
            Self::Ip => "IPv6",
            Self::Text => "String",
            Self::LowCardinality => "LowCardinality(String)",
            Self::U64Array => "Array(UInt64)",
            Self::I64Array => "Array(Int64)",
            Self::F64Array => "Array(Float64)",
            Self::TextArray => "Array(String)",
            Self::Map => "Map(String, String)",
            Self::LowCardinalityMap => "Map(LowCardinality(String), String)",
        }
    }

    /// The type in inserted blocks. Low-cardinality strings are sent as plain strings and converted by
    /// ClickHouse, so that blocks can be split and merged without rebuilding a dictionary.
    pub const fn inserted_as(self) -> Self {
        match self {
            Self::LowCardinality => Self::Text,
            Self::LowCardinalityMap => Self::Map,
            Self::U8 | Self::U16 | Self::U32 | Self::U64 | Self::I32 | Self::I64 | Self::F64 => self,
            Self::Seconds | Self::Millis | Self::Micros | Self::Nanos | Self::Ip | Self::Text => self,
            Self::U64Array | Self::I64Array | Self::F64Array | Self::TextArray | Self::Map => self,
        }
    }

    pub const fn encoding(self) -> Encoding {
        match self {
            Self::U8 | Self::U16 | Self::U32 | Self::U64 => Encoding::Unsigned,
            Self::I32 | Self::I64 => Encoding::Signed,
            Self::F64 => Encoding::Float,
            Self::Seconds => Encoding::Seconds,
            Self::Millis => Encoding::Millis,
            Self::Micros => Encoding::Micros,
            Self::Nanos => Encoding::Nanos,
            Self::Ip => Encoding::Address,
            Self::Text | Self::LowCardinality => Encoding::Text,
            Self::U64Array => Encoding::UnsignedArray,
            Self::I64Array => Encoding::SignedArray,
            Self::F64Array => Encoding::FloatArray,
            Self::TextArray => Encoding::TextArray,
            Self::Map | Self::LowCardinalityMap => Encoding::Map,
        }
    }

    /// The default compression codec.
    ///
    /// Measured with embedded ClickHouse and 40 tag IDs per row (`./dev bench encoding`):
    ///
    /// | codec | bytes per row | inserts and merges, us per row |
    /// |---|---|---|
    /// | T64, ZSTD(1) | 12.9 | 2.3 |
    /// | T64, LZ4 | 16.8 | 2.1 to 2.5 |
    /// | ZSTD(1) | 11.7 | 2.9 |
    ///
    /// Without T64, high-cardinality IDs and counters take 1.4 times the space. DoubleDelta shrinks
    /// `batch_seq`, which opts into it, by a factor of 30, but does not help with microsecond timestamps.
    /// It would save a quarter of a byte on seconds, which every query reads, and double the time to do so.
    pub const fn codec(self) -> &'static str {
        match self {
            Self::U8 | Self::Micros | Self::Seconds => "T64, LZ4",
            Self::U16 | Self::U32 | Self::U64 | Self::I32 | Self::I64 => "T64, ZSTD(1)",
            Self::Millis | Self::Nanos => "Delta, ZSTD(1)",
            Self::F64 | Self::Ip | Self::Text | Self::LowCardinality => "ZSTD(1)",
            Self::U64Array | Self::I64Array | Self::F64Array | Self::TextArray => "ZSTD(1)",
            Self::Map | Self::LowCardinalityMap => "ZSTD(1)",
        }
    }

    /// In-memory size of one value in bytes, excluding the contents of strings, arrays and maps.
    pub const fn width(self) -> usize {
        match self {
            Self::U8 => 1,
            Self::U16 => 2,
            Self::U32 | Self::I32 | Self::Seconds | Self::Text | Self::LowCardinality => 4,
            Self::U64 | Self::I64 | Self::F64 | Self::Millis | Self::Micros | Self::Nanos => 8,
            Self::U64Array | Self::I64Array | Self::F64Array | Self::TextArray => 8,
            Self::Map | Self::LowCardinalityMap => 8,
            Self::Ip => 16,
        }
    }
}

impl Encoding {
    /// How many elements each entry of an array or map has, or 0 for scalars.
    pub const fn elements_per_entry(self) -> usize {
        match self {
            Self::Unsigned | Self::Signed | Self::Float | Self::Address | Self::Text => 0,
            Self::Seconds | Self::Millis | Self::Micros | Self::Nanos => 0,
            Self::UnsignedArray | Self::SignedArray | Self::FloatArray | Self::TextArray => 1,
            Self::Map => 2,
        }
    }

    /// Converts a timestamp to Unix seconds. Returns `None` if this is not a timestamp encoding.
    #[inline]
    pub const fn to_seconds(self, time: i64) -> Option<i64> {
        match self {
            Self::Seconds => Some(time),
            Self::Millis => Some(time / 1_000),
            Self::Micros => Some(time / 1_000_000),
            Self::Nanos => Some(time / 1_000_000_000),
            Self::Unsigned | Self::Signed | Self::Float | Self::Address | Self::Text | Self::Map => None,
            Self::UnsignedArray | Self::SignedArray | Self::FloatArray | Self::TextArray => None,
        }
    }
}
