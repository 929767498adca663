//! Compares a tag or number with literals.
//!
//! A tag value is translated to a set of IDs, because one value may have several.

use std::net::{IpAddr, Ipv6Addr};

use metaflow_schema::{
    catalog::TagValue,
    enums::{EnumValue, Kind},
    epochs::{SHORT_LIVED_KINDS, UsedSince},
    names,
    tables::LOGS,
};

use super::text_index;
use crate::{
    clock::Clock,
    error::{Error, Position, clip},
    plan::{attribute::Owner, budget::Budget, range::seconds, tag},
    render::{Sql, attribute_text, has_name, matches_name, may_be_short_lived, possible_kinds, search},
    selection::{Expr, ExprKind, Literal, Operator, Relation},
};

/// Maximum pattern length. ClickHouse compiles patterns at query time.
const PATTERN_BYTES_MAX: usize = 1_024;

/// The qualifiers at the end of a display name, which may themselves contain parentheses.
const QUALIFIERS: &str = r" \(([^()]|\([^()]*\))*\)$";

/// Whether a comparison also holds for a resource's name without its qualifiers.
pub(crate) fn has_plain_names(tag: &TagValue, Relation { operator, .. }: &Relation) -> bool {
    let is_resource = match tag {
        TagValue::Name { kind, .. } => kind.has_keys(),
        TagValue::TypedName { .. } => true,
        _ => false,
    };
    is_resource && (*operator == Operator::Equal || operator.is_pattern())
}

/// A comparison that holds if any of the values matches.
pub(crate) struct Comparison<'a> {
    operator: Operator,
    values: Vec<(&'a Literal, Position)>,
    clock: &'a Clock,
    budget: &'a Budget,
    used_since: Option<UsedSince>,
}

