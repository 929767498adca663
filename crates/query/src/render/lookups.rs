//! Resolves IDs to names and attributes: where they are stored in ClickHouse, and how they are added to
//! groups.

use metaflow_schema::{
    ddl::{IDS, RESOURCES},
    enums::{Kind, RESOURCE_KINDS_END},
    epochs::{SHORT_LIVED_KINDS, UsedSince},
    names::{self, BY_PRIMARY_KEY, Compared, Criterion, DICTIONARY},
};

use super::{Registry, Sql, Writer, alias, aliased, aliases, commas, position, text};

/// A lookup of an ID's name or attribute.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Lookup {
    pub(crate) kind: Sql,
    pub(crate) id: Sql,
    /// `None` looks up the name.
    pub(crate) attribute: Option<String>,
}

/// The table or view with all names of a kind.
pub(crate) fn source_of(kind: Kind) -> &'static str {
    // Reading the table directly is several times faster than the view.
    if kind.has_keys() { IDS } else { DICTIONARY }
}

impl Lookup {
    /// Whether the result may be in [`RESOURCES`].
    fn has_keys(&self) -> bool {
        let Sql::Integer(number) = self.kind else { return true };
        u8::try_from(number).ok().and_then(Kind::from_number).is_none_or(Kind::has_keys)
    }

    fn packed_id(&self) -> Sql {
        packed(&self.kind, &self.id)
    }

    /// The result, as an expression on [`IDS`].
    fn value(&self) -> Sql {
        // The display name disambiguates resources that share a name.
        self.attribute.as_deref().map_or(Sql::Column("shown"), attribute_text)
    }
}

/// A condition on `kind` for the kinds that `kind` may evaluate to. Containers and pods outnumber all other
/// resources, but no tag of several kinds refers to a container, and no service is a pod.
pub(crate) fn possible_kinds(kind: &Sql) -> Sql {
    let excluded: &[Kind] = match kind {
        Sql::Integer(_) => return Sql::Column("kind").equals(kind.clone()),
        _ if may_be_short_lived(kind) => &[Kind::Container],
        _ => &[Kind::Container, Kind::Pod],
    };
    let end = Sql::Infix("<", vec![Sql::Column("kind"), Sql::Integer(RESOURCE_KINDS_END.into())]);
    let excluded = excluded.iter().map(|kind| Sql::Column("kind").not_equals(Sql::Integer(*kind as i128)));
    Sql::all([end].into_iter().chain(excluded).collect())
}

/// Whether `kind` may evaluate to one of the [`SHORT_LIVED_KINDS`].
pub(crate) fn may_be_short_lived(kind: &Sql) -> bool {
    match kind {
        Sql::Integer(number) => SHORT_LIVED_KINDS.iter().any(|kind| *kind as i128 == *number),
        Sql::Column(name) => !name.contains("_service_type"),
        _ => true,
    }
}

/// A condition that the attributes of a dictionary row's resource satisfy a condition. With high pod churn,
/// this is ten times faster than a condition on [`IDS`].
pub(crate) fn has_attributes(on_kind: &Sql, since: Option<UsedSince>, condition: &Sql) -> Sql {
    let (on_kind, condition) = (text(on_kind), text(condition));
    if let Some(since) = since {
        return Sql::Rendered(names::search_used(&on_kind, since, Criterion::Attributes(&condition)));
    }
    Sql::Rendered(format!(
        "{on_kind} AND (kind, name) IN (SELECT kind, key FROM {RESOURCES} FINAL WHERE {on_kind} AND \
         {condition})"
    ))
}

/// A condition that a dictionary row's resource has a matching name; see [`names::keys`].
pub(crate) fn has_name(on_kind: Sql, on_name: &Sql, candidates: &Sql, compared: Compared) -> Sql {
    let keys = names::keys(&text(&on_kind), &text(on_name), &text(candidates), compared);
    Sql::all(vec![on_kind, Sql::Rendered(format!("(kind, name) IN ({keys})"))])
}

