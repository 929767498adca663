//! The allowlist of ClickHouse functions.
//!
//! A function belongs here only if its result depends on nothing but its arguments. That excludes those that
//! read files, dictionaries, tables or settings, and those that take the name of a function or type, such as
//! `arrayReduce`. Functions that can run for long on a small input, such as `range` and `editDistance`, are
//! left out too, because ClickHouse does not check its time limit during a call.

/// An allowed function, by ClickHouse's spelling.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Function {
    pub(crate) name: &'static str,
    pub(crate) signature: Signature,
}

/// What the planner needs to know about a function's arguments and result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Signature {
    /// Returns 0 or 1.
    Truth,
    Number,
    /// Takes a number, and returns one in the same unit.
    Measure,
    /// Returns one of its arguments.
    Choice,
    /// Takes conditions and values in turn, and returns one of the values.
    Branch,
    /// Returns a string, array or tuple.
    Other,
    /// The argument with this index is a regular expression.
    Regex(usize),
    /// Takes a timestamp and returns a number.
    DatePart,
    /// Takes a timestamp and returns a string.
    DateText,
    /// Takes a timestamp and returns a date.
    Date,
    /// Takes a timestamp and returns another.
    Timestamp,
    /// Takes a unit and two timestamps.
    DateDifference,
}

/// Names, separated by spaces, for each signature.
pub(crate) type Allowlist = &'static [(Signature, &'static str)];

pub(crate) const SCALARS: Allowlist = &[
    (
        Signature::Truth,
        "startsWith endsWith empty notEmpty has hasToken hasTokenCaseInsensitive \
         multiSearchAny isNull isNotNull isNaN isFinite isInfinite isIPv4String isIPv6String \
         isIPAddressInRange isValidJSON JSONHas arrayExists arrayAll bitTest xor",
    ),
    (
        Signature::Number,
        "intDiv intDivOrZero modulo moduloOrZero sign sqrt cbrt pow power exp exp2 exp10 log ln log2 log10 \
         pi bitAnd bitOr bitXor bitNot bitShiftLeft bitShiftRight bitCount length lengthUTF8 position \
         positionCaseInsensitive countSubstrings indexOf arrayCount arraySum arrayAvg arrayUniq cityHash64 \
         sipHash64 xxHash64 JSONExtractInt JSONExtractUInt JSONExtractFloat JSONExtractBool JSONLength \
         toInt8 toInt16 toInt32 toInt64 toUInt8 toUInt16 toUInt32 toUInt64 toFloat32 toFloat64 \
         toInt32OrZero toInt64OrZero toUInt32OrZero toUInt64OrZero toFloat64OrZero toInt32OrNull \
         toInt64OrNull toUInt32OrNull toUInt64OrNull toFloat64OrNull port",
    ),
    (Signature::Measure, "abs round floor ceil trunc roundBankers roundDown roundToExp2"),
    (Signature::Choice, "coalesce ifNull nullIf greatest least assumeNotNull toNullable ifNotFinite"),
    (Signature::Branch, "if multiIf"),
    (
        Signature::Other,
        "toString lower upper lowerUTF8 upperUTF8 concat concatWithSeparator substring substr substringUTF8 \
         substringIndex left right leftPad rightPad trim trimLeft trimRight trimBoth reverse replace \
         replaceOne replaceAll splitByChar splitByString splitByWhitespace format hex unhex base64Encode \
         tryBase64Decode normalizeQuery formatReadableSize formatReadableDecimalSize formatReadableQuantity \
         formatReadableTimeDelta protocol domain domainWithoutWWW topLevelDomain path pathFull queryString \
         cutQueryString extractURLParameter decodeURLComponent JSONExtractString JSONExtractRaw \
         JSONExtractKeys JSONExtractArrayRaw toJSONString toTypeName toIPv4 toIPv6 transform tuple \
         tupleElement array arrayElement arrayJoin arrayConcat arraySlice arraySort arrayReverseSort \
         arrayReverse arrayDistinct arrayCompact arrayFlatten arrayZip arrayEnumerate arrayCumSum \
         arrayDifference arrayStringConcat arrayMap arrayFilter arrayFirst arrayLast arrayMin arrayMax",
    ),
    (Signature::Regex(0), "splitByRegexp"),
    (Signature::Regex(1), "extract extractAll extractGroups replaceRegexpOne replaceRegexpAll"),
    (
        Signature::DatePart,
        "toYear toQuarter toMonth toWeek toISOWeek toISOYear toDayOfYear toDayOfMonth toDayOfWeek toHour \
         toMinute toSecond toYYYYMM toYYYYMMDD toUnixTimestamp64Milli toUnixTimestamp64Micro",
    ),
    (Signature::DateText, "formatDateTime monthName"),
    (Signature::Date, "toDate"),
    (
        Signature::Timestamp,
        "toDateTime toUnixTimestamp fromUnixTimestamp toStartOfMinute toStartOfHour toStartOfDay toMonday \
         toStartOfWeek toStartOfMonth toStartOfQuarter toStartOfYear addMicroseconds addSeconds addMinutes \
         addHours addDays addWeeks addMonths addYears subtractSeconds subtractMinutes subtractHours \
         subtractDays subtractWeeks subtractMonths subtractYears",
    ),
    (Signature::DateDifference, "dateDiff age"),
];

