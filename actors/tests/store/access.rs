//! Tests that embedded ClickHouse requires a password and denies authenticated users access to the host.

use std::{
    collections::HashSet, io::Write as _, os::unix::process::CommandExt as _, path::Path, process::Command,
};

use metaflow_actors::store::{Credentials, Servers, Store, privileges};
use metaflow_engine::supervisor::{Config, Engine};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::kit;

const SECRET: &str = "top-secret";
const NOBODY: u32 = 65_534;

fn url(engine: &Engine) -> String {
    engine.servers().borrow().urls[0].clone()
}

#[tokio::test]
async fn requests_without_a_password_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, _store) = kit::engine(dir.path()).await;
    let (http, url) = (metaflow_tls::http::builder().no_proxy().build().unwrap(), url(&engine));
    let post = |query: &str| http.post(format!("{url}/?add_http_cors_header=1&{query}")).body("SELECT 1");
    let named = |user, query| post(query).header("X-ClickHouse-User", user);
    let mut requests = vec![
        post(""),
        post("user=default"),
        post("").basic_auth("default", Some("")),
        named("default", ""),
        named("", ""),
        named("metaflow", ""),
        named("metaflow_query", ""),
        named("metaflow", "").header("X-ClickHouse-Key", "guess"),
        named("metaflow", "user=default"),
        named("metaflow", "").header("X-ClickHouse-User", "default"),
        named("default", "").header("X-ClickHouse-User", "metaflow"),
        named("metaflow", "").basic_auth("default", Some("")),
        http.request(reqwest::Method::OPTIONS, &url),
    ];
    let pages = ["", "?query=SELECT+1", "play", "dashboard", "binary", "metrics", "replicas_status"];
    requests.extend(pages.map(|page| http.get(format!("{url}/{page}"))));
    for (case, request) in requests.into_iter().enumerate() {
        let response = request.header("Origin", "http://evil.example").send().await.unwrap();
        assert!(!response.status().is_success(), "{case}: {response:?}");
        assert!(!response.headers().contains_key("access-control-allow-origin"), "{case}: {response:?}");
    }
    assert_eq!(listening_ports(kit::process(&engine).await), 1);
    engine.stop().await;
}

#[tokio::test]
async fn clients_without_a_password_can_neither_crash_nor_starve_the_engine() {
    let directory = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(directory.path()).await;
    let (process, url) = (kit::process(&engine).await, url(&engine));
    let connect = || std::net::TcpStream::connect(&url["http://".len()..]).unwrap();
    for head in ["P", "POST / HTTP/1.1\r\n", "GET /ping HTTP/1.1\r\n", "POST / HTTP/1.1\r\na: b"].repeat(10) {
        connect().write_all(head.as_bytes()).unwrap();
    }
    let _idle: Vec<_> = (0..600).map(|_| connect()).collect();
    assert_eq!(store.rows("SELECT sleep(0.5)").await.unwrap(), [["0"]]);
    assert_eq!(kit::process(&engine).await, process);
    engine.stop().await;
}

fn listening_ports(process: u32) -> usize {
    let files = std::fs::read_dir(format!("/proc/{process}/fd")).unwrap();
    let open: Vec<_> = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok()).collect();
    let tables = ["tcp", "tcp6"].map(|name| std::fs::read_to_string(format!("/proc/net/{name}")));
    let sockets = tables.iter().flatten().flat_map(|table| table.lines());
    let sockets = sockets.map(|line| line.split_whitespace().collect::<Vec<_>>());
    let listening =
        sockets.filter(|it| it[3] == "0A" && open.contains(&format!("socket:[{}]", it[9]).into()));
    listening.map(|it| it[1]).collect::<HashSet<_>>().len()
}

