//! What redaction removes and what it keeps.

use proptest::prelude::*;

use super::*;
use crate::{Transport, connection::tests::TestConnection};

const UUID: &str = "123e4567-e89b-12d3-a456-426614174000";
const JWT: &str = "eyJhbGciOiJIUzI1NiJ9.e30.ZRrHA1JJJW8opsbCGfG_HACGpVUMN";

#[track_caller]
fn check_url(input: &str, expected: &str) {
    assert_eq!(String::from_utf8_lossy(&url(&Config::default(), input.as_bytes(), 1024)), expected);
    let off = Config { redact: false, ..Config::default() };
    assert_eq!(url(&off, input.as_bytes(), 1024), input.as_bytes());
}

fn with_patterns(patterns: &[&str]) -> Config {
    let patterns: Vec<String> = patterns.iter().map(ToString::to_string).collect();
    Config { redact_patterns: patterns.try_into().unwrap(), ..Config::default() }
}

#[test]
fn parameter_values_are_dropped_unless_allowlisted() {
    check_url("/a?pw=1&page=2&user[pass]=x&p%61ssword=y&e=", "/a?pw=?&page=2&user[pass]=?&p%61ssword=?&e=");
    check_url("/a?Sort=name%2Cdesc&watch", "/a?Sort=name%2Cdesc&watch");
    check_url("/a?hunter2&{\"pw\":\"a=b\"}&joe@example.com=1", "/a??&?&?");
    check_url("/a?page=1;password=x", "/a?page=?");
    check_url("/a?page=%2Fb%3Ftoken%3Dx&sort=a%253Db", "/a?page=?&sort=?");
    check_url(&format!("/a?page={JWT}&offset={UUID}"), &format!("/a?page=?&offset={UUID}"));
    check_url("/cart;jsessionid=1A2B;page=1/x?q=2", "/cart;jsessionid=*;page=1/x?q=?");
    check_url("/login/pw=x/next", "/login/pw=*/next");
    check_url("https://joe:p@w@shop/cb#access_token=x", "https://*@shop/cb#?");
    check_url("/a?page=1#x&page=2", "/a?page=1#?");
    assert_eq!(&*url(&Config::default(), b"/a?b=123456789", 12), "/a?b=?\u{2026}".as_bytes());
}

#[test]
fn tokens_in_paths_are_masked_and_names_are_not() {
    for secret in [
        UUID,
        JWT,
        "9f86d081884c7d65",
        "bot110201543:AAHdqTcvCH1vGWJxfSeofSAs0K5PALDsaw",
        "kQzXwbTrNcLpVmHaGsDjYfRe",
        "hvs.CAESIJ7kq2LmZx0TbW9vRr",
        "c3x9q2-5b1e0d7fa4c8e6b2",
        "joe@example.com",
        "joe%40example.com",
        "4111-1111-1111-1111",
        "next%3Fpw%3Dx",
        "next%253Fpw%253Dx",
        "4111+1111+1111+1111",
        "{\"pw\":\"x\"}",
        "%7B%22pw%22:1%7D",
    ] {
        check_url(&format!("/a/{secret}/b"), "/a/*/b");
    }
    for path in [
        "/apis/rbac.authorization.k8s.io/v1beta1/validatingwebhookconfigurations",
        "/GetUserByIdV2Request/XMLHttpRequestHandler/kubernetes-healthchecks",
        "/orders/1701689136165/report_2024-01-02.csv",
        "/@scope/lodash@4.17.21/jquery-3.6.0.min.js",
        "/wiki/%E4%B8%AD%E6%96%87%E7%BB%B4%E5%9F%BA",
        "*",
    ] {
        check_url(path, path);
    }
}

