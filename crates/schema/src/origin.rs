//! What third-party telemetry says about its source. Batches carry this as one string per row, from which the
//! labeler resolves the row's tags; it is not stored.

use crate::service::Qualifiers;

/// Separates the fields.
const SEPARATOR: char = '\n';
const ORIGIN_FIELDS: usize = 9;
/// Longer values, like those with a separator, cannot name anything and are left out.
const VALUE_BYTES_MAX: usize = 255;

/// The source of a series, log record or span. Empty strings and 0 mean unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Origin<'a> {
    /// The address that the data came from, or the receiver's host name if that is loopback. Empty if the
    /// sender is known to report about something else.
    pub sender: &'a str,
    /// The source's host name or address.
    pub host: &'a str,
    /// The TCP port that the source listens on.
    pub port: u16,
    pub pid: u32,
    pub container_id: &'a str,
    pub pod_uid: &'a str,
    /// Whether the source sent the data itself, so that `sender` applies if `host` is unknown.
    pub is_direct: bool,
    /// The environment and namespace of its service.
    pub qualifiers: Qualifiers<'a>,
}

/// The names that spans give to what no agent may know. They follow the fields of their [`Origin`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct SpanNames<'a> {
    pub pod: &'a str,
    pub pod_namespace: &'a str,
    pub instance: &'a str,
    /// The service on the other side of the request.
    pub peer: &'a str,
    /// Whether that is a database or queue.
    pub is_dependency: bool,
    /// The host name by which a client called it.
    pub peer_host: &'a str,
}

impl<'a> SpanNames<'a> {
    /// Extends an encoded origin.
    pub fn encode(&self, origin: &str) -> String {
        let Self { pod, pod_namespace, instance, peer, is_dependency, peer_host } = *self;
        let [pod, pod_namespace, instance, peer, host] =
            [pod, pod_namespace, instance, peer, peer_host].map(valid);
        format!("{origin}\n{pod}\n{pod_namespace}\n{instance}\n{peer}\n{}\n{host}", u8::from(is_dependency))
    }

    pub fn decode(origin: &'a str) -> Self {
        let mut fields = origin.split(SEPARATOR).skip(ORIGIN_FIELDS);
        let [pod, pod_namespace, instance, peer, dependency, peer_host] =
            [(); 6].map(|()| fields.next().unwrap_or(""));
        Self { pod, pod_namespace, instance, peer, is_dependency: dependency == "1", peer_host }
    }
}

fn valid(text: &str) -> &str {
    if text.len() <= VALUE_BYTES_MAX && !text.contains(SEPARATOR) { text } else { "" }
}

impl<'a> Origin<'a> {
    /// The value of the batch field `origin`. It is never empty.
    pub fn encode(&self) -> String {
        let Self { sender, host, port, pid, container_id, pod_uid, is_direct, qualifiers } = *self;
        let Qualifiers { environment, namespace } = qualifiers;
        let [sender, host, container_id, pod_uid, environment, namespace] =
            [sender, host, container_id, pod_uid, environment, namespace].map(valid);
        let direct = u8::from(is_direct);
        format!(
            "{sender}\n{host}\n{port}\n{pid}\n{container_id}\n{pod_uid}\n{direct}\n{environment}\n{namespace}"
        )
    }

    /// The inverse of [`Self::encode`].
    pub fn decode(text: &'a str) -> Self {
        let mut fields = text.split(SEPARATOR);
        let [sender, host, port, pid, container_id, pod_uid, direct, environment, namespace] =
            [(); ORIGIN_FIELDS].map(|()| fields.next().unwrap_or(""));
        let (port, pid) = (port.parse().unwrap_or(0), pid.parse().unwrap_or(0));
        let qualifiers = Qualifiers { environment, namespace };
        Self { sender, host, port, pid, container_id, pod_uid, is_direct: direct == "1", qualifiers }
    }

    /// Whether the source is on the sender's host: it names either loopback, or no host or pod at all.
    pub fn is_sender(&self) -> bool {
        let is_local = |ip: std::net::IpAddr| ip.to_canonical().is_loopback() || ip.is_unspecified();
        self.pod_uid.is_empty()
            && (self.host.is_empty()
                || self.host.eq_ignore_ascii_case("localhost")
                || self.host.parse().is_ok_and(is_local))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_cannot_shift_the_other_fields() {
        let origin = Origin {
            sender: "::1",
            host: "web",
            port: 80,
            pid: 7,
            container_id: "c",
            pod_uid: "p",
            is_direct: true,
            qualifiers: Qualifiers { environment: "prod", namespace: "shop" },
        };
        assert_eq!(Origin::decode(&origin.encode()), origin);
        let hostile = Origin { host: "a\n1\n2", ..origin };
        assert_eq!(Origin::decode(&hostile.encode()), Origin { host: "", ..origin });
    }
}
