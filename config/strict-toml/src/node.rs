//! A serde deserializer for parsed TOML that is strict about keys but lenient about the form of values.

use std::borrow::Cow;
use std::ops::Range;

use serde::de::value::{StrDeserializer, StringDeserializer};
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error as _, IntoDeserializer, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::did_you_mean;
use super::number;
use super::one_or_more;
use super::problem::{Error, Problems};

/// A value in the document, with its key path.
struct Node<'a, 't> {
    value: &'a Spanned<DeValue<'t>>,
    path: String,
    problems: &'a Problems,
}

/// A table. It is separate from [`Node`] because the document's root is a table but not a value.
pub(super) struct Table<'a, 't> {
    pub table: &'a DeTable<'t>,
    pub span: Range<usize>,
    pub path: &'a str,
    pub problems: &'a Problems,
}

impl<'a, 't> Node<'a, 't> {
    fn as_table(&self) -> Option<Table<'_, 't>> {
        let table = self.value.get_ref().as_table()?;
        Some(Table { table, span: self.value.span(), path: &self.path, problems: self.problems })
    }

    /// Describes the value for a type error. Omits strings, which may be secret.
    fn kind(&self) -> String {
        match self.value.get_ref() {
            DeValue::String(_) => "a string".into(),
            DeValue::Array(_) => "a list".into(),
            DeValue::Table(_) => "a table".into(),
            _ => self.as_text().unwrap_or_default(),
        }
    }

    /// Returns a scalar value as a string, or `None` for a list or table.
    fn as_text(&self) -> Option<String> {
        match self.value.get_ref() {
            DeValue::String(text) => Some(text.to_string()),
            DeValue::Integer(number) => Some(number.to_string()),
            DeValue::Float(number) => Some(number.to_string()),
            DeValue::Boolean(value) => Some(value.to_string()),
            DeValue::Datetime(value) => Some(value.to_string()),
            DeValue::Array(_) | DeValue::Table(_) => None,
        }
    }

    fn reject(&self, message: &str) {
        self.problems.value(&self.path, self.value.span().start, message);
    }

    /// Returns the value as an integer from `min` to `max`. Records an error and returns 0 if it is invalid.
    fn number(&self, min: i128, max: i128) -> i128 {
        let key = last_name(&self.path);
        let number = match self.value.get_ref() {
            DeValue::Integer(number) => i128::from_str_radix(number.as_str(), number.radix())
                .map_err(|_| format!("{number} is out of range")),
            DeValue::String(text) => number::read(key, text),
            DeValue::Float(number) => number::read(key, number.as_str()),
            _ => Err(format!("expected an integer, found {}", self.kind())),
        };
        let number = number.and_then(|number| match number {
            _ if number < min && min == 0 => {
                Err(format!("{number} is out of range; expected 0 or more"))
            }
            _ if number < min => Err(format!("{number} is out of range; expected at least {min}")),
            _ if number > max => Err(format!("{number} is out of range; expected at most {max}")),
            _ => Ok(number),
        });
        number.unwrap_or_else(|message| {
            self.reject(&message);
            0
        })
    }

    /// Formats the items of a list that was written as one string, such as `"10.0.0.0/8, 192.168.0.0/16"`. Omits the
    /// arguments of a command line, which may include a password.
    fn list_in_text(&self, separators: &[char]) -> Option<String> {
        let text = self.value.get_ref().as_str()?;
        let parts = text.split(separators).map(str::trim).filter(|part| !part.is_empty());
        let parts: Vec<String> = parts.map(|part| format!("\"{part}\"")).collect();
        match parts.as_slice() {
            [] | [_] => None,
            [program, ..] if text.starts_with('/') => Some(format!("{program}, …")),
            parts => Some(parts.join(", ")),
        }
    }

    /// Visits a list. A single value is treated as a one-element list.
    fn list<'de, V: Visitor<'de>>(
        self,
        separators: &[char],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if self.value.get_ref().is_array() {
            return self.deserialize_any(visitor);
        }
        if let Some(parts) = self.list_in_text(separators) {
            self.reject(&format!("write a list: [{parts}]"));
            return visitor.visit_seq(Elements { nodes: std::iter::empty() });
        }
        visitor.visit_seq(Elements { nodes: std::iter::once(self) })
    }

    /// Returns the table in a one-element list, so that `[[node]]` is accepted for `[node]`.
    fn only_element(&self) -> Option<Node<'_, 't>> {
        match self.value.get_ref().as_array()?.iter().as_slice() {
            [value] if value.get_ref().is_table() => {
                Some(Node { value, path: self.path.clone(), problems: self.problems })
            }
            _ => None,
        }
    }

    fn expected_table(&self) -> Error {
        let message = match self.value.get_ref() {
            DeValue::Array(list) if list.iter().all(|value| value.get_ref().is_table()) => {
                format!("defined {} times; expected a single table", list.len())
            }
            _ => format!("expected a table, found {}", self.kind()),
        };
        Error::new(message).at(&self.path, &self.value.span(), self.problems)
    }

