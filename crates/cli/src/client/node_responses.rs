//! Helpers for endpoints that aggregate the responses of all nodes.

use metaflow_api::Unresponsive;
use serde::Serialize;
use serde_json::Value;

use crate::output::{Object, object};

/// Describes the nodes that did not respond, if any.
pub(crate) fn unresponsive_nodes(nodes: &[Unresponsive]) -> Option<String> {
    let reasons: Vec<String> = nodes.iter().map(|node| format!("{}: {}", node.name, node.reason)).collect();
    (!nodes.is_empty()).then(|| format!("some nodes did not respond: {}", reasons.join("; ")))
}

/// A table row with the fields of `data` and these additional cells.
pub(crate) fn row<const N: usize>(data: &impl Serialize, cells: [(&str, &str); N]) -> Object {
    let mut row = object(data);
    row.extend(cells.map(|(name, cell)| (name.to_owned(), Value::from(cell))));
    row
}

/// Formats a fraction as a percentage.
pub(crate) fn percent(share: f64) -> String {
    format!("{:.1} %", share * 100.0)
}

/// Parses a response as the client does.
#[cfg(test)]
pub(crate) fn typed<T: serde::de::DeserializeOwned>(response: &Value) -> T {
    T::deserialize(response).unwrap()
}

#[cfg(test)]
mod tests {
    use metaflow_api::PerNode;
    use serde_json::json;

    use super::*;

    #[test]
    fn unresponsive_nodes_are_reported() {
        let response: PerNode<u8> = typed(&json!({ "nodes": [
            { "name": "n1", "response": 1 },
            { "name": "n2", "error": "it is dead" },
        ]}));
        assert_eq!(response.responses().collect::<Vec<_>>(), [("n1", &1)]);
        let problem = unresponsive_nodes(&response.unresponsive());
        assert_eq!(problem.as_deref(), Some("some nodes did not respond: n2: it is dead"));
        assert_eq!(unresponsive_nodes(&[]), None);
    }
}