/// Functions that search for their second argument in their first, at worst in the product of the lengths.
const SEARCHES: &str = "position positionCaseInsensitive countSubstrings replace replaceOne replaceAll";
/// The same, where ClickHouse needs a constant, with the index of that argument.
const CONSTANT_SEARCHES: [(&str, usize); 5] = [
    ("splitByString", 0),
    ("hasToken", 1),
    ("hasTokenCaseInsensitive", 1),
    ("substringIndex", 1),
    ("extractURLParameter", 1),
];

/// An argument that multiplies the time or the memory of a call, by index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Multiplier {
    Needle(usize),
    /// A literal string, or a literal length.
    Literal(usize),
}

/// Each also exists with the suffix `If`, and as a window function.
pub(crate) const AGGREGATES: Allowlist = &[
    (
        Signature::Number,
        "count uniq uniqExact uniqCombined uniqHLL12 varPop varSamp covarPop covarSamp corr skewPop kurtPop \
         entropy groupBitOr groupBitAnd",
    ),
    (
        Signature::Measure,
        "sum avg avgWeighted stddevPop stddevSamp median quantile quantileExact quantileTDigest \
         quantileTiming quantileExactWeighted quantileTDigestWeighted",
    ),
    (Signature::Choice, "min max any anyLast anyHeavy argMin argMax"),
    (
        Signature::Other,
        "quantiles quantilesExact quantilesTDigest quantilesTiming groupArray groupUniqArray topK \
         topKWeighted histogram simpleLinearRegression",
    ),
];

/// Functions that require `OVER`.
pub(crate) const WINDOWS: Allowlist = &[
    (Signature::Number, "row_number rank dense_rank percent_rank ntile"),
    (Signature::Choice, "lag lead lagInFrame leadInFrame first_value last_value nth_value"),
];

impl Function {
    /// Finds a function by its case-insensitive name.
    pub(crate) fn find(list: Allowlist, name: &str) -> Option<Self> {
        Self::all(list).find(|function| function.name.eq_ignore_ascii_case(name))
    }

    pub(crate) fn multiplier(self) -> Option<Multiplier> {
        if SEARCHES.split(' ').any(|name| name == self.name) {
            return Some(Multiplier::Needle(1));
        }
        let mut literals = CONSTANT_SEARCHES.into_iter().chain([("leftPad", 1), ("rightPad", 1)]);
        literals.find(|(name, _)| *name == self.name).map(|(_, index)| Multiplier::Literal(index))
    }

    pub(crate) fn all(list: Allowlist) -> impl Iterator<Item = Self> {
        list.iter().flat_map(|&(signature, names)| names.split(' ').map(move |name| Self { name, signature }))
    }
}