    fn at<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        result.map_err(|error| error.at(&self.path, &self.value.span(), self.problems))
    }

    fn visit<'de, V: Visitor<'de>>(&self, visitor: V) -> Result<V::Value, Error> {
        match self.value.get_ref() {
            DeValue::String(text) => visitor.visit_str(text),
            DeValue::Boolean(value) => visitor.visit_bool(*value),
            DeValue::Datetime(value) => visitor.visit_string(value.to_string()),
            DeValue::Float(float) => match float.as_str().parse() {
                Ok(value) => visitor.visit_f64(value),
                Err(_) => Err(Error::custom(format!("invalid number `{float}`"))),
            },
            DeValue::Integer(integer) => {
                let (digits, radix) = (integer.as_str(), integer.radix());
                match (i64::from_str_radix(digits, radix), u64::from_str_radix(digits, radix)) {
                    (Ok(value), _) => visitor.visit_i64(value),
                    (_, Ok(value)) => visitor.visit_u64(value),
                    _ => Err(Error::custom(format!("`{integer}` does not fit in 64 bits"))),
                }
            }
            DeValue::Array(array) => visitor.visit_seq(Elements {
                nodes: array.iter().enumerate().map(|(index, value)| Node {
                    value,
                    path: format!("{}[{index}]", self.path),
                    problems: self.problems,
                }),
            }),
            DeValue::Table(_) => match self.as_table() {
                Some(table) => table.deserialize_any(visitor),
                None => Err(Error::custom("not a table")),
            },
        }
    }
}

/// Implements the range-checked deserializer method for each integer type.
macro_rules! integers {
    ($($deserialize:ident $visit:ident $type:ty),*) => {$(
        fn $deserialize<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            let number = self.number(<$type>::MIN.into(), <$type>::MAX.into());
            self.at(visitor.$visit(<$type>::try_from(number).unwrap_or_default()))
        }
    )*};
}

impl<'de> Deserializer<'de> for Node<'_, '_> {
    type Error = Error;

    integers! {
        deserialize_i8 visit_i8 i8,
        deserialize_i16 visit_i16 i16,
        deserialize_i32 visit_i32 i32,
        deserialize_i64 visit_i64 i64,
        deserialize_u8 visit_u8 u8,
        deserialize_u16 visit_u16 u16,
        deserialize_u32 visit_u32 u32,
        deserialize_u64 visit_u64 u64
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.at(self.visit(visitor))
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let text = self.as_text().map(|text| text.trim().to_ascii_lowercase());
        let value = match text.as_deref() {
            Some("true") => true,
            Some("false") => false,
            _ => {
                let key = last_name(&self.path);
                let found =
                    self.as_text().map_or_else(|| self.kind(), |text| format!("\"{text}\""));
                self.reject(&format!(
                    "{found} is neither true nor false; write {key} = true or {key} = false"
                ));
                false
            }
        };
        self.at(visitor.visit_bool(value))
    }

