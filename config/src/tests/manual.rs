//! Checks that the manual documents every key in the appropriate section.

use serde::de::value::Error;
use serde::de::{Deserialize, Deserializer, Error as _, Visitor};
use serde::forward_to_deserialize_any;

use super::super::schema::{
    AdminSection, BackendSection, ClusterSection, CommitSection, LanSection, LinkSection,
    LogSection, MetricsSection, NodeSection, PeerSection, PerSourceSection, PoolSection,
    RegisterSection, RouteSection, ServiceSection, TcpSection,
};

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

/// Returns the keys of section `T` that `text` does not mention, either alone or prefixed with a table name.
fn missing<'de, T: Deserialize<'de>>(text: &str) -> Vec<String> {
    let fields =
        T::deserialize(Fields).err().expect("`Fields` always returns an error").to_string();
    let names =
        |key: &str| ["`", "."].iter().any(|before| text.contains(&format!("{before}{key}`")));
    fields.split(' ').filter(|key| !names(key)).map(str::to_owned).collect()
}

#[test]
fn manual_has_every_key() {
    let configuration = include_str!("../../../docs/configuration.md");
    let relays = include_str!("../../../docs/load-balancing.md");
    let section = |heading: &str| {
        let begin = configuration.find(&format!("\n{heading}\n")).expect(heading) + 1;
        let rest = &configuration[begin + heading.len()..];
        &rest[..rest.find("\n#").unwrap_or(rest.len())]
    };
    let tables = ["tcp", "commit", "per_source", "service", "pool"];
    let cluster = missing::<ClusterSection>(section("## [cluster]"));
    assert_eq!(cluster, tables, "these tables have their own sections");
    let ports = section("### [node.lan], [node.link]");
    let node = missing::<NodeSection>(section("## [node]"));
    assert_eq!(node, ["lan", "link"]);
    for (table, missing) in [
        ("tcp", missing::<TcpSection>(section("### [cluster.tcp]"))),
        ("commit", missing::<CommitSection>(section("### [cluster.commit]"))),
        ("per_source", missing::<PerSourceSection>(section("### [cluster.per_source]"))),
        ("service", missing::<ServiceSection>(section("## [[cluster.service]]"))),
        ("route", missing::<RouteSection>(&relays.replace("server_name =", "`server_name`"))),
        ("pool", missing::<PoolSection>(&relays.replace("backend.name", "`backend`"))),
        ("backend", missing::<BackendSection>(relays)),
        ("lan", missing::<LanSection>(ports)),
        ("link", missing::<LinkSection>(ports)),
        ("peer", missing::<PeerSection>(section("## [peer]"))),
        ("register", missing::<RegisterSection>(section("## [register]"))),
        ("admin", missing::<AdminSection>(section("## [admin], [log], [metrics]"))),
        ("metrics", missing::<MetricsSection>(section("## [admin], [log], [metrics]"))),
        ("log", missing::<LogSection>(section("## [admin], [log], [metrics]"))),
    ] {
        assert!(missing.is_empty(), "keys {missing:?} of [{table}] are not documented in docs/");
    }
}