/// Like [`has_name`], for a condition that any name may satisfy.
pub(crate) fn matches_name(on_kind: Sql, since: Option<UsedSince>, on_name: &Sql) -> Sql {
    if let Some(since) = since {
        return Sql::Rendered(names::search_used(&text(&on_kind), since, Criterion::Name(&text(on_name))));
    }
    let candidates = Sql::any(vec![on_name.clone(), Sql::Rendered(names::may_be_shared())]);
    has_name(on_kind, on_name, &candidates, Compared::NameOrDisplayName)
}

/// A kind and an ID, which has 32 bits, as one number.
fn packed(kind: &Sql, id: &Sql) -> Sql {
    Sql::Infix("+", vec![Sql::Infix("*", vec![kind.clone(), Sql::Integer(1 << 32)]), id.clone()])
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

/// A query for one array of the IDs, or (kind, ID) pairs, whose dictionary rows satisfy a condition.
pub(crate) fn id_set(pairs: bool, condition: &Sql) -> String {
    let element = if pairs { "(kind, id)" } else { "id" };
    format!("SELECT groupArray({element}) FROM {DICTIONARY} WHERE {}", text(condition))
}

/// The condition that an ID, or a (kind, ID) pair, is among the dictionary rows that satisfy a condition.
/// Those may be millions, which are too many for an [`id_set`].
pub(crate) fn search(subject: Sql, condition: &Sql) -> Sql {
    let columns = if matches!(subject, Sql::Tuple(_)) { "kind, id" } else { "id" };
    let ids = format!("SELECT {columns} FROM {DICTIONARY} WHERE {}", text(condition));
    Sql::InDictionary { subject: Box::new(subject), ids }
}

/// A statement for the [`crate::names::NameRow`]s of the dictionary that satisfy a condition.
pub(crate) fn dictionary_entries(condition: &Sql) -> String {
    format!("SELECT kind, name, id, '' FROM {DICTIONARY} WHERE {} {BY_PRIMARY_KEY}", text(condition))
}

/// The same for resources.
pub(crate) fn resources(condition: &Sql) -> String {
    let shown = format!("if(name = '', key, {})", names::display_name());
    format!(
        "SELECT kind, key, version, {shown} FROM {RESOURCES} WHERE ({}) {BY_PRIMARY_KEY}",
        text(condition)
    )
}

impl Writer<'_> {
    /// A query for the rows of a subquery of groups, with the results of their lookups as `n0`, `n1` and so
    /// on. The groups' columns are the keys and the partial aggregates in the registry.
    ///
    /// The groups are collected in a scalar subquery, so that their IDs are known when the names are read,
    /// and one read by primary key serves all lookups. A join would scan the names of the whole kind,
    /// ClickHouse analyzes a materialized CTE again for each reference, and `dictGet` runs a query per block.
    pub(super) fn named_groups(self, groups: &str) -> String {
        let Registry { keys, aggregates, lookups, omits_names, .. } = self.registry;
        if lookups.is_empty() {
            return groups.to_owned();
        }
        if *omits_names {
            return self.with_lookups(groups, |lookup| Sql::Call("toString", vec![lookup.id.clone()]));
        }
        let columns = || aliases('k', keys.len()).chain(aliases('a', aggregates.len()));
        let cells =
            columns().zip(1..).map(|(column, at)| format!("tupleElement(one_group, {at}) AS {column}"));
        let (names, values) = self.names_of_groups();
        let name = |lookup: &Lookup| {
            let array = |at: usize| Sql::Variable("all_names").element(at as i128 + 1);
            let value = values.iter().position(|value| *value == lookup.value()).unwrap_or_default();
            self.sql(&Sql::Call(
                "transform",
                vec![lookup.packed_id(), array(0), array(value + 1), Sql::text("")],
            ))
        };
        format!(
            "WITH (SELECT groupArray(tuple({})) FROM ({groups})) AS all_groups, ({names}) AS all_names \
             SELECT {} FROM (SELECT arrayJoin(all_groups) AS one_group)",
            commas(columns()),
            commas(cells.chain(aliased('n', lookups.iter().map(name)))),
        )
    }

    /// Like [`Self::named_groups`], for any number of rows. They are streamed, and ClickHouse can apply an
    /// outer query's filter to them, but all names that they could have are read.
    pub(super) fn named_rows(self, rows: &str) -> String {
        if self.registry.omits_names {
            return self.named_groups(rows);
        }
        let since = self.registry.used_since;
        self.with_lookups(rows, |lookup| {
            let parts =
                [lookup.kind.clone(), lookup.id.clone(), possible_kinds(&lookup.kind), lookup.value()];
            let [kind, id, is_kind, value] = parts.map(Box::new);
            Sql::AttributeOfRow { kind, id, is_kind, value, since }
        })
    }

    fn with_lookups(self, rows: &str, result: impl Fn(&Lookup) -> Sql) -> String {
        let results = aliased('n', self.registry.lookups.iter().map(|lookup| self.sql(&result(lookup))));
        format!("SELECT {} FROM ({rows})", commas(std::iter::once("*".to_owned()).chain(results)))
    }

    /// A query for a tuple of arrays: the [`packed`] IDs in `all_groups`, and each of the returned values for
    /// them.
    fn names_of_groups(self) -> (String, Vec<Sql>) {
        let lookups = &self.registry.lookups;
        let of_group = |part: &Sql| match part {
            Sql::Key(at) => Sql::Variable("one_group").element(*at as i128 + 1),
            constant => constant.clone(),
        };
        let (mut pairs, mut values) = (vec![], vec![]);
        for lookup in lookups {
            position(&mut pairs, Sql::Tuple(vec![of_group(&lookup.kind), of_group(&lookup.id)]));
            position(&mut values, lookup.value());
        }
        let condition = format!(
            "(kind, id) IN (SELECT arrayJoin({}) FROM (SELECT arrayJoin(all_groups) AS one_group))",
            text(&Sql::Array(pairs))
        );
        let arrays = [packed(&Sql::Column("kind"), &Sql::Column("id"))].into_iter().chain(values.clone());
        let arrays = text(&Sql::Tuple(arrays.map(|value| Sql::Call("groupArray", vec![value])).collect()));
        let is_pod = |it: &Lookup| match &it.kind {
            Sql::Key(at) => self.registry.keys.get(*at).is_some_and(may_be_short_lived),
            kind => may_be_short_lived(kind),
        };
        let names = if self.registry.may_have_many_pods && lookups.iter().any(is_pod) {
            names::of_many_ids(&arrays, &condition)
        } else if lookups.iter().any(Lookup::has_keys) {
            names::of_ids(&arrays, &condition)
        } else {
            format!(
                "SELECT {arrays} FROM (SELECT kind, id, name AS shown FROM {DICTIONARY} WHERE {condition})"
            )
        };
        (names, values)
    }

    /// A per-row attribute lookup. ClickHouse evaluates the subquery once, although it appears twice, and
    /// finds each row's value by hash.
    pub(super) fn attribute_of_row(
        self,
        kind: &Sql,
        id: &Sql,
        is_kind: &Sql,
        value: &Sql,
        since: Option<UsedSince>,
    ) -> String {
        let source = match since.filter(|_| may_be_short_lived(kind)) {
            Some(since) => &format!("({})", names::of_used_ids(&text(is_kind), since)),
            None => IDS,
        };
        let arrays = format!(
            "(SELECT tuple(groupArray(k), groupArray(v)) FROM (SELECT {} AS k, {} AS v FROM {source} \
             WHERE {} AND v != ''))",
            self.sql(&packed(&Sql::Column("kind"), &Sql::Column("id"))),
            self.sql(value),
            self.sql(is_kind),
        );
        let key = self.sql(&packed(kind, id));
        format!("transform({key}, tupleElement({arrays}, 1), tupleElement({arrays}, 2), '')")
    }

    pub(super) fn lookup(self, lookup: &Lookup) -> String {
        let at = self.registry.lookups.iter().position(|known| known == lookup);
        at.map_or_else(|| "''".to_owned(), |at| alias('n', at))
    }
}
