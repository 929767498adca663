//! Validates Grafana's JSON model of a dashboard, and lists what the UI ignores in it.
//!
//! The whole model is stored, so that an export loses nothing. `supported.json` has what the UI implements,
//! and the UI's tests compare it with their code.

mod rows;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use metaflow_actors::metadata::placement::string_hash;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Map, Value};

use super::{CONTENT_BYTES_MAX, Error};

/// Grafana's limit.
const UID_BYTES_MAX: usize = 40;
const TITLE_BYTES_MAX: usize = 200;
/// Each is a query that everyone who opens the dashboard may run.
const TARGETS_MAX: usize = 2_000;
const PANELS_MAX: usize = 1_000;
const VARIABLES_MAX: usize = 50;
/// Bounds on the report: its lines, the panels that each names, and the length of a name.
const LINES_MAX: usize = 50;
const NAMED_MAX: usize = 3;
const NAME_CHARS_MAX: usize = 60;
/// The UI's own paths below `/dashboards`.
const RESERVED_UIDS: [&str; 1] = ["new"];
/// The bundled dashboards have such UIDs.
const BUNDLED_PREFIX: &str = "metaflow-";

static SUPPORTED: LazyLock<Supported> = LazyLock::new(|| {
    serde_json::from_str(include_str!("supported.json")).expect("the tests read this file too")
});

#[derive(Debug)]
pub(crate) struct Parsed {
    pub(crate) uid: String,
    pub(crate) title: String,
    /// Without indentation.
    pub(crate) json: String,
    pub(crate) ignored: Vec<String>,
}

#[derive(Deserialize)]
struct Supported {
    panels: BTreeSet<String>,
    substitutes: BTreeMap<String, String>,
    sources: BTreeSet<String>,
    variables: BTreeSet<String>,
    transformations: BTreeSet<String>,
    matchers: BTreeSet<String>,
    reducers: BTreeSet<String>,
    units: BTreeSet<String>,
    properties: BTreeSet<String>,
    /// The value of a property that the UI behaves like.
    defaults: Map<String, Value>,
    /// Properties that do not change what a panel says.
    styling: BTreeSet<String>,
}

/// Grafana writes `null` for many lists.
type List<T> = Option<Vec<T>>;

/// The structure that the UI relies on. Parsing it from the text gives errors their position.
#[derive(Deserialize)]
#[serde(expecting = "a dashboard")]
struct Model {
    /// Grafana's HTTP API wraps the model.
    dashboard: Option<Box<Model>>,
    uid: Option<String>,
    title: Option<String>,
    panels: List<Panel>,
    templating: Option<Listed<Variable>>,
    annotations: Option<Listed<Value>>,
    links: List<IgnoredAny>,
    rows: List<rows::Row>,
}

#[derive(Deserialize)]
#[serde(expecting = "an object with a list")]
struct Listed<T> {
    list: List<T>,
}

