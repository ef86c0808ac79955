//! The text of a configuration, from which a node can restart, and which it shares with peers that differ.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use controlplane::Manifest;
use serde_json::json;
use toml::{Table, Value};

use super::{ConfigError, IngressSettings, NodeConfig, Register, cluster::derived_vmac};

/// The keys under `[cluster]` that name files, by list. Their values may differ between nodes.
const PATH_KEYS: [(&str, &[&[&str]]); 2] = [
    (
        "service",
        &[
            &["root"],
            &["tls_cert_file", "tls_key_file"],
            &["tls_client_ca_file"],
            &["tls_crl_file"],
        ],
    ),
    ("pool", &[&["check_ca_file"]]),
];

/// A key that a node with the `pair` register adds to the table that it shares.
const HAS_FENCE: &str = "pair_has_fence";

/// A file that has been parsed successfully.
#[derive(Clone, Default)]
pub struct Source {
    path: PathBuf,
    text: Arc<str>,
    /// Every reload compares these several times.
    lines: Arc<OnceLock<Manifest>>,
}

impl fmt::Debug for Source {
    /// Omits the text, which contains the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

impl Source {
    pub(super) fn new(path: &Path, text: &str) -> Source {
        Source { path: path.into(), text: text.into(), lines: Arc::default() }
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    pub(super) fn table(&self) -> Table {
        strict_toml::to_table(&self.text).expect("the text has been parsed before")
    }

    /// Returns a line of the form `path = value` for each value in the file.
    pub(super) fn lines(&self) -> impl Iterator<Item = &str> {
        let flatten = || Manifest::from_settings(&json!(self.table()));
        self.lines.get_or_init(flatten).text().lines()
    }
}

impl NodeConfig {
    /// Keeps the running virtual MAC address unless the file sets one. Flood mode instead needs an address that the
    /// switch has not learned, and switch mode needs a unicast address.
    #[must_use]
    pub fn succeeding(mut self, running: &NodeConfig) -> NodeConfig {
        let (old, new) = (&running.cluster, &mut self.cluster);
        let floods = |ingress| matches!(ingress, IngressSettings::Flood { .. });
        let needs_other = match floods(new.ingress) {
            true => !floods(old.ingress),
            false => old.vmac.is_multicast(),
        };
        if self.has_default_vmac {
            new.vmac =
                if needs_other { derived_vmac(&old.vmac.to_string(), &[]) } else { old.vmac };
        }
        self
    }

    /// Returns the file with the values written out whose defaults depend on the node or its history.
    fn pinned(&self) -> Table {
        let (mut file, cluster) = (self.source.table(), &self.cluster);
        if let Some(Value::Table(table)) = file.get_mut("cluster") {
            table.insert("vmac".into(), cluster.vmac.to_string().into());
            table.insert("detection_timeout_ms".into(), cluster.detection_timeout_ms.into());
            table.insert("heartbeat_ms".into(), cluster.heartbeat_ms.into());
        }
        file
    }

    /// Returns a file that yields this configuration. It contains the secret.
    pub fn to_toml(&self) -> String {
        self.pinned().to_string()
    }

    /// Returns the `[cluster]` table without the secret, as input for a peer's [`with_cluster`](Self::with_cluster).
    pub fn shared_source(&self) -> Manifest {
        let Some(Value::Table(mut cluster)) = self.pinned().remove("cluster") else {
            unreachable!("a valid file has a [cluster] table")
        };
        cluster.remove("secret");
        if let Register::Pair(fence) = &self.register {
            cluster.insert(HAS_FENCE.into(), fence.is_some().into());
        }
        Manifest::new(cluster.to_string())
    }

    /// Returns a digest of what the file says about the shared settings. Unlike that of the manifest, it does not depend on
    /// the release's defaults.
    pub fn shared_digest(&self) -> u64 {
        let cluster = self.source.table().remove("cluster").map(|table| table.to_string());
        let text = Manifest::new(format!(
            "{}\n{:?}",
            cluster.unwrap_or_default(),
            self.register.common().kind == "raft"
        ));
        u64::from_le_bytes(std::array::from_fn(|index| text.digest()[index]))
    }

