//! A download that lasts through all steps, and verifies every byte.

use harness::{Client, VIP, Workload as _, eventually};

use super::config::DOWNLOAD_PORT;
use super::{Load, Outcome, Site, TIMEOUT_S};

pub struct Download(Client);

impl Download {
    pub fn start(site: &Site) -> Download {
        let line = format!(
            "exec holdfast-probe download --endless --target {VIP}:{DOWNLOAD_PORT} --rate {} \
                --duration 36000 --until-file \"$STOP\"",
            site.size.bulk_mbit
        );
        let probe = site.lab.spawn_on("far", "download", &line);
        assert!(advances(site), "the download has not started");
        Download(probe)
    }
}

impl Load for Download {
    fn observed(&mut self, site: &Site, outcome: &mut Outcome) {
        if !self.0.is_running() || !advances(site) {
            outcome.fail("The download has stopped");
        }
    }

    fn finish(&mut self, outcome: &mut Outcome) -> u64 {
        self.0.stop();
        if let Err(error) = self.0.verify() {
            outcome.fail(format!("The download failed: {}", error.trim()));
        }
        0
    }
}

fn advances(site: &Site) -> bool {
    let before = received_bytes(site);
    eventually(TIMEOUT_S, || received_bytes(site) > before)
}

/// Queries the kernel, because the probe could still be reading old data from its socket.
fn received_bytes(site: &Site) -> u64 {
    let socket = site.lab.sh_on("far", &format!("ss -Htni4 dport = :{DOWNLOAD_PORT}"));
    let field = socket.split_whitespace().find_map(|word| word.strip_prefix("bytes_received:"));
    field.map_or(0, |bytes| bytes.parse().unwrap())
}