#[derive(Deserialize)]
#[serde(expecting = "a variable")]
struct Variable {
    name: String,
    r#type: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", expecting = "a panel")]
struct Panel {
    r#type: Option<String>,
    title: Option<String>,
    #[serde(rename = "gridPos")]
    _position: Option<BTreeMap<String, Value>>,
    panels: List<Panel>,
    targets: List<Target>,
    field_config: Option<FieldConfig>,
    transformations: List<Transformation>,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", expecting = "a query")]
struct Target {
    expr: Option<String>,
    sql: Option<String>,
    query: Option<Value>,
    #[serde(rename = "legendFormat")]
    _legend: Option<String>,
    #[serde(default)]
    datasource: Value,
    #[serde(default)]
    exemplar: Value,
}

#[derive(Deserialize)]
#[serde(expecting = "an object with defaults and overrides")]
struct FieldConfig {
    defaults: Option<Map<String, Value>>,
    overrides: List<Override>,
}

#[derive(Deserialize)]
#[serde(expecting = "an override")]
struct Override {
    matcher: Property,
    properties: List<Property>,
}

#[derive(Deserialize)]
#[serde(expecting = "an object with an id")]
struct Property {
    id: String,
    #[serde(default)]
    value: Value,
}

#[derive(Deserialize)]
#[serde(expecting = "a transformation")]
struct Transformation {
    id: String,
    #[serde(default)]
    disabled: bool,
}

/// What is ignored, with the titles of the panels that have it.
#[derive(Default)]
struct Report {
    findings: BTreeMap<String, Vec<String>>,
    styling: BTreeSet<String>,
}

pub(crate) fn parse(text: &str) -> Result<Parsed, Error> {
    parse_among(text, &BTreeMap::new())
}

/// `titles` has the stored dashboards by UID, which one without a UID replaces only if it has their title.
pub(crate) fn parse_among(text: &str, titles: &BTreeMap<String, String>) -> Result<Parsed, Error> {
    let invalid = |text: String| Err(Error::Invalid(text));
    if text.len() > CONTENT_BYTES_MAX {
        return invalid(format!("the dashboard exceeds {} MiB", CONTENT_BYTES_MAX >> 20));
    }
    let text = text.trim_start_matches('\u{feff}');
    let mut value: Map<String, Value> = serde_json::from_str(text).map_err(with_position)?;
    let mut model: Model = serde_json::from_str(text).map_err(with_position)?;
    if let (Some(inner), Some(Value::Object(fields))) = (model.dashboard.take(), value.remove("dashboard")) {
        (model, value) = (*inner, fields);
    }
    if value.contains_key("spec") || value.contains_key("elements") {
        return invalid("this is a resource or schema v2: export the dashboard in the classic model".into());
    }
    if model.panels.as_ref().is_none_or(Vec::is_empty)
        && let Some(rows) = model.rows.take()
    {
        let panels = Value::from(rows::panels(rows));
        let converted = List::<Panel>::deserialize(&panels);
        model.panels = converted.map_err(|error| Error::Invalid(format!("in a row: {error:.200}")))?;
        value.remove("rows");
        value.insert("panels".to_owned(), panels);
    }
    let title = model.title.as_deref().unwrap_or_default().trim().to_owned();
    if !(1..=TITLE_BYTES_MAX).contains(&title.len()) {
        return invalid(format!("a dashboard needs a title of 1 to {TITLE_BYTES_MAX} bytes"));
    }
    let uid = model.uid.clone().filter(|uid| !uid.is_empty()).unwrap_or_else(|| uid_of(&title, titles));
    check_uid(&uid)?;
    let ignored = inspect(&model)?;
    value.insert("uid".to_owned(), uid.clone().into());
    Ok(Parsed { uid, title, json: Value::Object(value).to_string(), ignored })
}

fn with_position(error: serde_json::Error) -> Error {
    let (line, column, message) = (error.line(), error.column(), error.to_string());
    let message = message.trim_end_matches(&format!(" at line {line} column {column}"));
    Error::Invalid(format!("line {line}, column {column}: {message:.200}"))
}

/// The title's ASCII words, and a digest of the title unless they identify it.
fn uid_of(title: &str, titles: &BTreeMap<String, String>) -> String {
    let words = title.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let slug = Vec::from_iter(words).join("-").to_ascii_lowercase();
    let plain = format!("{slug:.UID_BYTES_MAX$}");
    let digest = format!("-{:08x}", string_hash(0, title) as u32);
    let distinct =
        format!("{slug:.0$}{digest}", UID_BYTES_MAX - digest.len()).trim_start_matches('-').to_owned();
    let is_whole = title.is_ascii() && plain == slug && !slug.is_empty();
    let is_identified = titles.get(&plain).map_or(is_whole, |holder| holder == title);
    if is_identified && !titles.contains_key(&distinct) { plain } else { distinct }
}

fn check_uid(uid: &str) -> Result<(), Error> {
    let is_plain = uid.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if !is_plain || !(1..=UID_BYTES_MAX).contains(&uid.len()) {
        return Err(Error::Invalid(format!(
            "set a uid of 1 to {UID_BYTES_MAX} ASCII letters, digits, - or _"
        )));
    }
    if uid.starts_with(BUNDLED_PREFIX) || RESERVED_UIDS.contains(&uid) {
        return Err(Error::Invalid(format!(
            "the uid {uid} is reserved for MetaFlow's own pages: set another"
        )));
    }
    Ok(())
}

fn inspect(model: &Model) -> Result<Vec<String>, Error> {
    let outer = model.panels.iter().flatten();
    let panels = Vec::from_iter(outer.flat_map(|it| [it].into_iter().chain(it.panels.iter().flatten())));
    let variables = Vec::from_iter(model.templating.iter().flat_map(|it| it.list.iter().flatten()));
    let targets = panels.iter().flat_map(|panel| &panel.targets).map(Vec::len).sum();
    for (what, count, limit) in [
        ("panels", panels.len(), PANELS_MAX),
        ("queries", targets, TARGETS_MAX),
        ("variables", variables.len(), VARIABLES_MAX),
    ] {
        if count > limit {
            return Err(Error::Invalid(format!("the dashboard has {count} {what}; the limit is {limit}")));
        }
    }
    let mut report = Report::default();
    for Variable { name, r#type } in variables.iter().filter(|it| !SUPPORTED.variables.contains(&it.r#type)) {
        report.add(format!("variables of the type {type}"), name);
    }
    let annotations = model.annotations.iter().flat_map(|it| it.list.iter().flatten());
    for annotation in annotations.filter(|it| !is_set(&it["builtIn"]) && !can_run(it)) {
        let name = annotation["name"].as_str().unwrap_or_default();
        report.add("annotations without PromQL, LogQL or SQL text".to_owned(), name);
    }
    if model.links.as_ref().is_some_and(|links| !links.is_empty()) {
        report.findings.entry("the dashboard's links".to_owned()).or_default();
    }
    panels.into_iter().for_each(|panel| report.panel(panel));
    Ok(report.lines())
}

/// Whether an annotation has a query for one of the node's data sources.
fn can_run(annotation: &Value) -> bool {
    let (source, target) = (annotation["datasource"]["type"].as_str(), &annotation["target"]);
    match source {
        None | Some("prometheus" | "loki" | "datasource") => {
            is_set(&target["expr"]) || is_set(&annotation["expr"])
        }
        Some("metaflow-datasource") => is_set(&target["sql"]),
        Some(_) => false,
    }
}

/// Whether an option differs from being absent.
fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(is_on) => *is_on,
        Value::Number(_) => true,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => fields.values().any(is_set),
    }
}

