//! Detects HTTP long polls: requests that the server should respond to only when something changes. Their
//! latency does not reflect the server's speed, and a missing response does not mean that the server is hung.
//!
//! Only requests that identify themselves as long polls are detected, because a slow response alone may just
//! be a slow server. `docs/sql.md` has the same list.

/// Whether a request's method and target identify it as a long poll.
pub(crate) fn is_long_poll(method: &str, target: &[u8]) -> bool {
    let end = memchr::memchr(b'?', target).unwrap_or(target.len());
    let (path, query) = (&target[..end], target.get(end + 1..).unwrap_or_default());
    if method == "POST" {
        // The workers of Temporal and Cadence wait for tasks.
        let is_workflow = path.starts_with(b"/temporal.") || path.starts_with(b"/uber.cadence.");
        if is_workflow && memchr::memmem::find(path, b"/Poll").is_some() {
            return true;
        }
        // The Docker API responds to this when a container exits.
        return path.ends_with(b"/wait") && memchr::memmem::find(path, b"/containers/").is_some();
    }
    if method != "GET" {
        return false;
    }
    if query.is_empty() {
        return is_docker_events(path);
    }
    let pairs = || query.split(|byte| *byte == b'&');
    let has = |part: &[u8]| pairs().any(|pair| pair.starts_with(part));
    let is_set = |name: &[u8]| {
        pairs().any(|pair| pair.strip_prefix(name).is_some_and(|value| matches!(value, b"=true" | b"=1")))
    };
    // Kubernetes watches, and Docker and Kubernetes log streams.
    let is_watch = || is_set(b"watch") || is_set(b"follow");
    let is_consul = || has(b"wait=") && has(b"index=");
    let is_socket_io = || has(b"transport=polling");
    let is_couchdb = || path.ends_with(b"/_changes") && (has(b"feed=longpoll") || has(b"feed=continuous"));
    let is_etcd_2 = || path.starts_with(b"/v2/keys/") && has(b"wait=true");
    let is_matrix = || path.starts_with(b"/_matrix/client/") && has(b"timeout=");
    let is_telegram = || path.ends_with(b"/getUpdates") && has(b"timeout=");
    is_watch()
        || is_consul()
        || is_socket_io()
        || is_couchdb()
        || is_etcd_2()
        || is_matrix()
        || is_telegram()
        || is_docker_events(path)
}

/// Whether the path is `/events`, with or without a version prefix such as `/v1.43`.
fn is_docker_events(path: &[u8]) -> bool {
    let version = path.strip_suffix(b"/events");
    version.is_some_and(|version| version.is_empty() || version.starts_with(b"/v1."))
}

/// Returns how many seconds the request explicitly allows the server to take, as in `?timeout=60`, or 0. Such
/// a request may be a long poll or just expected to be slow.
pub(crate) fn time_allowed_s(target: &[u8]) -> u32 {
    const NAMES: [&[u8]; 2] = [b"timeout=", b"wait="];
    let Some(mark) = memchr::memchr(b'?', target) else { return 0 };
    let pairs = target[mark + 1..].split(|byte| *byte == b'&');
    let values = pairs.filter_map(|pair| NAMES.iter().find_map(|name| pair.strip_prefix(*name)));
    values.map(seconds).max().unwrap_or(0)
}

/// Parses `60`, `60s`, `2m` or `60000ms`. Large numbers without a unit are milliseconds. The result is capped
/// at one hour.
fn seconds(value: &[u8]) -> u32 {
    const MILLISECONDS_MIN: u32 = 1_000;
    const HOUR: u32 = 3_600;
    let digits = value.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let number = value[..digits.min(8)].iter().fold(0, |sum, digit| sum * 10 + u32::from(digit - b'0'));
    let seconds = match &value[digits..] {
        b"" if number >= MILLISECONDS_MIN => number / 1_000,
        b"" | b"s" => number,
        b"m" => number.saturating_mul(60),
        b"ms" => number / 1_000,
        _ => 0,
    };
    seconds.min(HOUR)
}

/// Whether an `Accept` header requests an event stream, which makes a long poll of any request but a POST.
pub(crate) fn is_event_stream(accept: &[u8]) -> bool {
    accept.starts_with(b"text/event-stream")
}

/// Whether this response content type is an event stream.
pub(crate) fn is_stream(content_type: &[u8]) -> bool {
    const TYPES: [&[u8]; 5] = [
        b"text/event-stream",
        b"application/x-ndjson",
        b"application/json;stream=",
        b"application/vnd.docker.raw-stream",
        b"application/vnd.docker.multiplexed-stream",
    ];
    TYPES.iter().any(|known| content_type.starts_with(known))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_polls_are_detected() {
        #[track_caller]
        fn check(method: &str, target: &str, expected: bool) {
            assert_eq!(is_long_poll(method, target.as_bytes()), expected, "{method} {target}");
        }
        check("GET", "/v1/health/service/web?passing=1&index=42&wait=60000ms", true);
        check("GET", "/v1/health/service/web?passing=1", false);
        check("GET", "/shop/_changes?since=7&feed=longpoll", true);
        check("GET", "/socket.io/?EIO=4&transport=polling&t=Ox&sid=Zr", true);
        check("GET", "/socket.io/?EIO=4&transport=websocket&t=Ox", false);
        check("POST", "/socket.io/?EIO=4&transport=polling&t=Ox&sid=Zr", false);
        check("GET", "/v2/keys/a?wait=true", true);
        check("GET", "/_matrix/client/v3/sync?since=s7&timeout=30000", true);
        check("GET", "/bot/getUpdates?offset=7&timeout=50", true);
        check("GET", "/api/v1/pods?allowWatchBookmarks=true&watch=true", true);
        check("GET", "/api/v1/pods?watch=false", false);
        check("GET", "/v1.43/events", true);
        check("GET", "/shop/events", false);
        check("POST", "/v1.43/containers/1a/wait?condition=next-exit", true);
        check("GET", "/search?timeout=30s", false);
        check("GET", "/report?wait=2", false);
        check("GET", "/report", false);
    }

    #[test]
    fn allowed_time_is_parsed_from_the_query() {
        #[track_caller]
        fn check(target: &str, expected: u32) {
            assert_eq!(time_allowed_s(target.as_bytes()), expected, "{target}");
        }
        check("/a?timeout=60", 60);
        check("/a?b=1&timeout=30s&wait=2m", 120);
        check("/a?timeout=45000", 45);
        check("/a?timeout=500ms", 0);
        check("/a?timeout=99999999999999", 3_600);
        check("/a?timeout=soon&xtimeout=7", 0);
        check("/a/timeout=60", 0);
    }
}
