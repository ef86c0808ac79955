//! Applies an example to a `node.toml`, as a reader would.

use toml::{Table, Value};

/// Merges the tables of `fragment` into `file`. A service, a pool or a network replaces the one of the same name.
pub fn merge(file: &str, fragment: &str) -> Result<String, String> {
    let parse = |text: &str| text.parse::<Table>().map_err(|error| error.to_string());
    let (mut file, fragment) = (parse(file)?, parse(fragment)?);

    // Each kind of register has its own keys.
    if fragment.contains_key("register") {
        file.remove("register");
    }
    merge_tables(&mut file, fragment);
    Ok(file.to_string())
}

fn merge_tables(table: &mut Table, fragment: Table) {
    for (key, value) in fragment {
        match (table.get_mut(&key), value) {
            (Some(Value::Table(old)), Value::Table(new)) => merge_tables(old, new),
            (Some(Value::Array(old)), Value::Array(new)) if new.iter().all(Value::is_table) => {
                old.retain(|entry| new.iter().all(|other| other.get("name") != entry.get("name")));
                old.extend(new);
            }
            (_, value) => drop(table.insert(key, value)),
        }
    }
}

/// Applies a diff without line numbers. Its unchanged and removed lines must occur in `file`, in the same order.
pub fn patch(file: &str, diff: &str) -> Result<String, String> {
    let mut lines = Vec::from_iter(file.lines());
    let mut position = 0;
    for (marker, text) in diff.lines().filter_map(|line| line.split_at_checked(1)) {
        if marker == "+" {
            lines.insert(position, text);
            position += 1;
            continue;
        }

        let offset = lines[position..].iter().position(|line| *line == text);
        position += offset.ok_or_else(|| format!("the file lacks the line `{text}`\n"))?;
        match marker {
            "-" => drop(lines.remove(position)),
            _ => position += 1,
        }
    }
    Ok(lines.join("\n") + "\n")
}