    /// Adapts the timers in `[node]`, which depend on those in `cluster`.
    fn fit_timers(&self, cluster: &Table, is_pair: bool, node: &mut Table) {
        let ms = |key| cluster.get(key).and_then(Value::as_integer).unwrap_or(0);
        let (heartbeat, detection) = (ms("heartbeat_ms"), ms("detection_timeout_ms"));
        if i64::from(self.node.lone_start_ms) < detection.saturating_mul(10) {
            node.insert("lone_start_ms".into(), detection.saturating_mul(10).into());
        }
        let fits =
            |ms: u32| !is_pair && (heartbeat.saturating_mul(2)..detection).contains(&ms.into());
        if !self.node.backup_timeout_ms.is_none_or(fits) {
            node.remove("backup_timeout_ms");
        }
    }

    /// Returns this node's configuration with a peer's `[cluster]` table. With `own_paths`, the files of services and
    /// pools that both have are those that this node names. A witness that the peer lacks is left out.
    ///
    /// # Errors
    /// Fails if the table is invalid, by itself or together with this node's other tables.
    pub fn with_cluster(&self, shared: &str, own_paths: bool) -> Result<NodeConfig, String> {
        let mut cluster = strict_toml::to_table(shared).map_err(|error| error.to_string())?;
        let mut file = self.source.table();
        if let Some(Value::Table(node)) = file.get_mut("node") {
            self.fit_timers(&cluster, cluster.contains_key(HAS_FENCE), node);
        }
        if let (Some(has_fence), Register::Raft(_), Some(Value::Table(register))) =
            (cluster.remove(HAS_FENCE), &self.register, file.get_mut("register"))
        {
            if has_fence == true.into() && !register.contains_key("fence") {
                return Err("the pair needs register.fence until it uses the witness".into());
            }
            register.insert("kind".into(), "pair".into());
            register.remove("voters");
        }
        let own = file.remove("cluster").unwrap_or(Table::new().into());
        cluster.extend(own.get("secret").map(|secret| ("secret".to_owned(), secret.clone())));
        for (list, groups) in PATH_KEYS.into_iter().filter(|_| own_paths) {
            for table in tables_mut(&mut cluster, list) {
                // A renamed service keeps its port.
                let same = |key| {
                    let is_same =
                        |own: &&Value| table.contains_key(key) && own.get(key) == table.get(key);
                    tables(own.get(list)?).iter().find(is_same)
                };
                let Some(own) = same("name").or_else(|| same("port")) else { continue };
                groups.iter().for_each(|keys| copy_paths(own, table, keys));
            }
        }
        file.insert("cluster".into(), cluster.into());
        super::parse(&file.to_string(), &self.source.path, &mut Vec::new()).map_err(|error| {
            // Line numbers would refer to the combined text, which the operator cannot see.
            let ConfigError::Invalid { problems, .. } = error else { return error.to_string() };
            let lines =
                problems.iter().map(|it| format!("{}: {}; {}", it.key, it.message, it.hint));
            super::printable(&lines.collect::<Vec<_>>().join("; "))
        })
    }
}

/// Replaces the values of `keys`, which belong together, if both tables have the first of them.
fn copy_paths(from: &Value, to: &mut Table, keys: &[&str]) {
    if from.get(keys[0]).is_some() && to.contains_key(keys[0]) {
        for key in keys {
            to.remove(*key);
            to.extend(from.get(key).map(|path| ((*key).to_owned(), path.clone())));
        }
    }
}

/// The reader accepts a single table in place of a list.
fn tables(list: &Value) -> &[Value] {
    list.as_array().map_or(std::slice::from_ref(list), Vec::as_slice)
}

fn tables_mut<'a>(parent: &'a mut Table, list: &str) -> impl Iterator<Item = &'a mut Table> {
    let values = match parent.get_mut(list) {
        Some(Value::Array(values)) => values.as_mut_slice(),
        single => single.map_or(&mut [][..], std::slice::from_mut),
    };
    values.iter_mut().filter_map(Value::as_table_mut)
}
