//! The identity of a service: its environment, its namespace and its name.
//!
//! Rows only have the service's kind and ID. The environment and the namespace are part of the key that the
//! ID stands for, and attributes of its resource.

use crate::enums::Kind;

/// The attribute of a service's resource, and the agent's label that sets it.
pub const ENVIRONMENT: &str = "environment";
/// The attribute of a service's resource.
pub const NAMESPACE: &str = "namespace";

/// The kinds that name a service. A name is ambiguous across all of them.
pub const KINDS: [Kind; 6] =
    [Kind::PodGroup, Kind::PodService, Kind::Process, Kind::Unit, Kind::Service, Kind::AppService];

/// Separates the parts of a qualified key.
pub const SEPARATOR: char = '\t';

/// What tells services with one name apart. An unknown part is empty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Qualifiers<'a> {
    pub environment: &'a str,
    pub namespace: &'a str,
}

impl<'a> Qualifiers<'a> {
    pub fn is_empty(self) -> bool {
        self == Self::default()
    }

    /// Takes each unknown part from `other`.
    pub fn or(self, other: Self) -> Self {
        let first = |own: &'a str, other| if own.is_empty() { other } else { own };
        Self {
            environment: first(self.environment, other.environment),
            namespace: first(self.namespace, other.namespace),
        }
    }

    /// The dictionary value of the service with this name.
    pub fn key(self, name: &str) -> String {
        let Self { environment, namespace } = self;
        if self.is_empty() {
            return name.to_owned();
        }
        format!("{name}{SEPARATOR}{environment}{SEPARATOR}{namespace}")
    }

    /// The name and the qualifiers in a [`Self::key`].
    pub fn split(key: &'a str) -> (&'a str, Self) {
        let mut parts = key.split(SEPARATOR);
        let [name, environment, namespace] = std::array::from_fn(|_| parts.next().unwrap_or(""));
        (name, Self { environment, namespace })
    }

    /// What is displayed after an ambiguous name: `prod/shop`, `prod`, `shop` or `none`.
    pub fn detail(self) -> String {
        match (self.environment, self.namespace) {
            ("", "") => "none".to_owned(),
            ("", only) | (only, "") => only.to_owned(),
            _ => self.disambiguator(),
        }
    }

    /// Like [`Self::detail`], but an environment differs from a namespace of the same name.
    pub fn disambiguator(self) -> String {
        if self.is_empty() { self.detail() } else { format!("{}/{}", self.environment, self.namespace) }
    }

    /// The known parts, as resource attributes.
    pub fn attributes(self) -> impl Iterator<Item = (String, String)> {
        let all = [(ENVIRONMENT, self.environment), (NAMESPACE, self.namespace)].into_iter();
        all.filter(|(_, value)| !value.is_empty()).map(|(name, value)| (name.to_owned(), value.to_owned()))
    }
}

/// The name in a [`Qualifiers::key`].
pub fn name_in(key: &str) -> &str {
    key.split_once(SEPARATOR).map_or(key, |(name, _)| name)
}