#[tokio::test]
async fn as_root_another_user_can_neither_query_the_engine_nor_take_its_port() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, _store) = kit::engine(dir.path()).await;
    let sql = format!("SELECT file('{}')", dir.path().join("password").display());
    let mut curl = Command::new("curl");
    let output =
        curl.args(["-si", "--noproxy", "*", "-d", &sql, &url(&engine)]).uid(NOBODY).output().unwrap();
    assert!(output.stdout.starts_with(b"HTTP/1.1 403"), "{output:?}");

    // The supervisor runs on this thread, so the engine stays dead until the test awaits something.
    let (process, address) = (kit::process(&engine).await, url(&engine)["http://".len()..].parse().unwrap());
    kit::signal(rustix::process::Signal::KILL, process);
    while std::net::TcpStream::connect(address).is_ok() {}
    let take = move || {
        rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(NOBODY)).unwrap();
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.set_reuseport(true)?;
        socket.bind(address)
    };
    assert_eq!(std::thread::spawn(take).join().unwrap().unwrap_err().kind(), std::io::ErrorKind::AddrInUse);
    engine.stop().await;
}

/// Statements that would read the file `secret` in `outside`, write next to it, or reach `url`.
fn escapes(outside: &Path, dir: &Path, url: &str) -> Vec<String> {
    let (outside, dir) = (outside.display(), dir.display());
    let table = "CREATE TABLE flow_tag.escape (a String) ENGINE";
    vec![
        format!("SELECT file('{outside}/secret')"),
        format!("SELECT file('{dir}/password')"),
        format!("SELECT file('/proc/{}/environ')", std::process::id()),
        format!("SELECT file('/proc/self/root{outside}/secret')"),
        format!("SELECT * FROM file('{outside}/secret', 'TSV')"),
        format!("SELECT * FROM default.`{outside}/secret`"),
        format!("SELECT * FROM url('{url}/ping', 'TSV')"),
        format!("SELECT 1 SETTINGS format_template_resultset = '{outside}/secret'"),
        format!("SELECT 1 SETTINGS output_format_schema = '{dir}/data/written'"),
        "SELECT 1 SETTINGS add_http_cors_header = 1".to_owned(),
        format!("SELECT 1 INTO OUTFILE '{outside}/written'"),
        format!("BACKUP TABLE flow_tag.claims TO File('{outside}/written')"),
        format!("{table} = File(TSV, '{outside}/written')"),
        format!("{table} = Memory"),
        format!(
            "{table} = MergeTree ORDER BY a \
             SETTINGS disk = disk(type = object_storage, object_storage_type = local, path = '{outside}/w/')"
        ),
        "SYSTEM START LISTEN TCP".to_owned(),
    ]
}

async fn read_dictionary(store: &Store, source: &str) -> Option<Vec<Vec<String>>> {
    let create = format!(
        "CREATE OR REPLACE DICTIONARY flow_tag.source (a String) PRIMARY KEY a \
         SOURCE({source} FORMAT 'TSV')) LAYOUT(COMPLEX_KEY_HASHED()) LIFETIME(0) SETTINGS(http_max_tries = 1)"
    );
    store.rows(&create).await.unwrap();
    store.rows("SELECT * FROM flow_tag.source").await.ok().filter(|rows| !rows.is_empty())
}

/// Needs Landlock with TCP rules: Linux 6.7.
#[tokio::test]
async fn no_user_reaches_files_programs_or_urls() {
    let (dir, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    std::fs::write(outside.path().join("secret"), SECRET).unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let url = url(&engine);
    for sql in escapes(outside.path(), dir.path(), &url) {
        let (writer, reader) = (store.rows(&sql).await, store.query(&sql, &[], 1 << 20).await);
        assert!(writer.is_err() && reader.is_err(), "{sql}: {writer:?}, {reader:?}");
        assert!(!format!("{writer:?} {reader:?}").contains(SECRET), "{sql}");
    }
    for source in [
        format!("FILE(PATH '{}/secret'", outside.path().display()),
        format!("HTTP(URL '{url}/ping'"),
        "EXECUTABLE(COMMAND 'echo escaped'".to_owned(),
    ] {
        assert_eq!(read_dictionary(&store, &source).await, None, "{source}");
    }
    assert_eq!(std::fs::read_dir(outside.path()).unwrap().count(), 1);
    engine.stop().await;
}

#[tokio::test]
async fn queries_run_as_a_user_that_only_reads_the_tables() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    store.rows("INSERT INTO flow_tag.dictionary VALUES (1, 2, 'web', 0)").await.unwrap();
    let sql = "SELECT currentUser(), dictGet('flow_tag.names', 'name', (1, 2))";
    assert_eq!(store.query(sql, &[], 1000).await.unwrap(), b"metaflow_query\tweb\n");
    let servers = engine.servers().borrow().clone();
    let reader = servers.reader.clone().unwrap();
    // Bypass the read-only mode that `query` sets.
    let servers = Servers { user: reader.user, password: reader.password, ..servers };
    let reader = Store::servers(servers, 2);
    for sql in
        ["TRUNCATE TABLE flow_tag.claims", "SELECT 1 SETTINGS readonly = 0", "SELECT 1 FROM system.users"]
    {
        assert!(reader.rows(sql).await.is_err(), "{sql}");
    }
    engine.stop().await;
}

