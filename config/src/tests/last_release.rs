//! Checks that the manifests still equal those of the last release, which its nodes compare during an upgrade.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, SystemTime};

use contract::Incarnation;
use controlplane::Manifest;

use crate::content_loader;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../daemon/tests/last-release");
const NAMES: [&str; 5] = ["minimal", "services", "groups", "routed", "cloud"];

/// Writes the served files. Git cannot store them, because the manifest contains their modification times.
fn write_content(root: &Path) {
    let paths = ["index.html", "docs/a b.txt", "docs/.htaccess", ".git/config", ".well-known/key"];
    for (index, name) in (0..).zip(paths) {
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, name).unwrap();

        let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000 + index);
        File::open(&path).unwrap().set_modified(modified).unwrap();
    }
}

#[track_caller]
fn assert_saved(manifest: &Manifest, file: &str) {
    let path = Path::new(DIRECTORY).join(file);
    if std::env::var_os("UPDATE_LAST_RELEASE").is_some() {
        fs::write(&path, manifest.text()).unwrap();
    }

    let saved = fs::read_to_string(&path).unwrap();
    assert!(
        manifest.text() == saved,
        "{file} has changed, so the last release would refuse this one (- saved, + now):\n{}",
        controlplane::manifest::difference(&saved, manifest.text())
    );
}

#[test]
fn manifests_equal_those_of_the_last_release() {
    let www = tempfile::tempdir().unwrap();
    write_content(www.path());

    for name in NAMES {
        let path = Path::new(DIRECTORY).join(format!("{name}.toml"));
        let mut config =
            crate::load(&path, &mut Vec::new()).unwrap_or_else(|error| panic!("{error}"));
        for root in &mut config.content_roots {
            root.folder = www.path().into();
        }
        let content = content_loader::load(&config.content_roots, |_| {}).unwrap();
        let identity = config.identity(Incarnation(1), &content).unwrap();

        assert_saved(identity.config.base(), &format!("{name}.config"));
        if config.content_roots.is_empty() {
            assert_eq!(identity.content.text(), "");
        } else {
            assert_saved(&identity.content, &format!("{name}.content"));
        }
    }
}