impl<'a> Comparison<'a> {
    /// Fails unless all values are literals.
    pub(crate) fn new(relation: &'a Relation, clock: &'a Clock, budget: &'a Budget) -> Result<Self, Error> {
        let literal = |Expr { kind, position }: &'a Expr| match kind {
            ExprKind::Literal(Literal::Float(number)) if !number.is_finite() => {
                Err(Error::at(*position, "expected a finite number"))
            }
            ExprKind::Literal(literal) => Ok((literal, *position)),
            _ => Err(Error::at(*position, "expected a literal value").hint(
                "put strings in single quotes; a tag can only be compared with values, not with other tags",
            )),
        };
        let values = relation.values.iter().map(literal).collect::<Result<_, _>>()?;
        Ok(Self { operator: relation.operator, values, clock, budget, used_since: None })
    }

    /// Lets searches skip the resources that the compared rows cannot refer to.
    pub(crate) fn among(self, used_since: Option<UsedSince>) -> Self {
        Self { used_since, ..self }
    }

    /// Compares a row's tag. If `names` is set, an enum is compared by name even if the tag is numeric.
    pub(crate) fn on_tag(&self, value: &'static TagValue, names: bool) -> Result<Sql, Error> {
        match value {
            TagValue::Name { column, kind } => self.on_name(column, *kind),
            TagValue::TypedName { kind, id, address, host: _ } => self.on_typed_name(kind, id, address),
            TagValue::Time => self.on_time(),
            TagValue::RowId => self.on_row_id(),
            _ => self.on_part(value, tag::parts(value).remove(0), names),
        }
    }

    /// Compares a tag's underlying value, or the name that was looked up for it.
    pub(crate) fn on_part(&self, value: &'static TagValue, part: Sql, names: bool) -> Result<Sql, Error> {
        match value {
            TagValue::Number { .. } => self.on_number(part),
            TagValue::Micros { .. } => self.on_timestamp(&part, 1),
            TagValue::Time => self.on_timestamp(&part, 1_000_000),
            TagValue::Address { .. } => self.on_address(part),
            TagValue::Enum { values, .. } | TagValue::EnumName { values, .. } => {
                self.on_enum(part, values, names || matches!(value, TagValue::EnumName { .. }))
            }
            TagValue::Internet { .. } => self.on_number(Sql::Call("toUInt8", vec![part])),
            TagValue::Text { .. }
            | TagValue::Map { .. }
            | TagValue::Name { .. }
            | TagValue::TypedName { .. }
            | TagValue::RowId => self.on_text(part),
        }
    }

    pub(crate) fn on_number(&self, subject: Sql) -> Result<Sql, Error> {
        if self.operator.is_pattern() {
            return self.on_text(Sql::Call("toString", vec![subject]));
        }
        let numbers = self
            .values
            .iter()
            .map(|(literal, at)| match literal {
                Literal::Integer(number) => Ok(Sql::Integer(*number)),
                Literal::Float(number) => Ok(Sql::Float(*number)),
                Literal::Text(text) => match (text.trim().parse::<i64>(), text.trim().parse::<f64>()) {
                    (Ok(number), _) => Ok(Sql::Integer(i128::from(number))),
                    (_, Ok(number)) if number.is_finite() => Ok(Sql::Float(number)),
                    _ => Err(Error::at(*at, format!("{} is not a number", clip(text)))),
                },
            })
            .collect::<Result<Vec<_>, _>>()?;
        self.relation(&subject, numbers)
    }

    /// Compares the row ID's numeric components, which avoids formatting a string for every row.
    fn on_row_id(&self) -> Result<Sql, Error> {
        let condition = |(literal, at): &(&Literal, Position)| {
            let numbers: Option<Vec<u64>> = match literal {
                Literal::Text(text) => text.split('-').map(|part| part.parse().ok()).collect(),
                _ => None,
            };
            match numbers {
                Some(numbers) if self.operator == Operator::Equal && numbers.len() == tag::row_id().len() => {
                    let pairs = tag::row_id().into_iter().zip(numbers);
                    Ok(Sql::all(
                        pairs.map(|(part, number)| part.equals(Sql::Integer(number.into()))).collect(),
                    ))
                }
                _ => Err(Error::at(*at, "invalid row ID")
                    .hint("compare _id using = or IN with a string returned by SELECT _id")),
            }
        };
        Ok(Sql::any(self.values.iter().map(condition).collect::<Result<_, _>>()?))
    }

    pub(crate) fn on_text(&self, subject: Sql) -> Result<Sql, Error> {
        if self.operator.is_pattern() {
            return self.patterns(&subject);
        }
        self.relation(&subject, self.texts())
    }

    /// Compares a value of unknown type with the literals as they were written.
    pub(crate) fn on_value(&self, subject: Sql) -> Result<Sql, Error> {
        if self.values.iter().all(|(literal, _)| literal.is_number()) {
            return self.on_number(subject);
        }
        self.on_text(subject)
    }

    /// Compares a timestamp stored in units of `unit` microseconds.
    pub(crate) fn on_timestamp(&self, subject: &Sql, unit: i64) -> Result<Sql, Error> {
        let numbers = self.timestamps()?.into_iter().map(|micros| match micros % unit {
            0 => Sql::Integer(i128::from(micros / unit)),
            _ => Sql::Float(micros as f64 / unit as f64),
        });
        self.relation(subject, numbers.collect())
    }

    /// The values as microseconds since the Unix epoch.
    fn timestamps(&self) -> Result<Vec<i64>, Error> {
        let moment = |(literal, at): &(&Literal, Position)| {
            if self.operator.is_pattern() {
                return Err(Error::at(*at, "timestamps cannot be matched against a pattern")
                    .hint("compare it with <, <=, >, >="));
            }
            self.clock.micros(literal).ok_or_else(|| {
                Error::at(*at, "invalid timestamp")
                    .hint("e.g. now() - 300, '2026-01-02 03:04:05', 1700000000 (Unix seconds)")
            })
        };
        self.values.iter().map(moment).collect()
    }

    /// Compares the column directly rather than a derived number, so that ClickHouse can use its time index.
    fn on_time(&self) -> Result<Sql, Error> {
        let condition = |micros: i64| {
            let (ceil, floor) = seconds(micros);
            let time = |operator, second: i64| {
                // The tag has one-second resolution, so `<= n` is `< n + 1`.
                let second = Sql::Integer(i128::from(second.clamp(0, i64::from(u32::MAX))));
                let bound = match operator {
                    // ClickHouse's index would read `< toDateTime(n + 1)` as `<= n`, and skip the fractions.
                    "<" => Sql::Call("toDateTime64", vec![second, Sql::Integer(0), Sql::text("UTC")]),
                    _ => Sql::Call("toDateTime", vec![second, Sql::text("UTC")]),
                };
                Sql::Infix(operator, vec![Sql::Column("time"), bound])
            };
            match self.operator {
                Operator::Greater => time(">=", floor + 1),
                Operator::GreaterEqual => time(">=", ceil),
                Operator::Less => time("<", ceil),
                Operator::LessEqual => time("<", floor + 1),
                _ => Sql::all(vec![time(">=", ceil), time("<", floor + 1)]),
            }
        };
        Ok(Sql::any(self.timestamps()?.into_iter().map(condition).collect()))
    }

    fn on_address(&self, subject: Sql) -> Result<Sql, Error> {
        if self.operator.is_pattern() {
            return self.patterns(&tag::address_text(subject));
        }
        let mut conditions = Vec::with_capacity(self.values.len());
        let mut equal = vec![];
        for (literal, at) in &self.values {
            let range = match literal {
                Literal::Text(text) => network(text),
                _ => None,
            };
            let Some((first, last)) = range else {
                return Err(
                    Error::at(*at, "invalid IP address").hint("e.g. '10.0.0.1', '10.0.0.0/8', 'fd00::/8'")
                );
            };
            self.budget.charge(&subject, *at)?;
            let bound =
                |operator, address| Sql::Infix(operator, vec![subject.clone(), address_literal(address)]);
            match self.operator {
                Operator::Equal if first == last => equal.push(address_literal(first)),
                Operator::Equal => conditions.push(Sql::all(vec![bound(">=", first), bound("<=", last)])),
                Operator::Less | Operator::GreaterEqual => {
                    conditions.push(bound(symbol(self.operator), first));
                }
                _ => conditions.push(bound(symbol(self.operator), last)),
            }
        }
        if !equal.is_empty() {
            conditions.push(self.relation(&subject, equal)?);
        }
        Ok(Sql::any(conditions))
    }

    fn on_enum(&self, subject: Sql, values: &'static [EnumValue], names: bool) -> Result<Sql, Error> {
        let numeric = self.values.iter().all(|(literal, _)| literal.is_number());
        match self.operator {
            pattern if pattern.is_pattern() => self.patterns(&tag::enum_name(subject, values)),
            _ if numeric && !names => self.on_number(subject),
            Operator::Equal => {
                // An unknown enum name matches no rows instead of failing, so that old rows and new names do
                // not break a dashboard.
                let wanted = self.plain_strings();
                let mut numbers: Vec<Sql> = values
                    .iter()
                    .filter(|value| wanted.iter().any(|name| name.eq_ignore_ascii_case(value.name)))
                    .map(|value| Sql::Integer(i128::from(value.value)))
                    .collect();
                numbers.extend(
                    wanted.iter().filter_map(|name| name.parse::<u8>().ok()).map(|n| Sql::Integer(n.into())),
                );
                self.relation(&subject, numbers)
            }
            _ => self.relation(&tag::enum_name(subject, values), self.texts()),
        }
    }

    fn on_name(&self, column: &'static str, kind: Kind) -> Result<Sql, Error> {
        let on_kind = tag::is_kind(Sql::Column("kind"), kind);
        let condition = if kind.has_keys() {
            self.on_resource_name(on_kind, SHORT_LIVED_KINDS.contains(&kind))?
        } else {
            Sql::all(vec![on_kind, self.on_text(Sql::Column("name"))?])
        };
        let named = self.in_dictionary(Sql::Column(column), &condition);
        // ID 0 means unset. Its name is the empty string, which is not in the dictionary.
        self.or_empty(named, Sql::Column(column).equals(Sql::Integer(0)))
    }

    /// Whether an ID, or a (kind, ID) pair, is among those that satisfy a condition.
    fn in_dictionary(&self, subject: Sql, condition: &Sql) -> Sql {
        if self.operator != Operator::Equal {
            return search(subject, condition);
        }
        self.budget.reserve_names(&self.plain_strings());
        let ids = self.budget.id_set(matches!(subject, Sql::Tuple(_)), condition);
        // Without a function around it, ClickHouse would read the subquery as a table of arrays.
        Sql::Infix("IN", vec![subject, Sql::Call("arrayDistinct", vec![ids])])
    }

    /// Compares a display name that has been looked up. The plain name matches too, as it does on rows.
    pub(crate) fn on_display_name(&self, shown: &Sql) -> Result<Sql, Error> {
        let plain = Sql::Call("replaceRegexpOne", vec![shown.clone(), Sql::text(QUALIFIERS), Sql::text("")]);
        Ok(Sql::any(vec![self.on_text(shown.clone())?, self.on_text(plain)?]))
    }

    /// Compares the names of the resources in dictionary rows. If several resources share a name, the plain
    /// name matches all of them and the display name, such as `localhost (10.0.0.5)`, matches one.
    fn on_resource_name(&self, on_kind: Sql, is_short_lived: bool) -> Result<Sql, Error> {
        let on_name = self.on_text(Sql::Column("name"))?;
        if self.operator != Operator::Equal {
            return Ok(matches_name(on_kind, self.used_since.filter(|_| is_short_lived), &on_name));
        }
        let mut plain = vec![];
        for (shown, (_, at)) in self.plain_strings().iter().zip(&self.values) {
            for name in names::plain_names(shown).map(Sql::text) {
                self.budget.charge(&name, *at)?;
                plain.push(name);
            }
        }
        let is_qualified = plain.len() > self.values.len();
        let compared = if is_qualified { names::Compared::NameOrDisplayName } else { names::Compared::Name };
        let candidates =
            if plain.is_empty() { Sql::any(plain) } else { Sql::In(Box::new(Sql::Column("name")), plain) };
        Ok(has_name(on_kind, &on_name, &candidates, compared))
    }

    /// Compares a string that may hold a number. Ordering comparisons with a number are numeric.
    pub(crate) fn on_text_or_number(&self, value: Sql) -> Result<Sql, Error> {
        if self.orders_numbers() {
            return self.on_number(Sql::Call("toFloat64OrNull", vec![value]));
        }
        self.on_text(value)
    }

    fn orders_numbers(&self) -> bool {
        let is_ordered = !self.operator.is_pattern() && self.operator != Operator::Equal;
        let is_number = |(literal, _): &(&Literal, Position)| match literal {
            Literal::Text(text) => text.trim().parse::<f64>().is_ok(),
            _ => literal.is_number(),
        };
        is_ordered && self.values.iter().all(is_number)
    }

    pub(crate) fn on_attribute(&self, owner: &Owner, attribute: &str) -> Result<Sql, Error> {
        let condition =
            owner.with_attributes(&self.on_text_or_number(attribute_text(attribute))?, self.used_since);
        let named = search(owner.subject(), &condition);
        if self.orders_numbers() {
            return Ok(named);
        }
        self.or_empty(named, Sql::Not(Box::new(owner.has(attribute, self.used_since))))
    }

    fn on_typed_name(
        &self,
        kind: &'static str,
        id: &'static str,
        address: &'static str,
    ) -> Result<Sql, Error> {
        let subject = Sql::Tuple(vec![Sql::Column(kind), Sql::Column(id)]);
        let kinds = possible_kinds(&Sql::Column(kind));
        let is_named = self.on_resource_name(kinds, may_be_short_lived(&Sql::Column(kind)))?;
        let mut conditions = vec![self.in_dictionary(subject, &is_named)];
        let is_in_no_address = |letter: char| letter.is_ascii_alphabetic() && !letter.is_ascii_hexdigit();
        let by_address = match self.operator {
            Operator::Equal => {
                let addresses: Vec<_> = self
                    .plain_strings()
                    .iter()
                    .filter_map(|text| text.parse::<IpAddr>().ok())
                    .map(|ip| address_literal(to_v6(ip)))
                    .collect();
                (!addresses.is_empty())
                    .then(|| self.relation(&Sql::Column(address), addresses))
                    .transpose()?
            }
            // Formatting addresses takes a fifth of the time of a search for a word.
            Operator::Like | Operator::LikeIgnoreCase
                if self.plain_strings().iter().all(|it| it.contains(is_in_no_address)) =>
            {
                None
            }
            _ => Some(self.on_text(tag::address_text(Sql::Column(address)))?),
        };
        if let Some(by_address) = by_address {
            conditions.push(Sql::all(vec![tag::is_kind(Sql::Column(kind), Kind::Ip), by_address]));
        }
        let internet = tag::is_kind(Sql::Column(kind), Kind::Internet);
        match self.operator {
            Operator::Equal if self.plain_strings().iter().any(|text| text == Kind::Internet.name()) => {
                conditions.push(internet);
            }
            Operator::Equal => {}
            _ => conditions.push(Sql::all(vec![internet, self.on_text(Sql::text(Kind::Internet.name()))?])),
        }
        self.or_empty(Sql::any(conditions), Sql::Column(kind).equals(Sql::Integer(0)))
    }

    /// Also matches rows without a name if the empty string satisfies the comparison.
    fn or_empty(&self, named: Sql, unnamed: Sql) -> Result<Sql, Error> {
        let empty = match self.operator {
            Operator::Equal => self.plain_strings().iter().any(String::is_empty).then_some(unnamed),
            _ => Some(Sql::all(vec![unnamed, self.on_text(Sql::text(""))?])),
        };
        Ok(match empty {
            Some(empty) => Sql::any(vec![named, empty]),
            None => named,
        })
    }

    fn relation(&self, subject: &Sql, values: Vec<Sql>) -> Result<Sql, Error> {
        let is_list = self.operator == Operator::Equal && values.len() > 1;
        let copies = if is_list { 1 } else { values.len() };
        for (_, at) in self.values.iter().cycle().take(copies) {
            self.budget.charge(subject, *at)?;
        }
        if is_list {
            return Ok(Sql::In(Box::new(subject.clone()), values));
        }
        let compare = |value| Sql::Infix(symbol(self.operator), vec![subject.clone(), value]);
        Ok(Sql::any(values.into_iter().map(compare).collect()))
    }

    fn patterns(&self, subject: &Sql) -> Result<Sql, Error> {
        let has_index = LOGS.indexes.iter().any(|it| it.is_text() && *subject == Sql::Column(it.column));
        let mut conditions = Vec::with_capacity(self.values.len());
        for (text, (_, at)) in self.plain_strings().into_iter().zip(&self.values) {
            if text.len() > PATTERN_BYTES_MAX {
                let message =
                    format!("the pattern is {} bytes long; the limit is {PATTERN_BYTES_MAX}", text.len());
                return Err(Error::at(*at, message));
            }
            let (function, pattern) = match self.operator {
                Operator::Like => ("like", wildcards(&text)),
                Operator::LikeIgnoreCase => ("ilike", wildcards(&text)),
                _ => ("match", self.budget.add_regex(&text, *at)?),
            };
            self.budget.charge(subject, *at)?;
            let condition = if function == "ilike" && pattern.contains(['Σ', 'σ', 'ς']) {
                // ClickHouse knows one lowercase form of each letter, and most Greek nouns end in the other.
                let folded = Sql::Call("replaceAll", vec![subject.clone(), Sql::text("ς"), Sql::text("σ")]);
                Sql::Call(function, vec![folded, Sql::text(pattern.replace('ς', "σ"))])
            } else {
                Sql::Call(function, vec![subject.clone(), Sql::text(&pattern)])
            };
            conditions.push(if has_index {
                text_index::indexed(subject, (self.operator, &pattern), condition, self.budget)
            } else {
                condition
            });
        }
        Ok(Sql::any(conditions))
    }

    fn texts(&self) -> Vec<Sql> {
        self.plain_strings().into_iter().map(Sql::Text).collect()
    }

    fn plain_strings(&self) -> Vec<String> {
        self.values
            .iter()
            .map(|(literal, _)| match literal {
                Literal::Text(text) => text.clone(),
                Literal::Integer(number) => number.to_string(),
                Literal::Float(number) => number.to_string(),
            })
            .collect()
    }
}

