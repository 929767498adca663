//! Tests for the sample file, size units and configuration validation.

use super::*;

const SAMPLE: &str = include_str!("../../../deploy/agent.toml");

#[test]
fn sample_file_matches_defaults() {
    assert_eq!(Config::parse(SAMPLE).unwrap(), Config::default());
}

#[test]
fn sample_file_documents_every_key() {
    let sample: toml::Table = SAMPLE.parse().unwrap();
    let defaults = toml::Table::try_from(Config::default()).unwrap();
    let mut comment = false;
    for line in SAMPLE.lines() {
        assert!(!line.contains('=') || line.starts_with('#') || comment, "no comment before {line:?}");
        comment = line.starts_with('#');
    }
    for (key, value) in &defaults {
        match value.as_table() {
            None => assert!(sample.contains_key(key), "{key} is not in the sample"),
            Some(section) => {
                for name in section.keys() {
                    assert!(
                        sample[key].as_table().unwrap().contains_key(name),
                        "{key}.{name} is not in the sample"
                    );
                }
            }
        }
    }
}

#[test]
fn sizes_parse_and_print_with_units() {
    let check = |text: &str, bytes: u64, printed: &str| {
        let size: Size = text.parse().unwrap();
        assert_eq!((size.0, size.to_string().as_str()), (bytes, printed));
    };
    check("64 MiB", 64 << 20, "64 MiB");
    check("1GiB", 1 << 30, "1 GiB");
    check("1536 KiB", 1536 << 10, "1536 KiB");
    check("7", 7, "7 B");
    check("1.5 GiB", 3 << 29, "1536 MiB");
    check("2kb", 2000, "2000 B");
    assert_eq!([0, 64 << 20, 3 << 29].map(|bytes| Size(bytes).rounded()), ["0 B", "64 MiB", "1.5 GiB"]);
    for text in ["", "MiB", "-1 B", "5m", "1 parsec", "1e400", "1.2.3MiB", "99999999999 GiB"] {
        assert!(text.parse::<Size>().is_err(), "{text:?}");
    }
}

