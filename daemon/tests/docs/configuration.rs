//! Generates `docs/configuration.md` from the doc comments of the schema.

use crate::page::{self, header, read, row};
use crate::source::{Item, between, files, identifier, item, members};

/// Returns the name of the struct that describes the field's table, or `None` if the field is a plain key.
fn table_type<'a>(field: &Item<'a>) -> Option<&'a str> {
    let name = identifier(field.line.rsplit([' ', '<']).next()?);
    name.ends_with("Section").then_some(name)
}

/// Returns the name, default and meaning of each key of the struct `name`.
fn keys(schema: &str, name: &str) -> Vec<[String; 3]> {
    let key_row = |field: &Item<'_>| {
        let key = between(&field.attributes, "rename = \"", "\"").unwrap_or(field.name());
        let required = field.doc.rfind(" Required").map(|at| field.doc.split_at(at));
        let (meaning, default) =
            field.doc.rsplit_once(" Default: ").or(required).unwrap_or_else(|| {
                panic!(
                    "{name}::{key} needs a doc comment that ends with `Default: …` or `Required`"
                )
            });
        let default = default.trim_end_matches('.').replace(" Required", "required");
        [key, &default, meaning].map(String::from)
    };
    let fields = members(schema, &format!("struct {name}"));
    fields.iter().filter(|field| table_type(field).is_none()).map(key_row).collect()
}

/// Formats the keys of the struct `name`, each with `prefix`.
fn rows(schema: &str, name: &str, prefix: &str) -> String {
    let key_row = |[key, default, meaning]: &[String; 3]| {
        row(&[&format!("`{prefix}{key}`"), default, meaning])
    };
    keys(schema, name).iter().map(key_row).collect()
}

/// Formats the keys of a node's `table`. It has a "change" column unless several keys all change in the same way.
fn node_table(schema: &str, name: &str, table: &str) -> String {
    let effect = |key: &str| match config::changes::declaration(&format!("{table}.{key}")) {
        // The keys that it sets have stronger effects than it has itself.
        Some(_) if (table, key) == ("cluster", "size") => "up to stop",
        Some((_, effect, _)) => effect.name(),
        None => panic!("declare in config/src/changes.rs how {table}.{key} changes"),
    };
    let keys = keys(schema, name);
    let first = effect(&keys[0][0]);
    if keys.len() > 1 && keys.iter().all(|[key, ..]| effect(key) == first) {
        let columns = header(&["key", "default", "meaning"]);
        return format!("Changes need a `{first}`.\n\n{columns}{}", rows(schema, name, ""));
    }
    let mut text = header(&["key", "default", "change", "meaning"]);
    for [key, default, meaning] in &keys {
        text += &row(&[&format!("`{key}`"), default, effect(key), meaning]);
    }
    text
}

/// Formats a section for each table below the struct `parent`, depth first.
fn sections(schema: &str, parent: &str) -> String {
    let section = |name: &str| {
        let doc = item(schema, &format!("struct {name} ")).doc;
        let (table, about) = doc.split_once(": ").unwrap_or_else(|| {
            panic!("{name} needs a doc comment of the form \"`[table]`: description\"")
        });
        let level = if table.contains('.') { "###" } else { "##" };
        let about = about[..1].to_uppercase() + &about[1..];
        let keys = node_table(schema, name, table.trim_matches(['`', '[', ']']));
        format!("{level} {table}\n\n{about}\n\n{keys}\n{}", sections(schema, name))
    };
    members(schema, &format!("struct {parent}"))
        .iter()
        .filter_map(table_type)
        .map(section)
        .collect()
}

#[test]
fn configuration_page_is_current() {
    let schema = String::from_iter(files("config/src/schema", ".rs").iter().map(|path| read(path)));
    let text = [
        &sections(&schema, "NodeFile"),
        &format!("## `witness.toml`\n\n{}\n\n", item(&schema, "struct WitnessFile ").doc),
        &header(&["key", "default", "meaning"]),
        &rows(&schema, "WitnessClusterSection", "cluster."),
        &rows(&schema, "WitnessSection", "witness."),
    ];
    page::check("docs/configuration.md", &text.map(String::as_str).concat());
}
