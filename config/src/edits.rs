//! The old and new values of [changed keys](crate::changes), as the files have them. Credentials are hidden.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
};

use contract::credential::HIDDEN;
use controlplane::manifest::{difference, hide_credentials};

use super::{
    NodeConfig,
    changes::{Change, key_of},
    error::printable,
};

/// Longer lists are shown without the beginning and the end that have not changed.
const MAX_LIST_ITEMS: usize = 8;

/// How a key differs between two files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EditKind {
    /// The old value is the default, if that is known.
    Added,
    /// The new value is the default, if that is known.
    Removed,
    Changed,
    /// The values are the names of a list's tables.
    Reordered,
    /// The key's default depends on another key, or the file that it names has changed.
    Indirect,
}

impl EditKind {
    pub fn name(self) -> &'static str {
        match self {
            EditKind::Added => "added",
            EditKind::Removed => "removed",
            EditKind::Changed => "changed",
            EditKind::Reordered => "reordered",
            EditKind::Indirect => "indirect",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edit {
    pub key: String,
    pub kind: EditKind,
    pub old: Option<String>,
    pub new: Option<String>,
}

impl Edit {
    /// Describes the edit without its key, or returns `None` if other keys cause it and its values are unknown.
    pub fn description(&self) -> Option<String> {
        Some(match (self.kind, &self.old, &self.new) {
            (EditKind::Added, None, Some(new)) => format!("added as {new}"),
            (EditKind::Added, Some(old), Some(new)) => {
                format!("added as {new} (the default was {old})")
            }
            (EditKind::Removed, Some(old), None) => format!("removed (was {old})"),
            (EditKind::Removed, Some(old), Some(new)) => {
                format!("removed (was {old}, and the default is {new})")
            }
            (EditKind::Indirect, Some(old), Some(new)) => {
                format!("default changed from {old} to {new}")
            }
            (kind, Some(old), Some(new)) => format!("{} from {old} to {new}", kind.name()),
            _ => return None,
        })
    }
}

/// Returns the edit behind each of `changes`.
pub fn of(old: &NodeConfig, new: &NodeConfig, changes: &[Change]) -> Vec<Edit> {
    let keys = HashSet::from_iter(changes.iter().map(|change| change.key.as_str()));
    let [old_values, new_values] = [old, new].map(|config| values(config, &keys));
    let [old_tables, new_tables] = [old, new].map(table_names);
    let manifests = LazyCell::new(|| [old, new].map(NodeConfig::manifest));

    let edit = |Change { key, .. }: &Change| {
        let show = |value: &Value| Some(value.show(key, &value.items));
        // Only the keys directly under [cluster] have the file's names and units in the manifest.
        let default = |index: usize| {
            key.strip_prefix("cluster.").filter(|name| !name.contains('.'))?;
            let mut lines = manifests[index].text().lines();
            lines.find_map(|line| Some(line.strip_prefix(key)?.strip_prefix(" = ")?.to_owned()))
        };

        let (kind, [old, new]) = match (old_values.get(key), new_values.get(key)) {
            (None, Some(new)) => (EditKind::Added, [default(0), show(new)]),
            (Some(old), None) => (EditKind::Removed, [show(old), default(1)]),
            (Some(old), Some(new)) if old != new => (EditKind::Changed, show_both(key, old, new)),
            _ => match old_tables.get(key.as_str()).zip(new_tables.get(key.as_str())) {
                Some((old, new)) if is_reordered(old, new) => {
                    (EditKind::Reordered, show_both(key, old, new))
                }
                Some((old, new)) if old != new => (EditKind::Changed, show_both(key, old, new)),
                _ => (EditKind::Indirect, [default(0), default(1)]),
            },
        };
        Edit { key: key.clone(), kind, old, new }
    };
    changes.iter().map(edit).collect()
}

/// Returns a diff of the edits under `[cluster]`, without defaults.
pub fn diff(edits: &[Edit]) -> String {
    let (mut old, mut new) = (String::new(), String::new());
    for Edit { key, kind, old: before, new: after } in edits {
        if !key.starts_with("cluster.") || *kind == EditKind::Indirect {
            continue;
        }
        // Hidden values are equal, but both lines must remain.
        let mark = if before == after { " (changed)" } else { "" };
        let before = before.iter().filter(|_| *kind != EditKind::Added);
        let after = after.iter().filter(|_| *kind != EditKind::Removed);
        old.extend(before.map(|value| format!("{key} = {value}\n")));
        new.extend(after.map(|value| format!("{key} = {value}{mark}\n")));
    }
    difference(&old, &new)
}

/// Describes the edits on one line of bounded length. A table that is added or removed counts as one edit.
pub fn summary(edits: &[Edit]) -> String {
    const MAX_EDITS: usize = 10;
    const MAX_CHARS: usize = 200;

    let whole_tables = HashSet::<&str>::from_iter(edits.iter().filter_map(whole_table));
    let is_in_whole_table =
        |key: &str| key.match_indices("].").any(|(at, _)| whole_tables.contains(&key[..=at]));
    let describe = |edit: &Edit| match whole_table(edit) {
        Some(table) if !is_in_whole_table(table) => Some(format!("{table} {}", edit.kind.name())),
        _ if is_in_whole_table(&edit.key) => None,
        _ => Some(format!("{} {}", edit.key, edit.description().unwrap_or("changed".into()))),
    };
    let shorten = |text: String| match text.char_indices().nth(MAX_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    };

    let mut all = edits.iter().filter_map(describe);
    let mut parts = Vec::from_iter(all.by_ref().take(MAX_EDITS).map(shorten));
    let rest = all.count();
    parts.extend((rest > 0).then(|| format!("and {rest} more")));
    parts.join("; ")
}

/// Returns the table of a list that `edit` adds or removes, if it concerns that table's name.
fn whole_table(edit: &Edit) -> Option<&str> {
    edit.key.strip_suffix(".name").filter(|table| table.ends_with(']'))
}

/// Returns the keys of the lists whose common tables have changed their order.
pub(crate) fn reordered_lists(old: &NodeConfig, new: &NodeConfig) -> BTreeSet<String> {
    let [old, new] = [old, new].map(table_names);
    let is_changed =
        |(key, old): &(&str, Value)| new.get(key).is_some_and(|new| is_reordered(old, new));
    old.into_iter().filter(is_changed).map(|(key, _)| printable(key)).collect()
}

/// A single value or a list, in the syntax of the file.
#[derive(Debug, Default, PartialEq, Eq)]
struct Value<'a> {
    items: Vec<&'a str>,
    is_list: bool,
}

impl Value<'_> {
    /// Formats `items`, which stand for this value of `key`.
    fn show(&self, key: &str, items: &[&str]) -> String {
        let text = match key {
            "cluster.secret" => return HIDDEN.into(),
            // The arguments can contain a password.
            "node.claim" | "register.fence" if self.items.len() > 1 => {
                format!("[{}, {HIDDEN}]", self.items[0])
            }
            _ if self.is_list => format!("[{}]", items.join(", ")),
            _ => items.concat(),
        };
        let line = hide_credentials(&format!("{key} = {text}"), |_| HIDDEN.into());
        printable(line[key.len() + " = ".len()..].trim_end())
    }
}

