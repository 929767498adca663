//! A request and its response in the protocol of its service, and the endpoint that an agent makes of them.

use metaflow_schema::enums::L7Protocol;

use super::{Outcome, Request};
use crate::fleet::size::{WORDS, listener, service_name};

/// For each endpoint of a service: its subject, HTTP method and Redis command.
const ENDPOINTS: [(&str, &str, &str); 10] = [
    ("items", "GET", "GET"),
    ("search", "GET", "EXISTS"),
    ("orders", "POST", "INCR"),
    ("users", "GET", "TTL"),
    ("carts", "PUT", "HGETALL"),
    ("prices", "GET", "SMEMBERS"),
    ("events", "POST", "LLEN"),
    ("offers", "GET", "DEL"),
    ("sessions", "DELETE", "ZCARD"),
    ("reviews", "PATCH", "STRLEN"),
];

impl Request {
    /// Its table, topic, or the like.
    pub(in crate::fleet) fn subject(&self) -> &'static str {
        ENDPOINTS[self.endpoint].0
    }

    pub(in crate::fleet) fn method(&self) -> &'static str {
        ENDPOINTS[self.endpoint].1
    }

    pub(in crate::fleet) fn endpoint_name(&self) -> String {
        let (subject, method, command) = ENDPOINTS[self.endpoint];
        match listener(self.service).0 {
            L7Protocol::PostgreSql if method == "GET" => format!("SELECT {subject}"),
            L7Protocol::PostgreSql => format!("UPDATE {subject}"),
            L7Protocol::Redis => command.to_owned(),
            L7Protocol::Kafka => format!("Produce {subject}"),
            L7Protocol::Dns => format!("{subject}.internal"),
            _ => self.path_of("*"),
        }
    }

    /// The name of the span that consumes its message.
    pub(in crate::fleet) fn consumer_endpoint_name(&self) -> String {
        format!("process {}", self.subject())
    }

    pub(in crate::fleet) fn path(&self) -> String {
        self.path_of(&self.item().to_string())
    }

    pub(in crate::fleet) fn http_status(&self) -> (u16, &'static str) {
        self.by_outcome([(200, "OK"), (404, "Not Found"), (500, "Internal Server Error")])
    }

    /// What the client sends, and what the server responds.
    pub(super) fn messages(&self) -> [Vec<u8>; 2] {
        match listener(self.service).0 {
            L7Protocol::PostgreSql => self.postgresql(),
            L7Protocol::Redis => self.redis(),
            L7Protocol::Kafka => self.kafka(),
            L7Protocol::Dns => self.dns(),
            _ => self.http(),
        }
    }

    fn item(&self) -> u32 {
        (self.id % 1_000_000) as u32
    }

    fn by_outcome<T>(&self, [success, client_error, server_error]: [T; 3]) -> T {
        match self.outcome {
            Outcome::Success => success,
            Outcome::ClientError => client_error,
            Outcome::ServerError => server_error,
        }
    }

    /// Each service has paths of its own. They spell its number in letters, which agents do not take for IDs.
    fn path_of(&self, item: &str) -> String {
        let word = WORDS[self.service as usize % WORDS.len()];
        let letters: String =
            self.service.to_string().bytes().map(|digit| char::from(digit - b'0' + b'g')).collect();
        let collection = format!("/{word}-{letters}/{}", self.subject());
        if self.endpoint.is_multiple_of(2) { format!("{collection}/{item}") } else { collection }
    }

    fn http(&self) -> [Vec<u8>; 2] {
        let trace =
            self.trace_id.map(|id| format!("traceparent: 00-{id:032x}-{:016x}-01\r\n", self.span_id()));
        let request = format!(
            "{} {} HTTP/1.1\r\nHost: {}\r\nUser-Agent: Go-http-client/1.1\r\n{}Content-Length: 0\r\n\r\n",
            self.method(),
            self.path(),
            service_name(self.service),
            trace.unwrap_or_default()
        );
        let (code, reason) = self.http_status();
        let body = " ".repeat(20 + (self.id % 380) as usize);
        let response = format!("HTTP/1.1 {code} {reason}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        [request, response].map(String::into_bytes)
    }

    fn postgresql(&self) -> [Vec<u8>; 2] {
        let message = |kind: u8, text: &str| {
            [&[kind][..], &(text.len() as u32 + 4).to_be_bytes(), text.as_bytes()].concat()
        };
        let (verb, target) = match self.method() {
            "GET" => ("SELECT", format!("* FROM {}", self.subject())),
            _ => ("UPDATE", format!("{} SET seen = true", self.subject())),
        };
        let result = match self.by_outcome([None, Some("42P01"), Some("XX000")]) {
            None => message(b'C', &format!("{verb} 1\0")),
            Some(state) => message(b'E', &format!("SERROR\0C{state}\0Mfailed\0\0")),
        };
        let query = message(b'Q', &format!("{verb} {target} WHERE id = {}\0", self.item()));
        [query, [result, message(b'Z', "I")].concat()]
    }

    fn redis(&self) -> [Vec<u8>; 2] {
        let (subject, _, command) = ENDPOINTS[self.endpoint];
        let key = format!("{subject}:{}", self.item());
        let request = format!("*2\r\n${}\r\n{command}\r\n${}\r\n{key}\r\n", command.len(), key.len());
        let response = self.by_outcome([
            ":1\r\n",
            "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n",
            "-LOADING Redis is loading the dataset in memory\r\n",
        ]);
        [request.into_bytes(), response.into()]
    }

    /// `Produce` in version 3, to one partition and without records.
    fn kafka(&self) -> [Vec<u8>; 2] {
        const API: &[u8] = b"\0\0\0\x03";
        // The client ID, no transaction, one acknowledgment, and a timeout of 30 seconds.
        const OPTIONS: &[u8] = b"\0\x04shop\xff\xff\0\x01\0\0\x75\x30";
        const ONE: &[u8] = b"\0\0\0\x01";
        let (id, topic) = (self.item().to_be_bytes(), self.subject().as_bytes());
        let partition = [ONE, &[0, topic.len() as u8], topic, ONE, &[0; 4]].concat();
        let error_code = self.by_outcome([0, 3, 56]);
        let request = [API, &id, OPTIONS, &partition, &[0; 4]].concat();
        let response = [&id[..], &partition, &[0, error_code], &[0; 20]].concat();
        [request, response].map(|body| [&(body.len() as u32).to_be_bytes()[..], &body].concat())
    }

    /// The lookup of an address over TCP.
    fn dns(&self) -> [Vec<u8>; 2] {
        // The flags, and the numbers of records in each section.
        const QUERY: &[u8] = b"\x01\0\0\x01\0\0\0\0\0\0";
        const RESPONSE: &[u8] = b"\x81\x80\0\x01\0\x01\0\0\0\0";
        const ANSWER: &[u8] = b"\xc0\x0c\0\x01\0\x01\0\0\0\x3c\0\x04\x0a\0\0\x01";
        let (id, label) = ((self.id as u16).to_be_bytes(), self.subject().as_bytes());
        let question = [&[label.len() as u8][..], label, b"\x08internal\0\0\x01\0\x01"].concat();
        [[&id[..], QUERY, &question].concat(), [&id[..], RESPONSE, &question, ANSWER].concat()]
            .map(|body| [&(body.len() as u16).to_be_bytes()[..], &body].concat())
    }
}