impl Report {
    fn add(&mut self, what: String, title: &str) {
        let titles = self.findings.entry(what).or_default();
        let title = format!("\"{title:.NAME_CHARS_MAX$}\"");
        if titles.last() != Some(&title) {
            titles.push(title);
        }
    }

    fn panel(&mut self, panel: &Panel) {
        let (kind, title) =
            (panel.r#type.as_deref().unwrap_or("library"), panel.title.as_deref().unwrap_or(""));
        let field = |name: &str| panel.rest.get(name).unwrap_or(&Value::Null);
        let drawn = SUPPORTED.substitutes.get(kind).map_or(kind, String::as_str);
        if !SUPPORTED.panels.contains(drawn) {
            return self.add(format!("panels of the type {kind}"), title);
        }
        if drawn != kind {
            self.add(format!("most options of the panel type {kind}, which is drawn as {drawn}"), title);
        }
        for name in ["timeFrom", "timeShift", "links", "alert"] {
            if is_set(field(name)) {
                self.add(format!("the panel option {name}"), title);
            }
        }
        let options = field("options");
        if kind == "text" && options["mode"] == "html" {
            self.add("HTML, which is shown without its tags".to_owned(), title);
        }
        if kind == "heatmap" && options["calculate"] == true {
            self.add("the heat map option calculate".to_owned(), title);
        }
        let calcs = [&options["reduceOptions"]["calcs"], &options["legend"]["calcs"]];
        for name in calcs.into_iter().filter_map(Value::as_array).flatten().filter_map(Value::as_str) {
            if !SUPPORTED.reducers.contains(name) {
                self.add(format!("the calculation {name}"), title);
            }
        }
        for target in panel.targets.iter().flatten().filter(|_| !matches!(kind, "row" | "text")) {
            self.target(target, field("datasource"), title);
        }
        let is_sql = panel.targets.iter().flatten().all(|target| target.sql.is_some());
        for Transformation { id, disabled } in panel.transformations.iter().flatten() {
            let applies_to_series = id == "renameByRegex" || (is_sql && id == "filterFieldsByName");
            let applies = SUPPORTED.transformations.contains(id) && (drawn == "table" || applies_to_series);
            if !disabled && !applies {
                self.add(format!("the transformation {id}"), title);
            }
        }
        panel.field_config.iter().for_each(|config| self.field_config(config, title));
    }

    fn target(&mut self, target: &Target, inherited: &Value, title: &str) {
        match target.datasource["type"].as_str().or_else(|| inherited["type"].as_str()) {
            Some(source) if !SUPPORTED.sources.contains(source) => {
                self.add(format!("queries of the data source {source}"), title);
            }
            source
                if target.expr.is_none()
                    && target.sql.is_none()
                    && (source != Some("tempo") || target.query.is_none()) =>
            {
                self.add("queries without PromQL, LogQL, TraceQL or SQL text".to_owned(), title);
            }
            _ if target.exemplar == true => self.add("exemplars".to_owned(), title),
            _ => {}
        }
    }

    fn field_config(&mut self, FieldConfig { defaults, overrides }: &FieldConfig, title: &str) {
        for (name, value) in defaults.iter().flatten() {
            match value.as_object().filter(|_| name == "custom") {
                Some(custom) => {
                    custom.iter().for_each(|(name, it)| self.property(&format!("custom.{name}"), it, title))
                }
                None => self.property(name, value, title),
            }
        }
        for Override { matcher, properties } in overrides.iter().flatten() {
            if !SUPPORTED.matchers.contains(&matcher.id) {
                self.add(format!("overrides with the matcher {}", matcher.id), title);
            }
            properties.iter().flatten().for_each(|Property { id, value }| self.property(id, value, title));
        }
    }

    fn property(&mut self, name: &str, value: &Value, title: &str) {
        if !is_set(value) || SUPPORTED.defaults.get(name) == Some(value) {
            return;
        }
        let is_custom = |unit: &str| unit.starts_with("suffix:") || unit.starts_with("prefix:");
        match value.as_str().filter(|_| name == "unit") {
            Some(unit) if !SUPPORTED.units.contains(unit) && !is_custom(unit) => {
                self.add(format!("the unit {unit}, which is shown as a suffix"), title);
            }
            _ if SUPPORTED.properties.contains(name) => {}
            _ if SUPPORTED.styling.contains(name) => {
                self.styling.insert(name.trim_start_matches("custom.").to_owned());
            }
            _ => self.add(format!("the field option {name}"), title),
        }
    }

    fn lines(self) -> Vec<String> {
        let more =
            |count: usize, limit: usize| (count > limit).then(|| format!("and {} more", count - limit));
        let line = |(what, titles): (&String, &Vec<String>)| {
            let named =
                Vec::from_iter(titles.iter().take(NAMED_MAX).cloned().chain(more(titles.len(), NAMED_MAX)));
            format!("{what:.200}{}{}", if named.is_empty() { "" } else { ": " }, named.join(", "))
        };
        let styling = Vec::from_iter(self.styling).join(", ");
        let lines =
            self.findings.iter().take(LINES_MAX).map(line).chain(more(self.findings.len(), LINES_MAX));
        lines.chain((!styling.is_empty()).then(|| format!("styling: {styling}"))).collect()
    }
}
