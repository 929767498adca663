//! Escaping of the text that users supply.

use super::*;

#[test]
fn literals_cannot_end_early() {
    let registry = Registry::default();
    let mut writer = Writer::new(&registry, Layer::Rows);
    writer.sql(&Sql::text("a'b\\'c?\0d"));
    assert_eq!(writer.out, r"'a\'b\\\'c\x3F\0d'");
}
