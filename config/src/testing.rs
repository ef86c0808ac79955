//! A valid configuration for tests, and helpers to modify it.

use std::path::Path;

use super::{ConfigError, NodeConfig, parse};

/// A valid `node.toml`. It has no `http` service, so it needs no content directory.
pub const GOOD: &str = r#"
[cluster]
name = "lab"
secret = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff"
vip = ["10.77.0.100/24"]

[[cluster.service]]
name = "echo"
kind = "echo"
port = 7

[[cluster.service]]
name = "stream"
kind = "stream"
port = 19

[node]
name = "a"
profile = "af_packet"
cores = [0]

[node.lan]
device = "lan0"
address = "10.77.0.1/24"

[node.link]
device = "link0"
address = "10.78.0.1/24"
mtu = 9000

[peer]
name = "b"
lan = "10.77.0.2"
link = "10.78.0.2"
"#;

/// Parses `text` as if it were `/etc/holdfast/node.toml`.
pub fn read(text: &str) -> Result<NodeConfig, ConfigError> {
    parse(text, Path::new("/etc/holdfast/node.toml"), &mut Vec::new())
}

/// Parses [`GOOD`] with the first `old` replaced by `new`.
pub fn with(old: &str, new: &str) -> Result<NodeConfig, ConfigError> {
    assert!(GOOD.contains(old), "{old} not found in the base configuration");
    read(&GOOD.replacen(old, new, 1))
}

/// Returns the base configuration with another hardware profile.
pub fn config_with_profile(profile: &str) -> NodeConfig {
    with("profile = \"af_packet\"", &format!("profile = \"{profile}\""))
        .expect("the profile is valid")
}

/// Returns a valid file for host mode, with a backend on the node's own host.
pub fn in_host_mode() -> String {
    let secret = "5a".repeat(32);
    format!(
        "[cluster]\nname = 'lab'\nsecret = '{secret}'\nvip = ['10.77.0.100/24', 'fd77::100/64']\n\
         [[cluster.service]]\nname = 'web'\nkind = 'relay'\nport = 80\npool = 'web'\n\
         [[cluster.pool]]\nname = 'web'\nbackend = [{{ name = 'a', address = '10.77.0.1:80' }}]\n\
         [node]\nname = 'a'\naddress = '10.77.0.1'\n[peer]\nname = 'b'\naddress = '10.77.0.2'\n"
    )
}