/// The operator in ClickHouse's syntax.
pub(crate) const fn symbol(operator: Operator) -> &'static str {
    match operator {
        Operator::Equal => "=",
        Operator::Less => "<",
        Operator::LessEqual => "<=",
        Operator::Greater => ">",
        Operator::GreaterEqual => ">=",
        Operator::Like => "LIKE",
        Operator::LikeIgnoreCase => "ILIKE",
        Operator::Match => "REGEXP",
    }
}

/// Converts a `LIKE` pattern to ClickHouse syntax. If it contains no `%`, `*` is a wildcard, since users and
/// DeepFlow's dashboards write `web*`. In that case `\*` is a literal asterisk.
fn wildcards(text: &str) -> String {
    let stars = !text.contains('%');
    let mut out = String::with_capacity(text.len() + 1);
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => match letters.next() {
                Some('*') if stars => out.push('*'),
                Some(next) => out.extend(['\\', next]),
                // ClickHouse rejects a pattern that ends with an incomplete escape.
                None => out.push_str("\\\\"),
            },
            '*' if stars => out.push('%'),
            letter => out.push(letter),
        }
    }
    out
}

/// First and last address of an address or CIDR block, in stored form.
fn network(text: &str) -> Option<(Ipv6Addr, Ipv6Addr)> {
    let (address, prefix) = match text.trim().split_once('/') {
        Some((address, prefix)) => (address, Some(prefix.parse::<u32>().ok()?)),
        None => (text.trim(), None),
    };
    let address: IpAddr = address.parse().ok()?;
    let width: u32 = if address.is_ipv4() { 32 } else { 128 };
    let free = width.checked_sub(prefix.unwrap_or(width))?;
    let mask = 1_u128.checked_shl(free).map_or(u128::MAX, |size| size - 1);
    let number = u128::from(to_v6(address));
    Some((Ipv6Addr::from(number & !mask), Ipv6Addr::from(number | mask)))
}

