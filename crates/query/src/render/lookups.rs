//! Resolves IDs to names and attributes: where they are stored in ClickHouse, and how they are joined to
//! groups.

use metaflow_schema::{
    ddl::{IDS, RESOURCES},
    enums::{Kind, RESOURCE_KINDS_END},
};

use super::{Layer, Registry, Sql, Writer, text};

/// The table of immutable tag values.
const DICTIONARY: &str = "flow_tag.dictionary";

/// A lookup of an ID's name or attribute.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Lookup {
    pub(super) kind: Sql,
    pub(super) id: Sql,
    /// `None` looks up the name.
    pub(super) attribute: Option<String>,
}

/// The table or view with the names of a kind. `None` means all resource kinds.
pub(crate) fn source_of(kind: Option<Kind>) -> &'static str {
    // Reading the table directly is several times faster than the view.
    if kind.is_none_or(Kind::has_keys) { IDS } else { DICTIONARY }
}

fn source(kind: &Sql) -> &'static str {
    match kind {
        Sql::Integer(number) => source_of(u8::try_from(*number).ok().and_then(Kind::from_number)),
        _ => source_of(None),
    }
}

/// An attribute's value in [`IDS`] or [`RESOURCES`], or an empty string if it is missing. A bare prefix such
/// as `label` yields all labels as a JSON object.
pub(crate) fn attribute_text(name: &str) -> Sql {
    const PAIR: &[&str] = &["k", "v"];
    let (call, attributes) = (Sql::Call, Sql::Column("attributes"));
    let (key, value) = (Sql::Variable("k"), Sql::Variable("v"));
    if !matches!(name, "label" | "annotation" | "env" | "tag") {
        return call("arrayElement", vec![attributes, Sql::text(name)]);
    }
    let begin = format!("{name}.");
    let short = call("substring", vec![key.clone(), Sql::Integer(begin.len() as i128 + 1)]);
    let is_one = Sql::Lambda(PAIR, Box::new(call("startsWith", vec![key, Sql::Text(begin)])));
    let renamed = Sql::Lambda(PAIR, Box::new(Sql::Tuple(vec![short, value])));
    json_text(call("mapApply", vec![renamed, call("mapFilter", vec![is_one, attributes])]))
}

/// An attribute map as a JSON object, or an empty string if the map is empty.
pub(crate) fn json_text(attributes: Sql) -> Sql {
    let call = Sql::Call;
    // ClickHouse escapes `/` as `\/`, which would break searches.
    let json =
        call("replaceAll", vec![call("toJSONString", vec![attributes]), Sql::text(r"\/"), Sql::text("/")]);
    let [nothing, empty] = ["{}", ""].map(|text| Sql::Array(vec![Sql::text(text)]));
    call("transform", vec![json, nothing, empty])
}

/// A query for one array of the IDs, or (kind, ID) pairs, that satisfy a condition.
pub(crate) fn id_set(pairs: bool, source: &'static str, condition: &Sql) -> String {
    let element = if pairs { "(kind, id)" } else { "id" };
    format!("SELECT groupArray({element}) FROM {source} WHERE {}", text(condition))
}

/// A statement that returns the kind, ID and name for these (kind, ID) pairs.
pub(crate) fn names(ids: &[(u8, u64)]) -> String {
    let registry = Registry::default();
    let mut writer = Writer::new(&registry, Layer::Rows);
    writer.raw("SELECT kind, id, shown FROM ");
    writer.raw(IDS);
    writer.raw(" WHERE ");
    let pair = |(kind, id): &(u8, u64)| {
        Sql::Tuple(vec![Sql::Integer(i128::from(*kind)), Sql::Integer(i128::from(*id))])
    };
    let subject = Sql::Tuple(vec![Sql::Column("kind"), Sql::Column("id")]);
    writer.sql(&Sql::In(Box::new(subject), ids.iter().map(pair).collect()));
    writer.out
}

