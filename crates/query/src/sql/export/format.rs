//! The output formats that an export may have. Those that read schemas or templates from files are left out.

use crate::error::{Error, clip};

const CSV: &str = "text/csv; charset=UTF-8";
const TSV: &str = "text/tab-separated-values; charset=UTF-8";
const PARQUET: &str = "application/vnd.apache.parquet";

/// Content types, and ClickHouse's names of the formats that have them.
const FORMATS: [(&str, &str); 7] = [
    (CSV, "CSV CSVWithNames CSVWithNamesAndTypes"),
    (
        TSV,
        "TabSeparated TabSeparatedRaw TabSeparatedWithNames TabSeparatedWithNamesAndTypes TSV TSVRaw \
         TSVWithNames TSVWithNamesAndTypes",
    ),
    (PARQUET, "Parquet"),
    ("application/json", "JSON JSONCompact JSONStrings JSONColumns"),
    (
        "application/x-ndjson",
        "JSONEachRow JSONCompactEachRow JSONCompactEachRowWithNames JSONCompactEachRowWithNamesAndTypes",
    ),
    ("text/plain; charset=UTF-8", "Pretty PrettyCompact Vertical Markdown Values"),
    ("application/octet-stream", "Native Arrow ArrowStream RowBinary RowBinaryWithNamesAndTypes"),
];

/// An allowed output format of ClickHouse.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Format {
    pub name: &'static str,
    pub content_type: &'static str,
}

impl Format {
    pub const CSV: Self = Self { name: "CSVWithNames", content_type: CSV };
    pub const PARQUET: Self = Self { name: "Parquet", content_type: PARQUET };
    pub const TAB_SEPARATED: Self = Self { name: "TabSeparated", content_type: TSV };

    pub fn named(name: &str) -> Result<Self, Error> {
        let mut all = (FORMATS.into_iter())
            .flat_map(|(content_type, names)| names.split(' ').map(move |name| Self { name, content_type }));
        all.find(|format| format.name.eq_ignore_ascii_case(name)).ok_or_else(|| {
            let names = FORMATS.map(|(_, names)| names).join(" ").replace(' ', ", ");
            Error::new(format!("the format {} is not supported", clip(name)))
                .hint(format!("use one of {names}"))
        })
    }
}
