//! The part of a machine's disk that has the record of decisions. A write takes time, and a crash may or may not undo it.

use controlplane::decisions::{Stored, Write};

use super::World;
use crate::time::US;

#[derive(Debug, Default)]
pub(super) struct Disk {
    /// The record of each group, as far as any has been written.
    pub groups: Vec<Stored>,
    /// The write in progress, and when it ends.
    writing: Option<(u64, Write)>,
}

impl Disk {
    fn store(&mut self, write: &Write) {
        self.groups.resize(self.groups.len().max(write.group + 1), Stored::default());
        self.groups[write.group].clone_from(&write.stored);
    }

    pub fn interrupt(&mut self) {
        if let Some((_, write)) =
            self.writing.take().filter(|(end_ns, _)| (end_ns / US).is_multiple_of(2))
        {
            self.store(&write);
        }
    }
}

impl World {
    /// Does what the daemon's thread for decisions does.
    pub(super) fn poll_disk(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        let Some(process) = &node.process else { return };

        if let Some((_, write)) = node.disk.writing.take_if(|(end_ns, _)| *end_ns <= self.now_ns) {
            node.disk.store(&write);
            process.request(move |node, now_us| node.note_written(now_us, &write));
        }
        if node.disk.writing.is_none()
            && let Some(write) = process.take_write()
        {
            node.disk.writing = Some((self.now_ns + self.random.magnitude(50, 20_000) * US, write));
        }
    }
}
