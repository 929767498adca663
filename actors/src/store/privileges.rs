//! Checks that the users of an operator's own ClickHouse may do what queries and repairs need.
//!
//! A missing privilege would otherwise show only when a name is first looked up, or a server is repaired.

use super::{Error, INTERNAL_RESPONSE_BYTES_MAX, Store};

/// What the table functions `remote` and `remoteSecure` need.
const REMOTE_PRIVILEGES: [&str; 3] =
    ["READ ON REMOTE", "CREATE TEMPORARY TABLE ON *.*", "NAMED COLLECTION ON shards"];

/// The `GRANT` statements without which this node's users cannot read other servers through this one.
pub async fn missing_grants(store: &Store) -> Result<Vec<String>, Error> {
    let (writer, reader) = (store.shared.client.servers().user, store.shared.client.reader().user);
    let mut missing = Vec::new();
    for privilege in REMOTE_PRIVILEGES {
        let sql = format!("CHECK GRANT {privilege}");
        if !store.select_one::<bool>(&sql).await? {
            missing.push(format!("GRANT {privilege} TO {writer}"));
        }
        if reader != writer && store.query(&sql, &[], INTERNAL_RESPONSE_BYTES_MAX).await? != b"1\n" {
            missing.push(format!("GRANT {privilege} TO {reader}"));
        }
    }
    Ok(missing)
}

/// Why the dictionary of names cannot log in to its own server, if it cannot.
pub async fn dictionary_login_failure(store: &Store) -> Result<Option<String>, Error> {
    // The writer runs it, so that a rejected password can only be the dictionary's.
    match store.execute("SELECT dictHas('flow_tag.names', (toUInt8(0), toUInt64(0)))", &[]).await {
        // UNKNOWN_USER, WRONG_PASSWORD, REQUIRED_PASSWORD, IP_ADDRESS_NOT_ALLOWED, AUTHENTICATION_FAILED.
        Err(Error::Transient { code: 192..=195 | 516, message }) => {
            Ok(Some(message.lines().next().unwrap_or_default().to_owned()))
        }
        result => result.map(|()| None),
    }
}