#[test]
fn invalid_values_are_rejected_with_their_key() {
    let check = |text: &str, part: &str| {
        let error = format!("{:#}", Config::parse(text).unwrap_err());
        assert!(error.contains(part), "{text}: {error}");
    };
    check("sever = []", "sever");
    check("[ebpf]\nring = \"3 MiB\"", "power of two");
    check("[ebpf]\npayload_max = \"1 MiB\"", "ebpf.payload_max");
    check("[ebpf]\nenabled = \"on\"", "auto");
    check("servers = [\"node\"]", "host:port");
    check("servers = [\"http://node:1\"]", "host:port");
    check("servers = [\"10.0.0.1:1\"]", "insecure = true");
    check("servers = [\"node.example:1\"]\ninsecure = false", "insecure = true");
    check("[tls]\ncertificate = \"/a\"\nca = \"/b\"", "tls.key");
    check("[tls]\ncertificate = \"/a\"\nkey = \"/b\"", "tls.ca");
    check("[receivers]\nlisten = [\"0.0.0.0:4317\"]", "insecure = true");
    check("[logs]\nsyslog = [\"[::]:514\"]", "insecure = true");
    check("[[logs.files]]\npath = \"*.log\"", "absolute");
    check("[spool]\nbytes_max = \"1 MiB\"", "spool.bytes_max");
    check("[capture]\nsnaplen = \"20 B\"", "capture.snaplen");
    check("[capture]\nsnaplen = \"65537 B\"", "capture.snaplen");
    check("[capture]\nsnaplen = \"1 lot\"", "size");
    check("[limits]\nmemory_max = \"1 MiB\"", "limits.memory_max");
    check("[session]", "unknown field `session`, expected one of");
    check("[log]", "`logging`");
    check("[logging]\nformat = \"xml\"", "xml");
    check("[discovery]\nzookeeper = [\"nowhere\"]", "discovery.zookeeper: \"nowhere\" is not host:port");
    check("[discovery]\nconsul = [\"a:1,b\"]", "discovery.consul: \"a:1,b\" is not host:port");
    check("[discovery]\nnacos = [\"ftp://a:1\"]", "discovery.nacos: \"ftp://a:1\" is not host:port");
    check("[discovery]\nnacos = [\"a:1/public\"]", "all namespaces are read");
    check("[discovery]\nzookeeper = [\"https://a:1\"]", "TLS is not supported");
    check("[discovery.tls]\ncertificate = \"/a\"", "discovery.tls.key");
    check("[discovery]\netcd = [\"a:2379\"]", "use e.g. \"a:2379/services\"");
    check("[requests]\ntrace_headers = [\"trace id\"]", "requests.trace_headers: \"trace id\"");
    check("[requests]\ntrace_headers = [\"\"]", "such as \"x-trace-id\"");
    check(&format!("[requests]\nrequest_id_headers = [\"{}\"]", "x".repeat(33)), "1 to 32 characters");
    check("[requests]\nrequest_id_headers = [\"a\", \"b\", \"A\"]", "contains \"A\" twice");
    check("[requests]\ntrace_headers = [\"a\"]\nrequest_id_headers = [\"A\"]", "remove it from one");
    check(&format!("[requests]\ntrace_headers = {:?}", ["a"; 9]), "more than 8");
    check("[requests]\nattribute_headers = [\"a\"]\ntrace_headers = [\"A\"]", "remove it from one");
    check("[requests]\nattribute_headers = [\"User-Agent\"]", "a dedicated column");
    check("[requests]\nattribute_headers = [\"x-b3-sampled\"]", "a dedicated column");
    for name in ["Authorization", "cookie", "Set-Cookie", "x-api-key", "X-Auth-Token", "x-session-id"] {
        for key in ["attribute_headers", "request_id_headers", "trace_headers"] {
            check(&format!("requests.{key} = [\"{name}\"]"), "carries secrets");
        }
    }
    check("redaction.patterns = ['(']", "unclosed group");
    check("redaction.patterns = ['a*']", "matches the empty string");
    check("redaction.patterns = ['(a{999}){999}']", "size limit");
    check(&format!("redaction.patterns = ['{}']", "a".repeat(257)), "longer than 256");
    check(&format!("redaction.patterns = {:?}", ["a"; 17]), "more than 16");
    Config::parse("[requests]\nattribute_headers = [\"x-tenant\", \"content-type\"]").unwrap();
}

#[test]
fn registry_address_parses_servers_scheme_and_path() {
    let check = |setting, is_encrypted, servers: &[&str], path| {
        let expected = Registry { is_encrypted, servers: servers.to_vec(), path };
        assert_eq!(Registry::new(setting), expected, "{setting}");
    };
    check("10.0.0.7:2379", false, &["10.0.0.7:2379"], "");
    check("a:1, b:1/services/", false, &["a:1", "b:1"], "services");
    check("http://a:1/", false, &["a:1"], "");
    check("https://a:1,https://b:1/app/services", true, &["a:1", "b:1"], "app/services");
    check("https://[fd00::1]:1", true, &["[fd00::1]:1"], "");
}

#[test]
fn remote_servers_require_a_ca_or_insecure() {
    for text in [
        "servers = [\"10.0.0.1:1\"]\ninsecure = true",
        "servers = [\"node.example:1\"]\n[tls]\nca = \"/a\"",
        "servers = [\"localhost:1\", \"[::1]:1\", \"127.0.0.2:1\"]",
    ] {
        Config::parse(text).unwrap();
    }
}

#[test]
fn commented_out_sample_settings_are_valid() {
    let all: String =
        SAMPLE.lines().map(|line| line.strip_prefix("#= ").unwrap_or(line).to_owned() + "\n").collect();
    let config = Config::parse(&all).unwrap();
    assert!(config.tls.ca.is_some() && config.tls.certificate.is_some() && config.tls.key.is_some());
}

#[test]
fn ports_of_servers_are_never_captured() {
    let config = Config::parse("insecure = true\nservers = [\"[::1]:7001\", \"node.example:7002\"]").unwrap();
    let ports = config.excluded_ports();
    assert!(ports.contains(&7001) && ports.contains(&7002) && ports.contains(&20416));
}