    /// Accepts any scalar, since a name may consist of digits.
    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let text = self.as_text().unwrap_or_else(|| {
            self.reject(&format!("expected a single string, found {}", self.kind()));
            String::new()
        });
        self.at(visitor.visit_string(text))
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        if name == one_or_more::NAME
            && self.value.get_ref().as_array().is_some_and(|list| list.is_empty())
        {
            self.reject("the list is empty; expected at least one value");
        }
        match name {
            // Options such as a device's `role=server,socket=PATH` are a single value.
            one_or_more::NAME
                if self.value.get_ref().as_str().is_some_and(|text| text.contains('=')) =>
            {
                self.list(&[], visitor)
            }
            // Split only at commas, because a value such as a range may contain spaces.
            one_or_more::NAME => self.list(&[','], visitor),
            _ => visitor.visit_newtype_struct(self),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.list(&[',', ' '], visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match (self.as_table(), self.only_element()) {
            (Some(table), _) => table.deserialize_any(visitor),
            (_, Some(element)) => element.deserialize_any(visitor),
            _ => Err(self.expected_table()),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match (self.as_table(), self.only_element()) {
            (Some(table), _) => table.deserialize_struct(name, fields, visitor),
            (_, Some(element)) => element.deserialize_struct(name, fields, visitor),
            _ => Err(self.expected_table()),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let result = match self.value.get_ref() {
            DeValue::String(text) if variants.contains(&text.as_ref()) => {
                let variant: StrDeserializer<'_, Error> = text.as_ref().into_deserializer();
                visitor.visit_enum(variant)
            }
            DeValue::Table(table) if table.len() == 1 => {
                visitor.visit_enum(Variant { table, path: &self.path, problems: self.problems })
            }
            _ => {
                let text = self.as_text().unwrap_or_else(|| self.kind());
                Err(Error::custom(format!(
                    "unknown value `{text}`{}; expected one of: {}",
                    did_you_mean(&text, variants.iter().copied()),
                    variants.join(", ")
                )))
            }
        };
        self.at(result)
    }

    serde::forward_to_deserialize_any! {
        i128 u128 f32 f64 char bytes byte_buf unit unit_struct tuple tuple_struct identifier
        ignored_any
    }
}

impl<'de> Deserializer<'de> for Table<'_, '_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let (path, span, problems) = (self.path, self.span.clone(), self.problems);
        let result = visitor.visit_map(Entries::new(self, None));
        result.map_err(|error| error.at(path, &span, problems))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let (path, span, problems) = (self.path, self.span.clone(), self.problems);
        let result = visitor.visit_map(Entries::new(self, Some(fields)));
        result.map_err(|error| error.at(path, &span, problems))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option
        unit unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

pub(super) fn child_path(parent: &str, key: &str) -> String {
    if parent.is_empty() { key.to_owned() } else { format!("{parent}.{key}") }
}

/// Returns the last component of a key path, without any index.
fn last_name(path: &str) -> &str {
    let name = path.rsplit('.').next().unwrap_or_default();
    name.split('[').next().unwrap_or_default()
}

type Entry<'a, 't> = (&'a Spanned<Cow<'t, str>>, &'a Spanned<DeValue<'t>>);

struct Entries<'a, 't> {
    entries: std::vec::IntoIter<Entry<'a, 't>>,
    value: Option<Node<'a, 't>>,
    path: &'a str,
    problems: &'a Problems,
}

impl<'a, 't> Entries<'a, 't> {
    /// Records an error for each key that is not in `fields`, and skips it.
    fn new(table: Table<'a, 't>, fields: Option<&'static [&'static str]>) -> Self {
        let Table { table, path, problems, .. } = table;
        let known = |(key, value): &Entry<'a, 't>| {
            let name = key.get_ref().as_ref();
            let Some(fields) = fields.filter(|fields| !fields.contains(&name)) else { return true };
            let path = child_path(path, name);
            let hint = match (problems.advice(&path), unit_suffix_hint(name, value, fields)) {
                (Some(advice), _) => format!("; {advice}"),
                (_, Some(hint)) => hint,
                _ => did_you_mean(name, fields.iter().copied()),
            };
            let list_known = || format!("; expected one of: {}", fields.join(", "));
            let hint = if hint.is_empty() { list_known() } else { hint };
            problems.unknown_key(&path, key.span().start, &hint);
            false
        };
        let entries: Vec<_> = table.iter().filter(known).collect();
        Self { entries: entries.into_iter(), value: None, path, problems }
    }
}

/// Returns a hint for a key that lacks its unit suffix, such as `check_every = "2s"` for `check_every_ms`.
fn unit_suffix_hint(
    name: &str,
    value: &Spanned<DeValue<'_>>,
    fields: &[&'static str],
) -> Option<String> {
    let key = fields.iter().find(|field| number::has_unit(field, name))?;
    let text = value.get_ref().as_str().filter(|text| text.contains(char::is_alphabetic));
    let number = text.and_then(|text| number::read(key, text).ok());
    Some(match number {
        Some(number) => format!("; write {key} = {number}"),
        None => format!("; did you mean `{key}`?"),
    })
}

impl<'de> MapAccess<'de> for Entries<'_, '_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        let Some((key, value)) = self.entries.next() else { return Ok(None) };
        let name = key.get_ref().as_ref();
        let path = child_path(self.path, name);
        self.value = Some(Node { value, path, problems: self.problems });
        let name: StringDeserializer<Error> = name.to_owned().into_deserializer();
        seed.deserialize(name).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        match self.value.take() {
            Some(node) => seed.deserialize(node),
            None => Err(Error::custom("value requested before its key")),
        }
    }
}

struct Elements<I> {
    nodes: I,
}

impl<'de, 'a, 't: 'a, I: Iterator<Item = Node<'a, 't>>> SeqAccess<'de> for Elements<I> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        self.nodes.next().map(|node| seed.deserialize(node)).transpose()
    }
}

/// An enum variant with data, written as a table with a single key.
struct Variant<'a, 't> {
    table: &'a DeTable<'t>,
    path: &'a str,
    problems: &'a Problems,
}

impl<'de, 'a, 't> EnumAccess<'de> for Variant<'a, 't> {
    type Error = Error;
    type Variant = Node<'a, 't>;

    fn variant_seed<V: DeserializeSeed<'de>>(
        self,
        seed: V,
    ) -> Result<(V::Value, Self::Variant), Error> {
        let (key, value) = self.table.iter().next().ok_or_else(|| Error::custom("empty table"))?;
        let name = key.get_ref().as_ref();
        let node = Node { value, path: child_path(self.path, name), problems: self.problems };
        let name: StringDeserializer<Error> = name.to_owned().into_deserializer();
        Ok((seed.deserialize(name)?, node))
    }
}

impl<'de> VariantAccess<'de> for Node<'_, '_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.at(Err(Error::custom("this variant takes no value")))
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _len: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_any(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_struct("", fields, visitor)
    }
}
