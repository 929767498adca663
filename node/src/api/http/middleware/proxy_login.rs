//! Identifies the user that a trusted reverse proxy has authenticated.

use std::net::IpAddr;

use axum::http::HeaderMap;

use crate::auth::sessions::User;
use crate::config::ProxyLogin;

/// `None` unless the request comes from the proxy and names a user.
pub(crate) fn user(config: &ProxyLogin, peer: IpAddr, headers: &HeaderMap) -> Option<User> {
    let name =
        single(headers, &config.user_header).filter(|name| User::is_name(name) && config.trusts(peer))?;
    let groups = config.groups_header.as_ref().and_then(|header| single(headers, header));
    let groups = groups.into_iter().flat_map(|list| list.split(',')).map(|group| group.trim().to_owned());
    Some(User { name: name.to_owned(), groups: groups.collect() })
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
    use crate::config::Roles;

    #[test]
    fn only_one_header_from_a_trusted_address_names_a_user() {
        let config = ProxyLogin {
            trusted_addresses: vec!["10.0.0.16/28".into(), "fd00::1".into()],
            user_header: "User".into(),
            groups_header: Some("Groups".into()),
        };
        let roles = Roles { admin: vec!["user:root".into(), "group:sre".into()], ..Roles::default() };
        let check = |peer: &str, lines: &[(&'static str, &str)], expected: Option<bool>| {
            let mut headers = HeaderMap::new();
            for (name, value) in lines {
                headers.append(*name, value.parse().unwrap());
            }
            let found = user(&config, peer.parse().unwrap(), &headers);
            assert_eq!(
                found.map(|user| roles.of(&user.name, &user.groups).is_some()),
                expected,
                "{peer} {lines:?}"
            );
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
