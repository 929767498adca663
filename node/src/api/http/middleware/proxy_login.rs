//! Identifies the user that a trusted reverse proxy has authenticated.

use std::net::IpAddr;

use axum::http::HeaderMap;

use crate::config::ProxyLogin;

/// Longer than any email address.
const USER_BYTES_MAX: usize = 256;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct User<'a> {
    pub(crate) name: &'a str,
    pub(crate) is_admin: bool,
}

/// `None` unless the request comes from the proxy and names a user.
pub(crate) fn user<'a>(config: &ProxyLogin, peer: IpAddr, headers: &'a HeaderMap) -> Option<User<'a>> {
    let name = single(headers, &config.user_header).filter(|name| (1..=USER_BYTES_MAX).contains(&name.len()));
    let name = name.filter(|_| config.trusts(peer))?;
    let groups = config.groups_header.as_ref().and_then(|header| single(headers, header));
    let mut groups = groups.into_iter().flat_map(|list| list.split(',')).map(str::trim);
    let is_admin = config.admin_users.iter().any(|admin| admin == name)
        || groups.any(|group| config.admin_groups.iter().any(|admin| admin == group));
    Some(User { name, is_admin })
}

/// A repeated header means that the proxy has added its own to the client's instead of replacing it.
fn single<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let mut values = headers.get_all(name).iter();
    let value = values.next().filter(|_| values.next().is_none())?;
    std::str::from_utf8(value.as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_header_from_a_trusted_address_names_a_user() {
        let config = ProxyLogin {
            trusted_addresses: vec!["10.0.0.16/28".into(), "fd00::1".into()],
            user_header: "User".into(),
            groups_header: Some("Groups".into()),
            admin_users: vec!["root".into()],
            admin_groups: vec!["sre".into()],
        };
        let check = |peer: &str, lines: &[(&'static str, &str)], expected: Option<bool>| {
            let mut headers = HeaderMap::new();
            for (name, value) in lines {
                headers.append(*name, value.parse().unwrap());
            }
            let found = user(&config, peer.parse().unwrap(), &headers);
            assert_eq!(found.map(|user| user.is_admin), expected, "{peer} {lines:?}");
        };
        for peer in ["10.0.0.16", "10.0.0.31", "::ffff:10.0.0.20", "fd00::1"] {
            check(peer, &[("user", "root")], Some(true));
        }
        for peer in ["10.0.0.15", "10.0.0.32", "127.0.0.1", "fd00::", "::10.0.0.20"] {
            check(peer, &[("user", "root")], None);
        }
        check("fd00::1", &[("user", "ada"), ("groups", "dev, sre")], Some(true));
        check("fd00::1", &[("user", "ada"), ("groups", "sres,root")], Some(false));
        check("fd00::1", &[("user", "ada"), ("groups", "sre"), ("groups", "dev")], Some(false));
        check("fd00::1", &[("user", "root"), ("user", "ada")], None);
        check("fd00::1", &[("user", ""), ("groups", "sre")], None);
    }
}
