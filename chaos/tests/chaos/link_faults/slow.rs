//! The cases that only `./dev test all` runs.

use super::*;

#[test]
fn no_loss_or_duplicates_with_mutual_tls_as_root() -> Result<()> {
    check(true)
}