impl Writer<'_> {
    /// Writes `FROM` a subquery of groups, with their lookups joined as `n0`, `n1` and so on.
    ///
    /// Each lookup is a join that keeps the groups in memory and streams the names of the kind past them.
    /// `dictGet` on a dictionary that reads the table costs 30-150 us per group (measured: 16 s for 200,000
    /// groups, against 1 s for the join), and in-memory layouts are stale between reloads.
    pub(super) fn named_groups(&mut self, groups: &Writer<'_>) {
        let registry = self.registry;
        self.raw(" FROM ");
        for (at, lookup) in registry.lookups.iter().enumerate().rev() {
            self.raw("(SELECT g.*, n.name AS ");
            self.alias('n', at);
            self.raw(" FROM ");
            self.lookup_subquery(lookup);
            self.raw(" AS n RIGHT ANY JOIN ");
        }
        self.raw("(");
        self.out.push_str(&groups.out);
        self.raw(")");
        for lookup in &registry.lookups {
            self.raw(" AS g ON ");
            if let Sql::Key(kind) = lookup.kind {
                self.raw("n.kind = g.");
                self.alias('k', kind);
                self.raw(" AND ");
            }
            self.raw("n.id = g.");
            if let Sql::Key(id) = lookup.id {
                self.alias('k', id);
            }
            self.raw(")");
        }
    }

    /// Writes a subquery for the name or attribute of every ID of a kind.
    fn lookup_subquery(&mut self, Lookup { kind, id: _, attribute }: &Lookup) {
        let source = source(kind);
        self.raw("(SELECT kind, id, ");
        match attribute {
            Some(attribute) => {
                self.sql(&attribute_text(attribute));
                self.raw(" AS name");
            }
            // The display name disambiguates resources that share a name.
            None => self.raw(if source == IDS { "shown AS name" } else { "name" }),
        }
        self.raw(" FROM ");
        self.raw(source);
        self.raw(" WHERE kind ");
        match kind {
            Sql::Integer(kind) => {
                self.raw("= ");
                self.number(kind);
            }
            _ => {
                self.raw("< ");
                self.number(RESOURCE_KINDS_END);
            }
        }
        self.raw(")");
    }

    /// Writes a per-row attribute lookup. ClickHouse evaluates the subquery once, although it appears twice,
    /// and finds each row's value by hash. IDs have 32 bits, so kind and ID are packed into one key.
    pub(super) fn attribute_of_row(&mut self, kind: &Sql, id: &Sql, is_kind: &Sql, value: &Sql) {
        let number = |kind: &Sql, id: &Sql| {
            Sql::Infix("+", vec![Sql::Infix("*", vec![kind.clone(), Sql::Integer(1 << 32)]), id.clone()])
        };
        self.raw("transform(");
        self.sql(&number(kind, id));
        for element in [1, 2] {
            self.raw(", tupleElement((SELECT tuple(groupArray(k), groupArray(v)) FROM (SELECT ");
            self.sql(&number(&Sql::Column("kind"), &Sql::Column("id")));
            self.raw(" AS k, ");
            self.sql(value);
            self.raw(" AS v FROM ");
            self.raw(IDS);
            self.raw(" WHERE ");
            self.sql(is_kind);
            self.raw(" AND v != '')), ");
            self.number(element);
            self.raw(")");
        }
        self.raw(", '')");
    }

    /// Filters on attributes before resolving IDs. In a Kubernetes cluster with high pod churn, this is ten
    /// times faster than a condition on [`IDS`].
    pub(super) fn has_attributes(&mut self, kind: &Sql, id: &Sql, is_kind: &Sql, condition: &Sql) {
        if let Sql::Integer(_) = kind {
            self.sql(id);
            self.raw(" IN (SELECT id FROM ");
        } else {
            self.sql(&Sql::Tuple(vec![kind.clone(), id.clone()]));
            self.raw(" IN (SELECT kind, id FROM ");
        }
        self.raw(DICTIONARY);
        self.raw(" WHERE ");
        self.sql(is_kind);
        self.raw(" AND (kind, name) IN (SELECT kind, key FROM ");
        self.raw(RESOURCES);
        self.raw(" FINAL WHERE ");
        self.sql(is_kind);
        self.raw(" AND ");
        self.sql(condition);
        self.raw("))");
    }

    pub(super) fn lookup(&mut self, lookup: &Lookup) {
        match self.registry.lookups.iter().position(|known| known == lookup) {
            Some(at) => self.alias('n', at),
            None => self.raw("''"),
        }
    }
}