#[tokio::test]
async fn every_line_of_a_password_file_is_valid_and_what_users_lack_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let (file, [old, new]) = (dir.path().join("passwords"), ["1", "2"].map(|digit| digit.repeat(32)));
    let start = async |lines: String| {
        std::fs::write(&file, lines).unwrap();
        let (password_file, query_password_file) = (Some(file.clone()), Some(file.clone()));
        let config = Config { password_file, query_password_file, ..kit::config(&dir.path().join("engine")) };
        Engine::start(config).await.unwrap()
    };
    let client = |engine: &Engine, password: &String| {
        let reader = Some(Credentials { user: "metaflow_query".to_owned(), password: password.clone() });
        Store::servers(Servers { password: password.clone(), reader, ..engine.servers().borrow().clone() }, 1)
    };
    let engine = start(format!("{new}\n{old}\n")).await;
    client(&engine, &old).migrate().await.unwrap();
    let store = client(&engine, &new);
    assert_eq!(store.query("SELECT 1", &[], 10).await.unwrap(), b"1\n");
    assert_eq!(privileges::dictionary_login_failure(&store).await.unwrap(), None);
    // An engine without peers grants nothing that reaches other servers. Whoever may create tables may also
    // create temporary ones.
    let grants = privileges::missing_grants(&store).await.unwrap();
    assert_eq!((grants.len(), &*grants[2]), (5, "GRANT CREATE TEMPORARY TABLE ON *.* TO metaflow_query"));
    engine.stop().await;

    let engine = start(new.clone()).await;
    assert!(client(&engine, &old).rows("SELECT 1").await.is_err());
    let failure = privileges::dictionary_login_failure(&client(&engine, &new)).await.unwrap();
    assert!(failure.is_some(), "the dictionary still has the old password");
    engine.stop().await;
}

#[tokio::test]
async fn queries_get_half_of_the_memory_unless_they_ask_for_more() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::start(kit::config(dir.path())).await.unwrap();
    let store = Store::embedded(&engine, 1);
    let sql = "SELECT getSetting('max_memory_usage') / 1048576";
    assert_eq!(store.query(sql, &[], 100).await.unwrap(), b"512\n");
    let raised = [("max_memory_usage", (900_u64 << 20).to_string())];
    assert_eq!(store.query(sql, &raised, 100).await.unwrap(), b"900\n");
    engine.stop().await;
}

#[tokio::test]
async fn a_client_that_disappears_in_the_middle_of_a_message_does_not_end_the_engine() {
    let directory = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(directory.path()).await;
    let (process, url) = (kit::process(&engine).await, url(&engine));
    let request = format!(
        "POST / HTTP/1.1\r\nX-ClickHouse-User: metaflow\r\nX-ClickHouse-Key: {}\r\nContent-Length: \
         8\r\n\r\nSELECT 1",
        engine.servers().borrow().password
    );
    for length in (1..request.len()).step_by(10) {
        let mut client = TcpStream::connect(&url["http://".len()..]).await.unwrap();
        client.write_all(format!("{request}{}", &request[..length]).as_bytes()).await.unwrap();
        assert!(client.read(&mut [0; 4_096]).await.unwrap() > 0);
    }
    assert_eq!(store.rows("SELECT sleep(0.5)").await.unwrap(), [["0"]]);
    assert_eq!(kit::process(&engine).await, process);
    engine.stop().await;
}
