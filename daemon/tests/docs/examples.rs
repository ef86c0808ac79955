//! Applies the manual's examples to the files that `holdfast init` writes, and loads the results with `holdfast check`.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, process::Command};

use crate::fragments::{merge, patch};
use crate::markdown::{CodeBlock, code_blocks, manual};
use crate::page::read;
use crate::source::{between, files};

const SECRET_PLACEHOLDER: &str = "REPLACE-WITH-64-HEX-DIGITS";
const TEST_DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../dataplane/handshake/testdata");

/// The first complete file on each of these pages is the one that `init` writes, which a test of that command verifies.
const HOST_GUIDE: &str = "docs/getting-started.md";
const APPLIANCE_GUIDE: &str = "docs/appliance.md";

fn initial_file(guide: &str) -> String {
    let mut blocks = code_blocks(guide).into_iter();
    blocks.find(|block| block.text.contains(SECRET_PLACEHOLDER)).unwrap().text
}

/// Returns the quoted values of the keys whose names end with `suffix`.
fn values<'a>(example: &'a str, suffix: &str) -> Vec<&'a str> {
    let start = format!("{suffix} = \"");
    example.split(&start).skip(1).filter_map(|rest| rest.split('"').next()).collect()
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

/// Returns the file with the example applied, or the errors and warnings about it.
fn apply(file: &str, example: &CodeBlock) -> Result<String, String> {
    let text = match &*example.language {
        "diff" => patch(file, &example.text)?,
        _ if example.text.contains(SECRET_PLACEHOLDER) => example.text.clone(),
        _ => merge(file, &example.text)?,
    };
    let problems = check(&text);
    if problems.is_empty() { Ok(text) } else { Err(problems) }
}

/// Returns the problems of a page's examples. Each must suit one of the initial files, or build on the page's earlier
/// examples.
fn problems(examples: &[CodeBlock]) -> Vec<String> {
    let initial = [HOST_GUIDE, APPLIANCE_GUIDE].map(initial_file);
    let mut edited = initial.clone();
    let mut failures = Vec::new();

    for example in examples {
        let results = [0, 1]
            .map(|mode| apply(&edited[mode], example).or_else(|_| apply(&initial[mode], example)));
        if let [Err(in_host_mode), Err(on_appliance)] = &results {
            failures.push(format!("{}: {in_host_mode}{on_appliance}", example.location));
        }

        // A complete file stands alone.
        if !example.text.contains(SECRET_PLACEHOLDER) {
            for (file, result) in edited.iter_mut().zip(results) {
                *file = result.unwrap_or_else(|_| file.clone());
            }
        }
    }
    failures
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
fn examples_suit_the_files_that_init_writes() {
    let (mut count, mut failures) = (0, Vec::new());
    for path in manual() {
        let mut examples = code_blocks(&path);
        examples.retain(|block| ["toml", "diff"].contains(&&*block.language));
        count += examples.len();
        failures.extend(problems(&examples));
    }

    assert!(count >= 50, "found only {count} examples");
    assert!(failures.is_empty(), "invalid examples:\n{}", failures.join("\n"));
}

#[test]
fn examples_that_contradict_those_files_are_found() {
    for (language, text) in [
        ("diff", " [cluster]\n name = \"shop\"\n+ingress = \"flood\"\n"),
        ("diff", " [cluster]\n+size = \"small\"\n"),
        (
            "toml",
            "[[cluster.service]]\nname = 'db'\nkind = 'relay'\nport = 5432\npool = 'backends'\n",
        ),
        ("toml", "[[cluster.service]]\nname = 'web'\nkind = 'relay'\nport = 80\npool = 'web'\n"),
    ] {
        let example =
            CodeBlock { location: String::new(), language: language.into(), text: text.into() };
        assert_eq!(problems(&[example]).len(), 1, "{text}");
    }
}

#[test]
fn recipes_are_valid_and_have_their_pages_and_scripts() {
    let (recipes, scripts) = (files("docs/recipes", ".toml"), files("docs/recipes/checks", ""));
    assert!(recipes.len() >= 5, "found only {} recipes", recipes.len());
    for path in recipes {
        let (recipe, page) = (read(&path), path.replace(".toml", ".md"));
        assert_eq!(check(&recipe), "", "{path} is invalid");
        assert!(
            read("docs/recipes/README.md").contains(page.trim_start_matches("docs/recipes/")),
            "the list of recipes lacks {page}"
        );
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
    let translations = files("daemon/tests/translations", ".toml");
    assert_eq!(translations.len(), 15);

    // A translation replaces the service and the pool that `init` writes.
    let initial = initial_file(HOST_GUIDE);
    let tables = between(&initial, "[[cluster.service]]", "\n[node]").unwrap();
    let base = initial.replace(&format!("[[cluster.service]]{tables}"), "");
    for path in translations {
        assert_eq!(check(&merge(&base, &read(&path)).unwrap()), "", "{path} is invalid");
    }
}
