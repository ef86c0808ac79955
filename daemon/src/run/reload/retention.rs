//! Decides which loaded configurations remain in memory.

use std::sync::Arc;

/// Number of recently offered configurations to retain, since the nodes may still agree on any of them.
const MAX_OFFERED: usize = 4;

/// The number of a loaded configuration and its files, which successive configurations share while they are unchanged.
pub type Version<'a, Files> = (u64, &'a Arc<Files>);

/// Returns, for each version, whether its files are referenced from outside `versions`.
pub fn has_used_files<Files>(versions: &[Version<'_, Files>]) -> Vec<bool> {
    let holders = |files| versions.iter().filter(|(_, other)| Arc::ptr_eq(other, files)).count();

    versions.iter().map(|(_, files)| Arc::strong_count(files) > holders(files)).collect()
}

/// Returns, for each version from the oldest to the newest, whether to retain it. `active` has the numbers of those
/// that the node uses or may switch to.
///
/// Files that a connection still sends keep one version, so that a poll loop never has to free them.
pub fn retained<Files>(versions: &[Version<'_, Files>], active: &[u64]) -> Vec<bool> {
    let used = has_used_files(versions);

    let is_retained = |(index, (number, files)): (usize, &Version<'_, Files>)| {
        let newer = &versions[index + 1..];
        let is_last_holder = !newer.iter().any(|(_, other)| Arc::ptr_eq(other, files));

        newer.len() < MAX_OFFERED || active.contains(number) || (used[index] && is_last_holder)
    };
    versions.iter().enumerate().map(is_retained).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn retained_numbers(files: &[Arc<()>], active: &[u64]) -> Vec<u64> {
        let versions = Vec::from_iter((0..).zip(files));
        let numbers = (0..).zip(retained(&versions, active));

        numbers.filter_map(|(number, is_retained)| is_retained.then_some(number)).collect()
    }

    #[test]
    fn reloads_with_unchanged_files_do_not_accumulate() {
        let served = Arc::new(());
        let files = vec![Arc::clone(&served); 100];

        assert_eq!(retained_numbers(&files, &[7]), [7, 96, 97, 98, 99]);
    }

    #[test]
    fn old_files_remain_while_a_connection_sends_them() {
        let (downloading, current) = (Arc::new(()), Arc::new(()));
        let mut files = vec![Arc::new(()), Arc::clone(&downloading), Arc::clone(&downloading)];
        files.extend(vec![current; 5]);

        assert_eq!(retained_numbers(&files, &[]), [2, 4, 5, 6, 7]);

        drop(downloading);
        assert_eq!(retained_numbers(&files, &[]), [4, 5, 6, 7]);
    }
}
