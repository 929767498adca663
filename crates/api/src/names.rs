//! Enums whose values have the same name in JSON, in OpenAPI, on the command line and in messages.

/// Declares an enum with the name of each value.
macro_rules! named_enum {
    ($(#[$($meta:tt)*])* $enum:ident { $($(#[$($attribute:tt)*])* $variant:ident = $name:tt,)+ }) => {
        $(#[$($meta)*])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        #[derive(serde::Serialize, serde::Deserialize, utoipa::ToSchema)]
        pub enum $enum {
            $($(#[$($attribute)*])* #[serde(rename = $name)] $variant,)+
        }

        impl $enum {
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }
        }

        impl std::fmt::Display for $enum {
            fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                formatter.pad(self.name())
            }
        }

        impl std::str::FromStr for $enum {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                $crate::names::parse(text, Self::ALL, Self::name)
            }
        }
    };
}

/// Wraps an enum of `metaflow_schema`, which is stored as a number, so that the API represents it by name.
macro_rules! by_name {
    ($(#[$meta:meta])* $wrapper:ident($enum:ident), default: $default:ident) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub struct $wrapper(pub $enum);

        impl Default for $wrapper {
            fn default() -> Self {
                Self($enum::$default)
            }
        }

        impl std::fmt::Display for $wrapper {
            fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                formatter.pad(self.0.name())
            }
        }

        impl std::str::FromStr for $wrapper {
            type Err = String;

            /// Also accepts the stored number.
            fn from_str(text: &str) -> Result<Self, String> {
                let by_number = text.parse().ok().and_then($enum::from_number);
                by_number.map_or_else(|| $crate::names::parse(text, $enum::ALL, $enum::name), Ok).map(Self)
            }
        }

        impl serde::Serialize for $wrapper {
            fn serialize<S: serde::Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
                output.serialize_str(self.0.name())
            }
        }

        impl<'de> serde::Deserialize<'de> for $wrapper {
            fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                String::deserialize(input)?.parse().map_err(serde::de::Error::custom)
            }
        }

        impl utoipa::PartialSchema for $wrapper {
            fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
                let string = utoipa::openapi::ObjectBuilder::new().schema_type(utoipa::openapi::Type::String);
                string.enum_values(Some($enum::ALL.iter().map(|value| value.name()))).into()
            }
        }

        impl utoipa::ToSchema for $wrapper {}
    };
}

pub(crate) use {by_name, named_enum};

/// Finds a value by its name. The error lists all names.
pub(crate) fn parse<T: Copy>(text: &str, all: &[T], name: fn(T) -> &'static str) -> Result<T, String> {
    all.iter().copied().find(|value| name(*value) == text).ok_or_else(|| {
        let names: Vec<_> = all.iter().copied().map(name).collect();
        format!("{text:?} is not one of {}", names.join(", "))
    })
}

#[cfg(test)]
mod tests {
    use metaflow_schema::enums::Kind;

    use crate::dictionary::TagKind;
    use crate::ingest::WalState;

    #[test]
    fn value_has_one_name_everywhere() {
        for &state in WalState::ALL {
            assert_eq!(state.to_string().parse(), Ok(state));
            assert_eq!(serde_json::to_value(state).unwrap(), state.name());
        }
        assert!("x".parse::<WalState>().unwrap_err().contains("open, full, disk nearly full"));
    }

    #[test]
    fn tag_kinds_are_found_by_name_and_number() {
        assert_eq!("process".parse::<TagKind>(), Ok(TagKind(Kind::Process)));
        assert_eq!("16".parse::<TagKind>(), Ok(TagKind(Kind::Agent)));
        assert!("color".parse::<TagKind>().unwrap_err().contains("pod_ns"));
    }
}