fn show_both(key: &str, old: &Value, new: &Value) -> [Option<String>; 2] {
    let (mut start, mut end) = (0, 0);
    if old.items.len().max(new.items.len()) > MAX_LIST_ITEMS {
        start = old.items.iter().zip(&new.items).take_while(|(old, new)| old == new).count();
        let backward = old.items[start..].iter().rev().zip(new.items[start..].iter().rev());
        end = backward.take_while(|(old, new)| old == new).count();
    }

    let omitted = |count: usize| &["…"][..count.min(1)];
    [old, new].map(|value| {
        let differing = &value.items[start..value.items.len() - end];
        Some(value.show(key, &[omitted(start), differing, omitted(end)].concat()))
    })
}

/// Returns the values that the file gives to `keys`.
fn values<'a>(config: &'a NodeConfig, keys: &HashSet<&str>) -> HashMap<String, Value<'a>> {
    let mut values = HashMap::<_, Value>::new();
    for line in config.source.lines() {
        let key = key_of(line);
        if let Some((path, item)) = line.split_once(" = ")
            && keys.contains(key.as_str())
        {
            let value = values.entry(key).or_default();
            value.items.push(item);
            value.is_list = path.ends_with(']');
        }
    }
    values
}

/// Returns the names in each list of tables, in the order of the file.
fn table_names(config: &NodeConfig) -> BTreeMap<&str, Value<'_>> {
    let mut lists = BTreeMap::<_, Value>::new();
    let tables =
        config.source.lines().filter_map(|line| line.split_once(" = ")?.0.strip_suffix("].name"));
    for (list, name) in tables.filter_map(|table| table.rsplit_once('[')) {
        lists.entry(list).or_insert(Value { items: Vec::new(), is_list: true }).items.push(name);
    }
    lists
}

fn is_reordered(old: &Value, new: &Value) -> bool {
    let [old_names, new_names] = [old, new].map(|list| HashSet::<_>::from_iter(&list.items));
    let kept = old.items.iter().filter(|name| new_names.contains(name));
    !kept.eq(new.items.iter().filter(|name| old_names.contains(name)))
}