fn to_v6(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(v4) => v4.to_ipv6_mapped(),
        IpAddr::V6(v6) => v6,
    }
}

fn address_literal(address: Ipv6Addr) -> Sql {
    Sql::Call("toIPv6", vec![Sql::Text(address.to_string())])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stars_are_wildcards_only_where_there_is_no_percent_sign() {
        for (text, expected) in [
            ("web*", "web%"),
            ("my_web*", "my_web%"),
            ("%*%", "%*%"),
            (r"a\*b*", "a*b%"),
            (r"100\%*", r"100\%*"),
            (r"a\", r"a\\"),
        ] {
            assert_eq!(wildcards(text), expected, "{text}");
        }
    }

    #[test]
    fn cidr_blocks_parse_to_first_and_last_address() {
        for (text, expected) in [
            ("10.1.2.3", Some(("::ffff:10.1.2.3", "::ffff:10.1.2.3"))),
            ("10.1.2.3/8", Some(("::ffff:10.0.0.0", "::ffff:10.255.255.255"))),
            ("0.0.0.0/0", Some(("::ffff:0.0.0.0", "::ffff:255.255.255.255"))),
            ("::/24", Some(("::", "0:ff:ffff:ffff:ffff:ffff:ffff:ffff"))),
            ("::/0", Some(("::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff"))),
            ("10.0.0.0/33", None),
            ("example.org", None),
        ] {
            let ends = network(text).map(|(first, last)| (first.to_string(), last.to_string()));
            assert_eq!(ends, expected.map(|(first, last)| (first.to_owned(), last.to_owned())), "{text}");
        }
    }
}
