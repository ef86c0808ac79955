//! Address and port ranges in command-line syntax.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// An inclusive address range such as `10.0.0.2-10.0.0.9`, or a single address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressRange {
    pub first: IpAddr,
    /// The last address. It has the same IP version as `first` and is not less than `first`.
    pub last: IpAddr,
}

impl AddressRange {
    /// Creates a range that contains only `address`.
    pub fn single(address: IpAddr) -> AddressRange {
        AddressRange { first: address, last: address }
    }

    /// Returns the number of addresses, which is at least 1. Saturates at `u64::MAX`.
    pub fn count(&self) -> u64 {
        let steps = bits(self.last) - bits(self.first);
        u64::try_from(steps).unwrap_or(u64::MAX).saturating_add(1)
    }

    /// Returns the address at `index`, which must be less than [`count`](Self::count).
    pub fn at(&self, index: u32) -> IpAddr {
        let bits = bits(self.first).wrapping_add(index.into());
        match self.first {
            IpAddr::V4(_) => Ipv4Addr::from_bits(bits as u32).into(),
            IpAddr::V6(_) => Ipv6Addr::from_bits(bits).into(),
        }
    }
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => v4.to_bits().into(),
        IpAddr::V6(v6) => v6.to_bits(),
    }
}

impl FromStr for AddressRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expected = || {
            format!(
                "invalid address range {text:?}: expected one address or FIRST-LAST, such as 10.0.0.2-10.0.0.9"
            )
        };
        let address = |part: &str| part.trim().parse::<IpAddr>().map_err(|_| expected());
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let (first, last) = (address(first)?, address(last)?);
        if first.is_ipv4() != last.is_ipv4() {
            return Err(format!("{first} and {last} have different IP versions"));
        }
        if last < first {
            return Err(format!("invalid address range: {last} is less than {first}"));
        }
        Ok(AddressRange { first, last })
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first == self.last {
            true => write!(f, "{}", self.first),
            false => write!(f, "{}-{}", self.first, self.last),
        }
    }
}

/// An inclusive port range such as `1024-65535`, or a single port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortRange {
    /// The first port, which is never 0.
    pub first: u16,
    /// The last port, which is not less than `first`.
    pub last: u16,
}

impl PortRange {
    /// Returns the number of ports, which is at least 1.
    pub fn count(&self) -> u64 {
        u64::from(self.last - self.first) + 1
    }
}

impl FromStr for PortRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expected =
            || format!("invalid port range {text:?}: expected FIRST-LAST, such as 1024-65535");
        let port = |part: &str| match part.trim().parse::<u16>() {
            Ok(port) if port > 0 => Ok(port),
            _ => Err(expected()),
        };
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let (first, last) = (port(first)?, port(last)?);
        if last < first {
            return Err(format!("invalid port range: {last} is less than {first}"));
        }
        Ok(PortRange { first, last })
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_parse_and_display() {
        let range: AddressRange = "10.0.0.254-10.0.1.1".parse().unwrap();
        assert_eq!((range.count(), range.at(2)), (4, IpAddr::from([10, 0, 1, 0])));
        assert_eq!(range.to_string(), "10.0.0.254-10.0.1.1");
        assert_eq!("10.0.0.1".parse::<AddressRange>().unwrap().count(), 1);
        let range: AddressRange = "fd77::ffff-fd77::1:2".parse().unwrap();
        assert_eq!((range.count(), range.at(1).to_string().as_str()), (4, "fd77::1:0"));
        assert_eq!(range.to_string(), "fd77::ffff-fd77::1:2");
        let all: AddressRange = "::-ffff::".parse().unwrap();
        assert_eq!(all.count(), u64::MAX);
        let ports: PortRange = "1024-65535".parse().unwrap();
        assert_eq!((ports.count(), ports.to_string().as_str()), (64_512, "1024-65535"));
    }

    #[test]
    fn invalid_ranges_are_rejected() {
        for text in ["", "10.0.0.2-", "10.0.0.9-10.0.0.2", "x-y", "10.0.0.256", "10.0.0.1-::2"] {
            assert!(text.parse::<AddressRange>().is_err(), "{text}");
        }
        for text in ["", "0-5", "5-4", "70000", "1-70000"] {
            assert!(text.parse::<PortRange>().is_err(), "{text}");
        }
    }
}
