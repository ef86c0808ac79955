//! Programs a NIC's RSS table.

use dpdk_sys as sys;

use super::quirks::Quirks;
use super::{OpenPort, Steering, dev_info, try_step};
use crate::error::PortError;

type Group = sys::rte_eth_rss_reta_entry64;

/// A driver's operations on its RSS table. `groups` holds `entries` entries in groups of 64.
pub(super) trait RssTable {
    fn entries(&self) -> Result<u16, PortError>;
    fn read(&self, groups: &mut [Group], entries: u16) -> Result<(), PortError>;
    fn write(&mut self, groups: &mut [Group], entries: u16) -> Result<(), PortError>;
}

/// Applies `steering` as far as the driver allows, and returns the queue of each table entry. `initial_entries` is the
/// size that the driver reported before the port was configured.
pub(super) fn program(
    table: &mut impl RssTable,
    quirks: Quirks,
    initial_entries: u16,
    steering: Steering,
    queues: u16,
) -> Result<Vec<u16>, PortError> {
    // Some drivers know the table's size only once the port is configured.
    let entries = if quirks.resizes_rss_table { initial_entries } else { table.entries()? };
    if quirks.raw_rss_entries {
        let mut default = steering.reta(entries, queues);
        table.read(&mut default, entries)?;
        // If the entries are not plain queue numbers, ethdev would reject correct ones. Keep the round-robin default.
        if default.iter().flat_map(|group| group.reta).any(|entry| entry >= queues) {
            return Ok((0..entries).map(|entry| entry % queues).collect());
        }
    }
    table.write(&mut steering.reta(entries, queues), entries)?;
    Ok(steering.table(entries, queues))
}

pub(super) struct StartedPort<'a> {
    pub open: &'a OpenPort,
    pub device: &'a str,
}

impl RssTable for StartedPort<'_> {
    fn entries(&self) -> Result<u16, PortError> {
        Ok(dev_info(self.open.id, self.device)?.reta_size)
    }

    fn read(&self, groups: &mut [Group], entries: u16) -> Result<(), PortError> {
        assert!(groups.len() * 64 >= entries.into());
        // SAFETY: the port is started, and `groups` is large enough.
        try_step(self.device, "reading the RSS table", || unsafe {
            sys::rte_eth_dev_rss_reta_query(self.open.id, groups.as_mut_ptr(), entries)
        })
    }

    fn write(&mut self, groups: &mut [Group], entries: u16) -> Result<(), PortError> {
        assert!(groups.len() * 64 >= entries.into());
        // SAFETY: the port is started, and `groups` is large enough.
        try_step(self.device, "programming the RSS table", || unsafe {
            sys::rte_eth_dev_rss_reta_update(self.open.id, groups.as_mut_ptr(), entries)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUEUES: u16 = 4;

    struct Registers(Vec<u16>);

    impl RssTable for Registers {
        fn entries(&self) -> Result<u16, PortError> {
            Ok(self.0.len() as u16)
        }

        fn read(&self, groups: &mut [Group], _: u16) -> Result<(), PortError> {
            let entries = groups.iter_mut().flat_map(|group| &mut group.reta);
            entries.zip(&self.0).for_each(|(entry, value)| *entry = *value);
            Ok(())
        }

        fn write(&mut self, groups: &mut [Group], entries: u16) -> Result<(), PortError> {
            self.0 = groups.iter().flat_map(|group| group.reta).take(entries.into()).collect();
            Ok(())
        }
    }

    fn steering() -> Steering {
        Steering::new(&[0x6d; 40], 128, 6)
    }

    /// Programs a NIC that stores its queue numbers shifted by `shift` bits, and returns the queues that it selects.
    fn selected(driver: &str, initial_entries: u16, entries: u16, shift: u16) -> Vec<u16> {
        let mut nic = Registers((0..entries).map(|entry| (entry % QUEUES) << shift).collect());
        let reported = program(&mut nic, Quirks::of(driver), initial_entries, steering(), QUEUES);
        let selected: Vec<_> = nic.0.iter().map(|entry| entry >> shift).collect();
        assert_eq!(reported.unwrap(), selected);
        selected
    }

    #[test]
    fn igb_keeps_its_default_table_only_on_the_82575() {
        assert_eq!(selected("net_e1000_igb", 128, 128, 6), [0, 1, 2, 3].repeat(32));
        assert_eq!(selected("net_e1000_igb", 128, 128, 0), steering().table(128, QUEUES));
    }

    #[test]
    fn table_has_the_largest_size_that_the_driver_accepts() {
        assert_eq!(selected("mlx5_pci", 512, QUEUES, 0), steering().table(512, QUEUES));
        assert_eq!(selected("net_vmxnet3", 0, 64, 0), steering().table(64, QUEUES));
    }
}
