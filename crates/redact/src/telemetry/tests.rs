//! What the redaction of telemetry removes and what it keeps.

use super::*;

#[test]
fn secrets_are_masked_and_the_rest_of_a_line_is_kept() {
    let patterns = vec![r"acct-\d+".to_owned()].try_into().unwrap();
    let config = Redaction { patterns, ..Redaction::default() };
    for (line, expected) in [
        ("user=bob password=hunter2 took=3ms", "user=bob password=? took=3ms"),
        (r#"{"api_key": "a \"b\" c","n":1,"token":77}"#, r#"{"api_key": "?","n":1,"token":"?"}"#),
        (r#"{"msg":"{\"secret\":\"a b\",\"n\":1}"}"#, r#"{"msg":"{\"secret\":\"?\",\"n\":1}"}"#),
        ("Authorization: Basic dTpw\nHost: shop", "Authorization: ?\nHost: shop"),
        ("sent Bearer abc to bob@example.com", "sent Bearer ? to ?"),
        (r#""GET /login?code=1&page=2 HTTP/1.1" 200"#, r#""GET /login?code=?&page=2 HTTP/1.1" 200"#),
        ("dial 'postgres://app:pw@db/shop' failed", "dial 'postgres://*@db/shop' failed"),
        ("card 4111 1111 1111 1111 of acct-17", "card ? of *"),
        ("password='never closed", "password='?"),
    ] {
        assert_eq!(config.text(line).as_deref(), Some(expected));
        assert_eq!(Redaction { enabled: false, ..config.clone() }.text(line), None);
    }
    for line in [
        "2026-10-02 14:03:07,120 ERROR can't open \"/etc/shop/app.conf\": No such file",
        "2026-10-02T14:03:07.120456789Z trace_id=0af7651916cd43dd8448eb211c80319c status=500",
        "\tat org.apache.catalina.core.StandardWrapperValve.invoke(StandardWrapperValve.java:197)",
        "Accepted password for root from 10.0.0.7 port 51122 ssh2",
        "password=",
    ] {
        assert_eq!(config.text(line), None, "{line}");
    }
    assert_eq!(config.attribute("db.password", "x").as_deref(), Some("?"));
    assert_eq!(config.attribute("url.query", "code=S&page=2").as_deref(), Some("code=?&page=2"));
}

#[test]
fn credentials_are_masked_in_every_notation() {
    for (line, expected) in [
        (r#"{"Authorization":["Basic S"],"n":1}"#, r#"{"Authorization":"?","n":1}"#),
        (r#"{"Cookie":["a=]","sid=S"]}"#, r#"{"Cookie":"?"}"#),
        (r#"{"secret":{"value":"S"},"n":1}"#, r#"{"secret":"?","n":1}"#),
        ("map[Authorization:[Basic S] Accept:[*]]", "map[Authorization:? Accept:[*]]"),
        ("{'password': b'S S'}", "{'password': b'?'}"),
        (r#"password: Some("S S"), n: 1"#, "password: ?, n: 1"),
        ("password=S(S)S n=1", "password=? n=1"),
        ("jdbc:sqlserver://db;user=a;password=S", "jdbc:sqlserver://db;user=a;password=?"),
        (r#"'Cookie: a="b"; sid=S' n"#, "'Cookie: ?' n"),
        ("{\"password\":\n \"S\"}", "{\"password\":\n \"?\"}"),
        ("[('password', 'S'), ('n', 'x')]", "[('password', '?'), ('n', 'x')]"),
        (r#"{"name":"DB_PASSWORD", "value":"S"}"#, r#"{"name":"DB_PASSWORD", "value":"?"}"#),
        ("user[password]=S", "user[password]=?"),
        (
            "<password>S S</password> <a:Secret>S</a:Secret> n",
            "<password>?</password> <a:Secret>?</a:Secret> n",
        ),
        ("\x1b[36mpass\x1b[0m=\x1b[1;2mS\x1b[0m", "\x1b[36mpass\x1b[0m=\x1b[1;2m?\x1b[0m"),
        (r"\u001b[36mpass\u001b[0m=S", r"\u001b[36mpass\u001b[0m=?"),
        ("pass=S DB_PASS=S dbPass=S bypass=1", "pass=? DB_PASS=? dbPass=? bypass=1"),
        ("private_key=S accessKey=S cache_key=1", "private_key=? accessKey=? cache_key=1"),
        ("run --password S --no-password -v", "run --password ? --no-password -v"),
        ("dial u:S!S@tcp(db:3306)/x", "dial u:?@tcp(db:3306)/x"),
        ("sessionid=9f8a7c6b5d paid by 4111111111111111.", "sessionid=? paid by ?"),
        ("saved card_4111111111111111", "saved ?"),
        ("Cookie: cart[1]=x; sid=S", "Cookie: ?"),
        ("password=a(b)c,S secret_account=123456", "password=? secret_account=?"),
        ("--token Bearer S --no-password token: S", "--token ? --no-password ?"),
        ("\x1b[32m/login?code=S \x1b[1mBearer\x1b[0m S", "\x1b[32m/login?code=? \x1b[1mBearer\x1b[0m ?"),
        (r#"<Password a="b"><![CDATA[S]]></Password>"#, r#"<Password a="b">?</Password>"#),
        (r#"["--token", "S"] root:S@/db"#, r#"["--token", "?"] root:?@/db"#),
        ("/secret/54fadb412c4e40cdbaed9335e4c35a9e /s/qzxkvjwpmtrbnghdlcfs", "/secret/* /s/*"),
        ("GET /reset/54fadb412c4e40cdbaed9335e4c35a9e", "GET /reset/*"),
        ("GET /s/Xk3fQ9zLm2Vb7RtYw1Pq", "GET /s/*"),
    ] {
        assert_eq!(Redaction::default().text(line).as_deref(), Some(expected));
    }
}

#[test]
fn identifiers_are_kept() {
    for line in [
        "stored blk_4000000000000000006 and 4000000000000000006",
        "GET /v2/0af7651916cd43dd8448eb211c80319c/servers/3f2b8c1e-9d4a-4e6f-b1c7-5a0e8d2f7b93",
        "closed sessionid: 0x1f3a0557806b0042 after input_tokens=120",
        "--- PASS: TestLogin",
        "connected to d1x7k2q9w4zt5b.cloudfront.net:443",
    ] {
        assert_eq!(Redaction::default().text(line), None, "{line}");
    }
}

#[track_caller]
fn check(cases: &[(&str, &str)]) {
    let redaction = Redaction::default();
    let results = cases
        .iter()
        .map(|(line, expected)| (redaction.text(line).unwrap_or_else(|| (*line).into()), expected));
    let wrong: Vec<_> = results.filter(|(actual, expected)| actual != *expected).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn secrets_without_a_field_name_are_masked() {
    check(&[
        ("path=/reset/swordfish ms=3", "path=/reset/* ms=3"),
        ("{GET}/users/15550100770", "{GET}/users/*"),
        ("call +1 555 010 0770 or 555-010-0770 now", "call ? or ? now"),
        ("key wJalrXUtnFEMI/K7MDENG/bPxRfiCYzq8Lw3PvKx used", "key ? used"),
        ("sent Basic dXNlcjpwdw== twice", "sent Basic ? twice"),
        ("dial joe:p/w:d@db failed", "dial joe:?@db failed"),
        ("dial redis://joe:p'w@db failed", "dial redis://*@db failed"),
        ("ran mysql -u joe -pS shop", "ran mysql -u joe -p? shop"),
        ("ran curl -u joe:S -v", "ran curl -u ? -v"),
        ("Server=db;Password=S S; api key: S", "Server=db;Password=?; api key: ?"),
        ("Bearer token: S, Bearer token.S, Bearer secret", "Bearer token: ?, Bearer ?, Bearer ?"),
        ("https://git:S@github.com/a git:S@db agit@example.com", "https://*@github.com/a git:?@db ?"),
        ("GET /a==S/b?c==S", "GET /a=*/b?c=?"),
        ("l\0o\0g\0 \0p\0w\0=\0S\0", "log pw=?"),
        ("id=glpat-a1b2c3d4e5f6a7b8c9d0", "id=?"),
        (
            "-----BEGIN EC PRIVATE KEY-----\nMHcC\nAQ==\n-----END EC PRIVATE KEY-----",
            "-----BEGIN EC PRIVATE KEY-----?-----END EC PRIVATE KEY-----",
        ),
    ]);
}

#[test]
fn a_files_name_loses_its_secret() {
    let redaction = Redaction::default();
    for name in ["Bearer Hunter2x", "Basic am9lOkh1bnRlcjI= 1", "password: Hunter2x", "a token=Hunter2x"] {
        let masked = redaction.label("filename", &format!("/var/log/{name}.log")).unwrap_or_default();
        assert!(
            masked.contains('?') && !masked.contains("Hunter") && !masked.contains("am9"),
            "{name}: {masked}"
        );
    }
    assert_eq!(redaction.label("filename", "/var/log/My App/access 1.log"), None);
    let kept = "GET /bearer HTTP/1.1 failed to open /etc/passwd: permission denied";
    check(&[("opened /var/log/Bearer Hunter2x.log", "opened /var/log/Bearer ?"), (kept, kept)]);
}

#[test]
fn json_stays_valid() {
    check(&[
        (r#"{"card": 4111111111111111, "otp":483920}"#, r#"{"card": "?", "otp":"?"}"#),
        (r#"{"a":"{\"pin\":4839}"}"#, r#"{"a":"{\"pin\":\"?\"}"}"#),
        (r#"{"a":"to\njoe@example.com \"pw=S\" \"Cookie: S\""}"#, r#"{"a":"to\n? \"pw=?\" \"Cookie: ?\""}"#),
        (
            r#"{"q":"ran\nSELECT \"t\".\"a\"\nFROM t WHERE b = 'S'","n":1}"#,
            r#"{"q":"ran\nSELECT \"t\".\"a\"\nFROM t WHERE b = ?","n":1}"#,
        ),
    ]);
}

#[test]
fn statements_and_their_errors_lose_their_values() {
    check(&[
        (
            "ran select a from t where b = 'S' limit 1 took=3ms",
            "ran select a from t where b = ? limit ? took=3ms",
        ),
        (
            "INSERT INTO t (a)\nVALUES ('S\nS', 2)\n\tat A.b(A.java:3)",
            "INSERT INTO t (a)\nVALUES (?, ?)\n\tat A.b(A.java:3)",
        ),
        (r#"sql="DELETE FROM "t" WHERE a = 'S'" rows=1"#, r#"sql="DELETE FROM "t" WHERE a = ?" rows=1"#),
        ("ALTER ROLE joe PASSWORD 'S'", "ALTER ROLE joe PASSWORD ?"),
        ("CALL pay('S')", "CALL pay(?)"),
        ("Duplicate entry 'it's S' for key 'name'", "Duplicate entry ? for key 'name'"),
        ("DETAIL: Key (name)=(S) already exists.", "DETAIL: Key (name)=? already exists."),
        ("DETAIL: parameters: $1 = 'S', $2 = '7'", "DETAIL: parameters: $1 = ?"),
    ]);
}

#[test]
fn prose_and_code_are_kept() {
    let lines = [
        "please select 2 items from the list, then update 3 of them and delete from cart 7",
        "failed to create user 7: password too short",
        "\tat com.shop.auth.TokenFilter.doFilter(TokenFilter.java:42)",
        "    at load (/app/node_modules/express-session/session/store.js:12:3)",
        "\tat io.grpc.netty.shaded.io.netty.handler.codec.http2.Http2FrameCodec.decode(Unknown Source)",
        "[SendWorker:18:QuorumCnxManager$SendWorker@679] resolved 04DN8IQ.fareast.corp.example.com",
        "Bearer token is missing, so use the bearer scheme.",
        "cloned git@github.com:shop/cart.git and ssh://git@github.com/shop/cart.git",
        r#"decoded /Q== and {"bytes":"/w=="}"#,
        "InvalidTokenException: expired at 12:00:01 +0000",
        "sudo: joe : TTY=pts/0 ; PWD=/home/joe ; USER=root",
        "read arn:aws:secretsmanager:eu-west-1:123456789012:secret:shop",
        r#"{"has_password":true,"max_tokens":512,"auth":"basic"}"#,
        "/root/go/pkg/mod/google.golang.org/grpc@v1.60.1/server.go:1343 +0x1d",
    ];
    check(&lines.map(|line| (line, line)));
    assert_eq!(Redaction::default().name("job:token:rate5m"), None);
}

#[test]
fn a_card_number_is_masked_in_a_name_but_may_be_a_span_id() {
    let redaction = Redaction::default();
    for name in ["4111111111111111", "4111-1111-1111-1111", "balance.4111111111111111", "_4111111111111111"] {
        assert!(redaction.name(name).is_some_and(|masked| !masked.contains("1111")), "{name}");
    }
    assert_eq!(
        [redaction.name("job.4111111111111112"), redaction.identifier("4111111111111111")],
        [None, None]
    );
}

#[test]
fn a_result_is_not_changed_by_redacting_it_again() {
    #[rustfmt::skip]
    let parts = [
        "token", "cookie", "bearer", "reset", "x7k2p9", "a@b.io", "url.query", "mysql -p", "SELECT a FROM ",
        "7", "4111111111111111", "+15550100770", "Xk3fQ9zLm2Vb7RtY", "Key (a)=(", "=", ":", "\"", "'", "\\",
        " ", "/", "://", "é", ",", "[", "{", "}", "<", ">", "\x1b[m", "?", "#", "@", ";", "&", "\n", "-", "*",
        "$", "n", "%", "\0", "git",
    ];
    let redaction = Redaction { patterns: vec!["7 ".to_owned()].try_into().unwrap(), ..Redaction::default() };
    type Rule<'a> = &'a dyn Fn(&str) -> Option<String>;
    let rules: [Rule<'_>; 8] = [
        &|text| redaction.text(text),
        &|text| redaction.label("target", text),
        &|text| redaction.attribute("url.query", text),
        &|text| redaction.identifier(text),
        &|text| redaction.name(text),
        &|text| redaction.statement("", text),
        &|text| redaction.statement("mssql", text),
        &|text| redaction.statement("redis", text),
    ];
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..40_000 {
        let line: String = (0..random.usize(1..12)).filter_map(|_| random.choice(parts)).collect();
        for (rule, masked) in rules.iter().filter_map(|rule| Some((rule, rule(&line)?))) {
            assert_eq!(rule(&masked), None, "{line:?} became {masked:?}");
            assert!(!masked.contains('\u{fffd}'), "{line:?}");
        }
    }
}

#[test]
fn repeated_openings_take_linear_time() {
    let key = "--BEGIN PRIVATE KEY----- a -----END ";
    for part in ["session={", "<auth>", "Basic [", "mysql,-p-,", "//a:b/", "select \n", key] {
        let (text, started) = (format!("a:{}", part.repeat(500_000 / part.len())), std::time::Instant::now());
        Redaction::default().text(&text);
        // It takes milliseconds, and a search to the end for each part would take minutes.
        assert!(started.elapsed().as_secs() < 20, "{part}");
    }
}
