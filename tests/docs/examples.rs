//! Loads every TOML example of the manual with `holdfast check`.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, process::Command};

use crate::markdown::{code_blocks, manual};
use crate::page::read;
use crate::source::files;

const SECRET_PLACEHOLDER: &str = "REPLACE-WITH-64-HEX-DIGITS";
const TEST_DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/dataplane/handshake/testdata");

type Tables = &'static [(&'static str, &'static [&'static str])];

/// The required tables and keys, with the names and addresses that the manual uses.
const CLUSTER: Tables = &[
    (
        "[cluster]",
        &["name = 'shop'", "secret = 'REPLACE-WITH-64-HEX-DIGITS'", "vip = '192.0.2.100/24'"],
    ),
    ("[[cluster.service]]", &["name = 'echo'", "kind = 'echo'", "port = 7"]),
];
const HOST_MODE: Tables = &[
    ("[node]", &["name = 'a'", "address = '192.0.2.11'"]),
    ("[peer]", &["name = 'b'", "address = '192.0.2.12'"]),
];
const APPLIANCE: Tables = &[
    ("[node]", &["name = 'left'", "profile = 'packet_socket'"]),
    ("[node.lan]", &["device = 'eth1'", "address = '192.0.2.11/24'"]),
    ("[node.link]", &["device = 'eth2'", "address = '10.78.0.1/24'"]),
    ("[peer]", &["name = 'right'", "lan = '192.0.2.12'", "link = '10.78.0.2'"]),
];

/// Returns the quoted values of the keys whose names end with `suffix`.
fn values<'a>(example: &'a str, suffix: &str) -> Vec<&'a str> {
    let start = format!("{suffix} = \"");
    example.split(&start).skip(1).filter_map(|rest| rest.split('"').next()).collect()
}

/// Adds what a fragment of `node.toml` omits: the tables of [`CLUSTER`] and `mode`, the keys of those that are not
/// arrays, the pools that it refers to, and the protection from split brain that TLS needs.
fn complete(fragment: &str, mode: Tables) -> String {
    let mut text = format!("\n{fragment}");
    for (header, keys) in CLUSTER.iter().chain(mode) {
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
    if fragment.contains("tls_cert_file") && !fragment.contains("[register]") {
        text += "\n[register]\nfence = ['/bin/true']\n";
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

/// Points the keys that name files and directories to ones that exist.
fn with_test_files(line: &str, directory: &Path) -> String {
    let Some((key, value)) = line.split_once(" = ") else { return line.into() };
    let data = |names: &[&str]| names.iter().map(|name| Path::new(TEST_DATA).join(name)).collect();
    let paths: Vec<_> = match key {
        "tls_cert_file" | "tls_key_file" => data(&["ecdsa.pem", "rsa.pem", "wildcard.pem"]),
        "tls_client_ca_file" | "check_ca_file" | "ca_file" => data(&["ca.pem"]),
        "tls_crl_file" => data(&["crl.pem"]),
        "key_file" | "password_file" => vec![directory.join("secret")],
        "root" => vec![directory.join("www")],
        "check_directory" => vec![directory.join("checks")],
        _ => return line.into(),
    };
    let mut paths = paths.iter().cycle();
    // Every second part is a quoted path.
    let parts = value.split('"').enumerate().map(|(index, part)| match index % 2 {
        0 => part.into(),
        _ => paths.next().unwrap().display().to_string(),
    });
    format!("{key} = {}", parts.collect::<Vec<String>>().join("\""))
}

/// Returns the errors and warnings for an example. A fragment must be valid in host mode or on an appliance.
fn problems(example: &str) -> String {
    if example.contains(SECRET_PLACEHOLDER) {
        return check(example);
    }
    let results = [HOST_MODE, APPLIANCE].map(|mode| check(&complete(example, mode)));
    if results.iter().any(String::is_empty) { String::new() } else { results.concat() }
}

/// Returns the errors and warnings for a whole file.
fn check(text: &str) -> String {
    let (directory, secret) = (tempfile::tempdir().unwrap(), "5a".repeat(32));
    let write = |name: &str, text: &str| {
        let path = directory.path().join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        path
    };
    write("secret", &secret);
    fs::create_dir(directory.path().join("www")).unwrap();
    write("www/index.html", "");
    // Check commands do not run as root.
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(directory.path().join("checks")).unwrap();
    for name in values(text, "check_command") {
        let program = write(&format!("checks/{name}"), "#!/bin/sh\n");
        fs::set_permissions(program, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let text = if text.contains("\ncheck_directory = ") {
        text.to_owned()
    } else {
        text.replace("\n[node]", "\n[node]\ncheck_directory = \"checks\"\n")
    };
    let lines: Vec<_> = text.lines().map(|line| with_test_files(line, directory.path())).collect();
    let path = write("example.toml", &lines.join("\n").replace(SECRET_PLACEHOLDER, &secret));
    let mut check = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    let output = check.args(["check", "-c"]).arg(path).output().unwrap();
    assert!(output.status.success() || !output.stderr.is_empty(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into()
}

#[test]
fn toml_examples_pass_holdfast_check() {
    let blocks = manual().into_iter().flat_map(|path| code_blocks(&path));
    let examples: Vec<_> = blocks.filter(|block| block.language == "toml").collect();
    assert!(examples.len() >= 10, "found only {} examples", examples.len());
    let checked = examples.iter().map(|example| (&example.location, problems(&example.text)));
    let failed = checked.filter(|(_, problems)| !problems.is_empty());
    let failures: Vec<_> =
        failed.map(|(location, problems)| format!("{location}: {problems}")).collect();
    assert!(failures.is_empty(), "invalid examples:\n{}", failures.join("\n"));
}

#[test]
fn recipes_are_valid_and_have_their_pages_and_scripts() {
    let (recipes, scripts) = (files("docs/recipes", ".toml"), files("docs/recipes/checks", ""));
    assert!(recipes.len() >= 5, "found only {} recipes", recipes.len());
    for path in recipes {
        let (recipe, page) = (read(&path), path.replace(".toml", ".md"));
        assert_eq!(check(&recipe), "", "{path} is invalid");
        assert!(read("README.md").contains(&page), "README.md has no link to {page}");
        let link = format!("]({})", path.trim_start_matches("docs/recipes/"));
        assert!(read(&page).contains(&link), "{page} has no link to {path}");
        for name in values(&recipe, "check_command") {
            let script = format!("docs/recipes/checks/{name}");
            assert!(scripts.contains(&script), "{path} needs {script}");
        }
    }
}

#[test]
fn translations_of_public_configurations_are_valid() {
    let translations = files("tests/translations", ".toml");
    assert_eq!(translations.len(), 15);
    for path in translations {
        assert_eq!(check(&complete(&read(&path), HOST_MODE)), "", "{path} is invalid");
    }
}
