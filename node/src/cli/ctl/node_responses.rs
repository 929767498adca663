//! Helpers for endpoints that aggregate the responses of all nodes.

use serde_json::Value;

use super::{Client, Failure, output::Object};

/// Requests an endpoint, omitting parameters without a value.
pub(super) async fn fetch(
    client: &Client,
    path: &str,
    parameters: &[(&str, Option<String>)],
) -> Result<Value, Failure> {
    client.get(&format!("{path}{}", query(parameters))).await
}

fn query(parameters: &[(&str, Option<String>)]) -> String {
    let given = parameters.iter().filter_map(|(name, value)| Some((*name, value.as_ref()?)));
    // The base URL is irrelevant, because only the query string is used.
    match reqwest::Url::parse_with_params("http://node/", given) {
        Ok(url) => url
            .query()
            .filter(|query| !query.is_empty())
            .map_or_else(String::new, |query| format!("?{query}")),
        Err(_) => String::new(),
    }
}

/// The responses of all nodes, and a message if any did not respond.
pub(super) struct NodeResponses {
    /// Each node's response, with the node's name added as `node`.
    pub(super) responses: Vec<Object>,
    pub(super) problem: Option<String>,
}

/// Splits an aggregated response by node.
pub(super) fn nodes(aggregated: &Value) -> NodeResponses {
    let mut responses = Vec::new();
    let mut silent = Vec::new();
    for node in aggregated["nodes"].as_array().into_iter().flatten() {
        let name = text(node, "name");
        match node["answer"].as_object() {
            Some(answer) => {
                let mut answer = answer.clone();
                answer.insert("node".to_owned(), name.into());
                responses.push(answer);
            }
            None if node["answer"].is_null() => {
                silent.push(format!("{name}: {}", text(node, "unanswered")));
            }
            // A string response does not fit into a table.
            None => {}
        }
    }
    NodeResponses { responses, problem: problem(silent) }
}

/// Describes the nodes that did not respond, if any.
pub(super) fn unresponsive_nodes(aggregated: &Value) -> Option<String> {
    let silent = aggregated["unanswered"].as_array().into_iter().flatten();
    problem(silent.map(|node| format!("{}: {}", text(node, "name"), text(node, "reason"))).collect())
}

fn problem(silent: Vec<String>) -> Option<String> {
    (!silent.is_empty()).then(|| format!("some nodes did not respond: {}", silent.join("; ")))
}

/// The objects in a JSON array.
pub(super) fn objects(value: &Value) -> Vec<Object> {
    value.as_array().into_iter().flatten().filter_map(Value::as_object).cloned().collect()
}

/// A string field of a response, or an empty string if it is missing.
pub(super) fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or_default()
}

/// Formats a fraction as a percentage.
pub(super) fn percent(share: &Value) -> String {
    share.as_f64().map_or_else(String::new, |share| format!("{:.1} %", share * 100.0))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parameters_are_encoded_and_unset_ones_omitted() {
        let value = Some("a b&c/é".to_owned());
        assert_eq!(query(&[("x", None), ("name", value)]), "?name=a+b%26c%2F%C3%A9");
        assert_eq!(query(&[("x", None)]), "");
    }

    #[test]
    fn unresponsive_nodes_are_reported() {
        let aggregated = json!({ "nodes": [
            { "name": "n1", "answer": { "a": 1 } },
            { "name": "n2", "unanswered": "it is dead" },
            { "name": "n3", "answer": "a text" },
        ]});
        let NodeResponses { responses, problem } = nodes(&aggregated);
        assert_eq!((responses.len(), responses[0]["node"].as_str()), (1, Some("n1")));
        assert_eq!(problem.as_deref(), Some("some nodes did not respond: n2: it is dead"));
        assert_eq!(unresponsive_nodes(&json!({ "unanswered": [] })), None);
        let aggregated = json!({ "unanswered": [{ "name": "n3", "reason": "slow" }] });
        assert!(unresponsive_nodes(&aggregated).unwrap().ends_with("n3: slow"));
    }
}
