//! Lists the keys of a type by probing its `Deserialize` implementation.

use std::cell::Cell;

use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Visitor};

use super::one_or_more;

/// Maximum nesting depth to probe, so that recursive types terminate.
const MAX_DEPTH: usize = 6;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Kind {
    Table(&'static [&'static str]),
    Boolean,
    Number,
    Text,
    /// A map, or a type that accepts several forms.
    #[default]
    Other,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Shape {
    pub kind: Kind,
    /// Whether the value is a list of `kind`.
    pub is_list: bool,
}

pub(super) struct Key {
    pub path: String,
    pub shape: Shape,
    /// The header of the enclosing table, such as `[[cluster.pool]]`. `None` at the top level.
    pub table: Option<String>,
}

impl Key {
    /// Returns the table header for this key, or `None` if the key is not a table.
    pub(super) fn header(&self) -> Option<String> {
        let Kind::Table(_) = self.shape.kind else { return None };
        let header = format!("[{}]", self.path);
        Some(if self.shape.is_list { format!("[{header}]") } else { header })
    }
}

/// Returns all keys of `T` in declaration order.
pub(super) fn known_keys<T: DeserializeOwned>() -> Vec<Key> {
    let mut keys = Vec::new();
    add_children::<T>(&[], None, &mut keys);
    keys
}

fn add_children<T: DeserializeOwned>(
    parent: &[&'static str],
    table: Option<String>,
    keys: &mut Vec<Key>,
) {
    let Kind::Table(fields) = shape_at::<T>(parent).kind else { return };
    for field in fields.iter().filter(|_| parent.len() < MAX_DEPTH) {
        let path = [parent, &[field]].concat();
        let key = Key { path: path.join("."), shape: shape_at::<T>(&path), table: table.clone() };
        let header = key.header();
        keys.push(key);
        add_children::<T>(&path, header, keys);
    }
}

fn shape_at<T: DeserializeOwned>(path: &[&'static str]) -> Shape {
    let shape = Cell::default();
    // A probe has no values, so this always fails.
    let _ = T::deserialize(Probe { path, shape: &shape });
    shape.get()
}

/// Follows `path` into a type, and records what the type expects there.
#[derive(Clone, Copy)]
struct Probe<'a> {
    path: &'a [&'static str],
    shape: &'a Cell<Shape>,
}

impl Probe<'_> {
    fn found<T>(self, kind: Kind) -> Result<T, Error> {
        self.shape.set(Shape { kind, ..self.shape.get() });
        Err(Error::custom("end of the probe"))
    }

    fn element<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::new(std::iter::once(self)))
    }
}

impl IntoDeserializer<'_> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

macro_rules! kinds {
    ($($kind:ident: $($deserialize:ident)*;)*) => {$($(
        fn $deserialize<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
            self.found(Kind::$kind)
        }
    )*)*};
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    kinds! {
        Boolean: deserialize_bool;
        Number: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_u8
            deserialize_u16 deserialize_u32 deserialize_u64 deserialize_f32 deserialize_f64;
        Text: deserialize_str deserialize_string;
        Other: deserialize_any;
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        match name {
            one_or_more::NAME => self.element(visitor),
            _ => visitor.visit_newtype_struct(self),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.shape.set(Shape { is_list: self.path.is_empty(), ..self.shape.get() });
        self.element(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Some((field, path)) = self.path.split_first() else {
            return self.found(Kind::Table(fields));
        };
        visitor.visit_map(MapDeserializer::new(std::iter::once((*field, Probe { path, ..self }))))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _variants: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Error> {
        self.found(Kind::Text)
    }

    serde::forward_to_deserialize_any! {
        char bytes byte_buf unit unit_struct tuple tuple_struct map identifier ignored_any
    }
}
