//! Validates the TOML examples in `README.md` and `docs/*.md`.

use std::{fs, path::Path};

const SECRET_PLACEHOLDER: &str = "REPLACE-WITH-64-HEX-DIGITS";
const CA: &str = include_str!("../../../dataplane/worker/src/checks/testdata/ca.pem");

/// The required tables and keys, with addresses in the networks that the manual uses.
const MINIMAL: [(&str, &[&str]); 6] = [
    (
        "[cluster]",
        &["name = 'shop'", "secret = 'REPLACE-WITH-64-HEX-DIGITS'", "vip = '192.0.2.100/24'"],
    ),
    ("[[cluster.service]]", &["name = 'echo'", "kind = 'echo'", "port = 7"]),
    ("[node]", &["name = 'left'", "profile = 'af_packet'"]),
    ("[node.lan]", &["device = 'eth1'", "address = '192.0.2.11/24'"]),
    ("[node.link]", &["device = 'eth2'", "address = '10.78.0.1/24'"]),
    ("[peer]", &["name = 'right'", "lan = '192.0.2.12'", "link = '10.78.0.2'"]),
];

/// Returns the quoted values of the keys whose names end with `suffix`.
fn values<'a>(example: &'a str, suffix: &str) -> Vec<&'a str> {
    let start = format!("{suffix} = \"");
    example.split(&start).skip(1).filter_map(|rest| rest.split('"').next()).collect()
}

/// Adds what a fragment of `node.toml` omits: the tables of [`MINIMAL`], the keys of those that are not arrays, and the
/// pools that it refers to.
fn complete(fragment: &str) -> String {
    let mut text = format!("\n{fragment}");
    for (header, keys) in MINIMAL {
        if let Some((_, rest)) = text.split_once(&format!("\n{header}")) {
            let table = rest.split("\n[").next().unwrap();
            let is_set =
                |key: &str| table.contains(&format!("\n{} =", key.split(' ').next().unwrap()));
            let missing = keys.iter().filter(|key| !header.starts_with("[[") && !is_set(key));
            let missing: String = missing.map(|key| format!("\n{key}")).collect();
            text.insert_str(text.len() - rest.len(), &missing);
        } else if !text.contains(&format!("\n[{header}]")) {
            text += &format!("\n{header}\n{}\n", keys.join("\n"));
        }
    }
    for pool in values(fragment, "pool") {
        let table = format!("[[cluster.pool]]\nname = \"{pool}\"");
        if !text.contains(&table) {
            text +=
                &format!("\n{table}\nbackend = [{{ name = 'a', address = '192.0.2.21:80' }}]\n");
        }
    }
    text
}

/// Validates an example as strictly as `holdfast check`, and returns its errors and warnings.
fn problems(example: &str) -> Vec<String> {
    let directory = tempfile::tempdir().unwrap();
    let is_witness = example.contains("[witness]");
    let mut text = if is_witness { example.to_owned() } else { complete(example) };
    fs::write(directory.path().join("ca.pem"), CA).unwrap();
    for file in values(example, "ca_file") {
        text = text.replace(file, "ca.pem");
    }
    let path = directory.path().join("example.toml");
    fs::write(&path, text.replace(SECRET_PLACEHOLDER, &"5a".repeat(32))).unwrap();
    let mut problems = Vec::new();
    let error = match is_witness {
        true => crate::witness::load(&path, &mut problems).err(),
        false => crate::load_strict(&path, &mut problems).err(),
    };
    problems.extend(error.map(|error| error.to_string()));
    problems
}

#[test]
fn toml_examples_in_the_manual_are_valid() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let files = fs::read_dir(root.join("docs")).unwrap().map(|entry| entry.unwrap().path());
    let pages = files.filter(|path| path.extension().is_some_and(|extension| extension == "md"));
    let (mut examples, mut failures) = (0, Vec::new());
    for path in pages.chain([root.join("README.md")]) {
        let page = fs::read_to_string(&path).unwrap();
        for (at, fence) in page.match_indices("```toml\n") {
            let example = page[at + fence.len()..].split("```").next().unwrap();
            // An example in a list is indented.
            let example = &example
                .lines()
                .map(|line| line.trim_start().to_owned() + "\n")
                .collect::<String>();
            let place = format!("{}:{}", path.display(), page[..=at].lines().count());
            failures.extend(problems(example).iter().map(|problem| format!("{place}: {problem}")));
            examples += 1;
        }
    }
    assert!(examples > 0, "found no examples");
    assert!(failures.is_empty(), "invalid examples:\n{}", failures.join("\n"));
}