#[test]
fn passwords_in_urls_are_masked_in_any_position() {
    check_url("/proxy/http://joe:pw@db/x", "/proxy/http://*@db/x");
    check_url("/proxy/postgres%3A%2F%2Fjoe%3Apw%40db%2Fx", "/proxy/*");
    check_url("//joe:pw@host/x", "//*@host/x");
    check_url("http://joe:p/w@host/x", "http://*@host/x");
    check_url("http://joe:p#w@host/x", "http://*@host/x");
    check_url("joe:p;w@host:443", "*");
    check_url("http://host:80/@scope/x", "http://host:80/@scope/x");
    check_url("http://[::1]/@scope/x", "http://[::1]/@scope/x");

    let mut connection = TestConnection::new(Transport::Tcp, 80, Config::default());
    connection.client(0, "GET / HTTP/1.1\r\nHost: joe:pw@h\r\nX-Forwarded-For: token=x\r\n\r\n");
    connection.server(1, "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
    let texts = &connection.records[0].texts;
    assert_eq!((texts.request_domain(), texts.http_proxy_client()), ("h", "?"));
}

#[test]
fn database_errors_end_before_their_first_value() {
    for (message, expected) in [
        ("syntax to use near 'IDENTIFED BY 'pw'' at line 1", "syntax to use near ?"),
        ("Duplicate entry 'it's pw' for key 'name'", "Duplicate entry ?"),
        ("Table 'shop.t' doesn't exist", "Table ? doesn't exist"),
        ("Can't create table `a`", "Can't create table ?"),
        (
            "invalid input syntax for type integer: \"{\"a\":\"pw\"}\"",
            "invalid input syntax for type integer: ?",
        ),
        ("Syntaxfehler bei \u{bb}pw\u{ab}", "?"),
        ("ERR unknown command `HELLO`, with args beginning with: `pw`", "ERR unknown command ?"),
        ("value 123456 is out of range", "value ? is out of range"),
        ("no account for joe@example.com", "no account for ?"),
        ("bad value hunter2", "bad value ?"),
        ("deadlock detected", "deadlock detected"),
    ] {
        assert_eq!(database_error(&Config::default(), message.as_bytes(), 1024), expected);
    }
    assert_eq!(database_error(&Config::default(), b"near 'select 1, 2, 3, 4'", 16), "near ?\u{2026}");
}

#[test]
fn free_text_loses_values_and_tokens() {
    let browser = "Mozilla/5.0 (Macintosh; Intel Mac OS X 10_15_7) AppleWebKit/537.36 Chrome/120.0.6099.109";
    for (input, expected) in [
        (browser, browser),
        ("user:42:profile", "user:42:profile"),
        ("session:abc", "session:?"),
        (&format!("cart:{UUID}:items"), "cart:?:items"),
        ("app/1.0 (key=a;b) page=2", "app/1.0 (key=? page=2"),
        ("Authorization: Bearer abc", "Authorization: ? ?"),
        ("a Authorization: Token abc", "a Authorization: ? ?"),
        ("a joe:pw@db", "a joe:?@db"),
        ("bad password: abc for joe@example.com", "bad password: ? for ?"),
        ("GET https://joe:pw@shop/a?b=c failed", "GET https://*@shop/a?b=? failed"),
        ("can't parse {\"pw\": \"a b\"}", "can't parse {?"),
        ("card 4111 1111 1111 1111 declined", "card ? declined"),
    ] {
        assert_eq!(free_text(&Config::default(), input.as_bytes(), Ids::Mask, 1024), expected);
    }
}

#[test]
fn variables_are_dropped_unless_allowlisted() {
    let allowlist = ["DB".to_owned()];
    assert_eq!(variable(&allowlist, "PW", "x"), "?");
    assert_eq!(variable(&allowlist, "DB", "shop"), "shop");
    assert_eq!(variable(&allowlist, "DB", "postgres://shop:x@db/shop"), "postgres://*@db/shop");
}

#[test]
fn headers_of_a_request_are_redacted() {
    let texts = |id: &str| {
        let mut connection =
            TestConnection::new(Transport::Tcp, 80, with_patterns(&[r"acct-\d+-\w+", "Brand"]));
        let head = format!(
            "GET /u/acct-123456-joe/{UUID}/x HTTP/1.1\r\nUser-Agent: Brand {JWT}\r\nX-Request-ID: {id}\r\n\
             Referer: http://a/b?c=d#e\r\n\r\n"
        );
        connection.client(0, head).server(1, "HTTP/1.1 400 Brand pw=x\r\nContent-Length: 0\r\n\r\n");
        connection.records[0].texts.clone()
    };
    let kept = texts(UUID);
    assert_eq!((kept.request_resource(), kept.endpoint()), ("/u/*/*/x", "/u/*/*/x"));
    assert_eq!((kept.user_agent(), kept.referer()), ("* ?", "http://a/b?c=?#?"));
    assert_eq!((kept.x_request_id_request(), kept.response_exception()), (UUID, "* pw=?"));
    let ids = [JWT, JWT, "Bearer x"].map(|id| texts(id).x_request_id_request().to_owned());
    assert!(ids.iter().all(|id| id.starts_with("redacted-")) && ids[0] == ids[1] && ids[0] != ids[2]);
}

#[test]
fn patterns_do_not_hide_matches_from_each_other_and_are_bounded() {
    let masked = |sources: &[&str], text: &str| patterns(&with_patterns(sources), text.as_bytes()).unwrap();
    assert_eq!(masked(&["acct", r"acct-\d+"], "a acct-12 b"), b"a * b");
    assert_eq!(masked(&["a"], &"a.".repeat(100)), format!("{}*", "*.".repeat(16)).as_bytes());
}

#[track_caller]
fn check_key(input: &str, expected: &str) {
    assert_eq!(free_text(&Config::default(), input.as_bytes(), Ids::Mask, 1024), expected);
}

#[test]
fn any_secret_is_masked_after_a_telling_word() {
    check_url("/reset-password/Xk7pQ2mZ9aB", "/reset-password/*");
    check_url("/otp/verify/483920", "/otp/verify/*");
    check_url("/patients/ssn/078051120/visits", "/patients/ssn/*/visits");
    check_url("/invite/token/mopatilukaveronisuda", "/invite/token/*");
    check_url("/verifyEmail/swordfish", "/verifyEmail/*");
    check_url("/reset/MQ/c3x9q2", "/reset/*/*");
    check_url("/keys/x7k2p9/otp-483920", "/keys/*/otp-*");
    check_key("otp:483920", "otp:?");
    check_key("reset:swordfish:count", "reset:?:count");
    check_key("sms_code_483920", "sms_code_?");
    assert_eq!(name(&Config::default(), b"user.reset.swordfish"), "user.reset.*");
    for path in
        ["/password/reset/confirm", "/oauth2/token/refresh", "/auth/zitadel", "/tokens/42", "/reset/{id}"]
    {
        check_url(path, path);
    }
}

#[test]
fn card_and_phone_numbers_are_masked_in_paths_and_keys() {
    check_url("/pay/card-4111111111111111", "/pay/*");
    check_url("/users/15550100770/+4915112345678/555-010-0770/078-05-1120", "/users/*/*/*/*");
    check_key("user:15550100770", "user:?");
    check_key("sms_code_15550100770", "sms_code_?");
    check_key("otp.15550100770", "otp.?");
    check_key("15550100770", "?");
    for key in ["rate:1700000000", "1700000000000-0", "day:2026-10-02", "10.100.200.250", "order:12345678"] {
        check_key(key, key);
    }
}

#[test]
fn base64_is_masked_across_slashes_and_as_a_parameter_name() {
    check_url("/files/wJalrXU/tnFEMI/K7MDENG/bPxRfiCY/download", "/files/*/*/*/*/download");
    check_url("/login?am9lOnNlY3JldDE=", "/login??");
    check_url("/login?dXNlcjpwdw==&userId=&page=2", "/login??&userId=&page=2");
    check_url("/Users/Me/Items/V2/GetAll", "/Users/Me/Items/V2/GetAll");
}

#[test]
fn no_part_of_a_password_with_delimiters_remains() {
    let delimiters = ["/", "?", "#", ":", "@", ";", "&", "/77/"];
    for (first, second) in delimiters.iter().flat_map(|first| delimiters.map(|second| (first, second))) {
        for start in ["77", "77Z", "Z"] {
            for before in ["http://", "redis://", "/proxy/http://", "/proxy/", ""] {
                let input = format!("{before}joe:{start}{first}Z{second}Z@host/x");
                let as_url = text(&url(&Config::default(), input.as_bytes(), 1024), 1024);
                let as_text = free_text(&Config::default(), input.as_bytes(), Ids::Mask, 1024);
                for output in [as_url, as_text] {
                    assert!(!output.contains(['7', 'Z']), "{input} became {output}");
                }
            }
        }
    }
}

#[test]
fn database_errors_lose_unquoted_words_that_are_values() {
    for (message, expected) in [
        ("ERR wrong password swordfish for user zelda", "ERR wrong password ? for user ?"),
        ("Zelda Fitzgerald is not allowed", "? is not allowed"),
    ] {
        assert_eq!(database_error(&Config::default(), message.as_bytes(), 1024), expected);
    }
}

/// The shares that `docs/design/intake.md` gives are printed with `--nocapture`.
#[test]
fn few_random_tokens_are_missed() {
    const LOWER: &str = "abcdefghijklmnopqrstuvwxyz";
    const TOKENS: usize = 10_000;
    let base36 = format!("{LOWER}0123456789");
    let base62 = format!("{base36}{}", LOWER.to_uppercase());
    let base64 = format!("{base62}+/");
    let mut random = fastrand::Rng::with_seed(1);
    let mut worst = 0;
    let hex = "0123456789abcdef";
    for (name, alphabet) in
        [("hex", hex), ("lowercase", LOWER), ("base36", &base36), ("base62", &base62), ("base64", &base64)]
    {
        for (before, length) in [("files", 16), ("files", 24), ("files", 32), ("reset", 6), ("reset", 10)] {
            let is_missed = |_: &usize| {
                let token: Vec<u8> = (0..length).filter_map(|_| random.choice(alphabet.bytes())).collect();
                let path = [b"/", before.as_bytes(), b"/", &token].concat();
                let stored = url(&Config::default(), &path, 1024);
                // It counts as missed if more than half of it is left.
                stored[before.len()..].iter().filter(|byte| !b"*/".contains(byte)).count() > length / 2 + 1
            };
            let missed = (0..TOKENS).filter(is_missed).count();
            eprintln!("{name}, {length} characters after /{before}/: {missed} of {TOKENS} missed");
            worst = worst.max(missed);
        }
    }
    assert!(worst <= TOKENS / 50, "{worst}");
}

proptest! {
    #[test]
    fn no_input_panics_or_exceeds_the_limit(
        input in r#"([a-cn-tA-C2-4:/?#;=&@%. '"é-]|://|page|Bearer ){0,60}"#,
        max in 8usize..80,
    ) {
        let config = with_patterns(&["a.", "b+"]);
        prop_assert!(url(&config, input.as_bytes(), max).len() <= max);
        prop_assert!(free_text(&config, input.as_bytes(), Ids::Mask, max).len() <= max);
        prop_assert!(database_error(&config, input.as_bytes(), max).len() <= max);
    }
}
