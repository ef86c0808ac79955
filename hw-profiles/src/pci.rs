//! PCI vendor and device IDs.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The vendor and device ID of a PCI device, in the format of `lspci -n`: `8086:100e`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PciId {
    pub vendor: u16,
    pub device: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid PCI ID {0:?}: expected vendor and device in hex, e.g. \"8086:100e\"")]
pub struct NotAPciId(String);

impl PciId {
    /// Parses the contents of a device's `vendor` and `device` files in `/sys/bus/pci/devices`, such as `0x8086`.
    pub fn from_sysfs(vendor: &str, device: &str) -> Option<Self> {
        let number = |text: &str| hex(text.trim().strip_prefix("0x")?);
        Some(Self { vendor: number(vendor)?, device: number(device)? })
    }
}

fn hex(digits: &str) -> Option<u16> {
    let is_number = digits.len() == 4 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_number.then(|| u16::from_str_radix(digits, 16).ok())?
}

impl FromStr for PciId {
    type Err = NotAPciId;

    fn from_str(text: &str) -> Result<Self, NotAPciId> {
        text.split_once(':')
            .and_then(|(vendor, device)| Some(Self { vendor: hex(vendor)?, device: hex(device)? }))
            .ok_or_else(|| NotAPciId(text.to_owned()))
    }
}

impl TryFrom<String> for PciId {
    type Error = NotAPciId;

    fn try_from(text: String) -> Result<Self, NotAPciId> {
        text.parse()
    }
}

impl fmt::Display for PciId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04x}:{:04x}", self.vendor, self.device)
    }
}

impl From<PciId> for String {
    fn from(id: PciId) -> Self {
        id.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ids_from_sysfs_and_text() {
        let id = PciId { vendor: 0x8086, device: 0x100e };
        assert_eq!(PciId::from_sysfs("0x8086\n", "0x100e\n"), Some(id));
        assert_eq!(id.to_string().parse(), Ok(id));
        for invalid in ["", "8086", "8086:", "8086:100", "+086:100e", "0x8086:0x100e", "8086:100e "]
        {
            let message = invalid.parse::<PciId>().unwrap_err().to_string();
            assert!(message.starts_with(&format!("invalid PCI ID {invalid:?}")), "{message}");
        }
        assert_eq!(PciId::from_sysfs("8086", "0x100e"), None);
    }
}
