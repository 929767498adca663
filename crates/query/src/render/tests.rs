//! Escaping of the text that users supply.

use super::*;

#[test]
fn literals_cannot_end_early() {
    assert_eq!(text(&Sql::text("a'b\\'c?\0d")), r"'a\'b\\\'c\x3F\0d'");
}
