//! The endpoints and types of the HTTP API, from its OpenAPI document.

use serde_json::Value;

use super::{link, page, prose, table};

/// Renders an OpenAPI document. `introduction` is Markdown, including the title.
pub fn render(introduction: &str, document: &Value) -> String {
    let operations = || {
        entries(&document["paths"]).flat_map(|(path, methods)| {
            entries(methods).map(move |(method, it)| (format!("{} {path}", method.to_uppercase()), it))
        })
    };
    let index = operations().map(|(title, operation)| [link(&title), text(&operation["summary"])]);
    let mut blocks =
        vec![introduction.to_owned(), "## Endpoints".to_owned(), table(["Endpoint", "Description"], index)];
    for (title, operation) in operations() {
        let parameters = items(&operation["parameters"]).map(|parameter| {
            let required = if parameter["required"] == true { ", required" } else { "" };
            let kind = type_name(&parameter["schema"]).replace(" or null", "") + required;
            [format!("`{}`", text(&parameter["name"])), kind, text(&parameter["description"])]
        });
        blocks.extend([
            format!("### {title}"),
            text(&operation["summary"]),
            table(["Parameter", "Type", "Description"], parameters),
        ]);
        for (label, body) in
            [("Body", &operation["requestBody"]), ("Response", &operation["responses"]["2XX"])]
        {
            for (media_type, content) in entries(&body["content"]) {
                let schema = &content["schema"];
                blocks.extend([
                    format!("{label} (`{media_type}`): {}", type_name(schema)),
                    field_table(schema),
                ]);
            }
        }
    }
    blocks.push("## Types".to_owned());
    for (name, schema) in entries(&document["components"]["schemas"]) {
        blocks.extend([format!("### {name}"), text(&schema["description"])]);
        let variants: Vec<_> = items(&schema["oneOf"]).map(|it| [inline(it), description(it)]).collect();
        blocks.push(match field_table(schema) {
            _ if !variants.is_empty() => table(["One of", "Description"], variants),
            fields if fields.is_empty() => format!("Type: {}", type_name(schema)),
            fields => fields,
        });
    }
    page("crates/api", &blocks)
}

fn field_table(schema: &Value) -> String {
    table(["Field", "Type", "Description"], fields("", schema))
}

/// The fields of an object. Those of nested anonymous objects are listed by their paths.
fn fields(prefix: &str, schema: &Value) -> Vec<[String; 3]> {
    let mut rows = Vec::new();
    for part in items(&schema["allOf"]).chain(items(&schema["oneOf"])) {
        if part["$ref"].is_string() && schema["allOf"].is_array() {
            rows.push([format!("`{prefix}*`"), type_name(part), "All fields of this type.".to_owned()]);
        }
        rows.extend(fields(prefix, part));
    }
    if let Some(item) = schema.get("items") {
        rows.extend(fields(&format!("{}[].", prefix.trim_end_matches('.')), item));
    }
    for (name, field) in entries(&schema["properties"]) {
        let required = if items(&schema["required"]).any(|it| it == name) { ", required" } else { "" };
        rows.push([format!("`{prefix}{name}`"), type_name(field) + required, description(field)]);
        rows.extend(fields(&format!("{prefix}{name}."), field));
    }
    rows
}

/// A type with its fields on one line.
fn inline(schema: &Value) -> String {
    let fields: Vec<_> =
        entries(&schema["properties"]).map(|(name, field)| format!("`{name}`: {}", inline(field))).collect();
    if fields.is_empty() { type_name(schema) } else { format!("{{ {} }}", fields.join(", ")) }
}

fn type_name(schema: &Value) -> String {
    if let Some((_, name)) = schema["$ref"].as_str().and_then(|path| path.rsplit_once('/')) {
        return link(name);
    }
    if schema["enum"].is_array() {
        return items(&schema["enum"]).map(|value| format!("`{value}`")).collect::<Vec<_>>().join(" or ");
    }
    let kinds = items(&schema["type"]).chain([&schema["type"]]).filter_map(Value::as_str);
    let names = kinds.map(|kind| match kind {
        "array" if schema["prefixItems"].is_array() => {
            format!("\\[{}\\]", items(&schema["prefixItems"]).map(type_name).collect::<Vec<_>>().join(", "))
        }
        "array" => format!("array of {}", type_name(&schema["items"])),
        "object" if schema["additionalProperties"].is_object() => {
            format!("map of {}", type_name(&schema["additionalProperties"]))
        }
        other => other.to_owned(),
    });
    let mut names: Vec<_> = names.chain(items(&schema["oneOf"]).map(type_name)).collect();
    names.sort_by_key(|name| name == "null");
    match names.join(" or ") {
        _ if schema["allOf"].is_array() => "object".to_owned(),
        name if name.is_empty() => "any".to_owned(),
        name => name,
    }
}

/// An optional reference has its description on one of its alternatives.
fn description(schema: &Value) -> String {
    let mut candidates = std::iter::once(schema).chain(items(&schema["oneOf"]));
    candidates.find_map(|it| it.get("description")).map(text).unwrap_or_default()
}

fn text(value: &Value) -> String {
    prose(value.as_str().unwrap_or_default()).replace("`None`", "`null`")
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}
