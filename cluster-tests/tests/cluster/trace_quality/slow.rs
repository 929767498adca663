//! The cases that only `./dev test all` runs.

use super::*;

#[test]
fn traces_of_goroutines_inside_tls_as_root() -> Result<()> {
    check_targets("TLS: Go (goroutines), PostgreSQL")
}
