//! Checks that `docs/configuration.md` has exactly the keys that serde accepts. `daemon/tests/docs` generates that page from
//! the text of the schema, so it cannot check this itself.

use std::collections::BTreeSet;

use serde::de::value::Error;
use serde::de::{Deserialize, Deserializer, Error as _, Visitor};
use serde::forward_to_deserialize_any;

use crate::schema::*;

/// A deserializer that returns a struct's field names as its error message.
struct Fields;

impl<'de> Deserializer<'de> for Fields {
    type Error = Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Error> {
        Err(Error::custom(fields.join(" ")))
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("not a struct"))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

/// Returns the keys and subtables of `T`, each with `prefix`.
fn keys<'de, T: Deserialize<'de>>(prefix: &str) -> Vec<String> {
    let fields = T::deserialize(Fields).err().expect("`Fields` always returns an error");
    fields.to_string().split(' ').map(|key| format!("{prefix}{key}")).collect()
}

#[test]
fn manual_has_every_key() {
    let known = [
        keys::<NodeFile>(""),
        keys::<ClusterSection>("cluster."),
        keys::<TcpSection>("cluster.tcp."),
        keys::<CommitSection>("cluster.commit."),
        keys::<PerSourceSection>("cluster.per_source."),
        keys::<ServiceSection>("cluster.service."),
        keys::<RouteSection>("cluster.service.route."),
        keys::<PoolSection>("cluster.pool."),
        keys::<BackendSection>("cluster.pool.backend."),
        keys::<NodeSection>("node."),
        keys::<LanSection>("node.lan."),
        keys::<NetworkSection>("node.network."),
        keys::<StaticRouteSection>("node.route."),
        keys::<LinkSection>("node.link."),
        keys::<PeerSection>("peer."),
        keys::<RegisterSection>("register."),
        keys::<AdminSection>("admin."),
        keys::<LogSection>("log."),
        keys::<MetricsSection>("metrics."),
        vec!["witness.toml".to_owned()],
        keys::<WitnessClusterSection>("witness.toml.cluster."),
        keys::<WitnessSection>("witness.toml.witness."),
    ];
    assert_eq!(keys::<WitnessFile>(""), ["cluster", "register", "witness", "log"]);
    let mut known: BTreeSet<_> = known.into_iter().flatten().collect();
    // This alias is in the row of its key.
    assert!(known.remove("cluster.tls_without_fence"));
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/configuration.md");
    let page = std::fs::read_to_string(path).unwrap();
    let (mut documented, mut table) = (BTreeSet::new(), "");
    for line in page.lines() {
        let Some(name) = line.split('`').nth(1) else { continue };
        if line.starts_with("##") {
            table = name.trim_matches(['[', ']']);
            documented.insert(table.to_owned());
        } else if line.starts_with("| `") {
            documented.insert(format!("{table}.{name}"));
        }
    }
    let missing: Vec<_> = known.difference(&documented).collect();
    assert!(
        missing.is_empty(),
        "docs/configuration.md lacks {missing:?}; see daemon/tests/docs/main.rs"
    );
    let unknown: Vec<_> = documented.difference(&known).collect();
    assert!(unknown.is_empty(), "docs/configuration.md has the unknown keys {unknown:?}");
}
