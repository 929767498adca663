//! Column declarations.

mod data;
mod types;

use crate::enums::{EnumValue, Kind};
pub use data::{ColumnData, Offsets};
pub use types::{Encoding, Type};

/// How queries use a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The row's timestamp, used for partitioning, TTL and `time` in queries.
    Time,
    Plain,
    Address,
    /// An enum value.
    Enum(&'static [EnumValue]),
    /// A dictionary ID of this kind. The column is named `x_id`; queries use `x` for the name and `x_id` for
    /// the number.
    Dictionary(Kind),
    /// A dictionary ID whose kind is in another column: `x_id` and `x_type`. For [`Kind::Ip`], the name is
    /// the row's address.
    TypedDictionary,
    /// A value that metrics are computed from.
    Amount,
    /// The sequence number of the row's batch. Together with the agent ID, it is the idempotency key that
    /// shows which batches are stored.
    Ledger,
}

/// The number that identifies a column in its table's batches. It is never reused, and never 0.
pub type Field = u16;

/// The start of the range of fields that describe each row's client and server.
pub const SIDES: Field = 1 << 8;

/// A column that batches may contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchField {
    pub name: &'static str,
    pub field: Field,
    pub encoding: Encoding,
}

/// A column as declared by a table.
#[derive(Debug, Clone, Copy)]
pub struct Declared {
    /// `None` if the column is filled by the labeler rather than sent in batches.
    pub field: Option<Field>,
    pub name: &'static str,
    pub doc: &'static str,
    pub cells: Type,
    pub role: Role,
    pub codec: Option<&'static str>,
}

/// Declares columns: `/// doc`, then `FIELD => name: Type Role [, "codec"];`. The field is `_` for columns
/// that are not sent in batches.
#[macro_export]
macro_rules! columns {
    ($( #[doc = $doc:literal] $field:tt => $name:ident : $ty:ident $role:expr $(, $codec:literal)? ; )*) => {
        &[ $( $crate::column::Declared {
            field: $crate::columns!(@field $field),
            name: stringify!($name),
            doc: $doc.trim_ascii(),
            cells: $crate::column::Type::$ty,
            role: {
                #[allow(unused_imports, reason = "not every column list uses a role by name")]
                use $crate::column::Role::*;
                $role
            },
            codec: $crate::columns!(@codec $($codec)?),
        } ),* ]
    };
    (@field _) => { None };
    (@field $field:tt) => { Some($field) };
    (@codec $codec:literal) => { Some($codec) };
    (@codec) => { None };
}
pub(crate) use columns;

/// A column of a table, with its full name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    /// Name with the suffix.
    pub name: String,
    /// The suffix: `_0` for client tags, `_1` for server tags, or empty.
    pub side: &'static str,
    pub doc: &'static str,
    pub cells: Type,
    pub codec: &'static str,
    pub role: Role,
    /// `None` if the column is filled by the labeler rather than sent in batches.
    pub field: Option<Field>,
}

impl Declared {
    /// How the column is sent. Batches carry tag values, which the labeler replaces with their IDs.
    pub(crate) const fn encoding(&self) -> Encoding {
        if matches!(self.role, Role::Dictionary(_)) { Encoding::Text } else { self.cells.encoding() }
    }
}

impl Column {
    pub(crate) fn new(declared: &Declared, side: &'static str, shift: Field) -> Self {
        let Declared { field, name, doc, cells, role, codec } = *declared;
        Self {
            name: format!("{name}{side}"),
            side,
            doc,
            cells,
            codec: codec.unwrap_or_else(|| cells.codec()),
            role,
            field: field.map(|field| field + shift),
        }
    }

    /// Converts a value of this timestamp column to Unix seconds. Returns 0 for other columns.
    #[inline]
    pub fn seconds(&self, time: i64) -> i64 {
        self.cells.encoding().to_seconds(time).unwrap_or(0)
    }
}
