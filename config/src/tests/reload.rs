//! Tests for the settings that a reload can change.

use super::super::{reload::non_reloadable_changes, testing::with};

#[test]
fn only_services_and_limits_are_reloadable() {
    let running = with("cores = [0]", "cores = [0]").unwrap();
    let changes = |from: &str, to: &str| non_reloadable_changes(&running, &with(from, to).unwrap());
    assert_eq!(changes("port = 7\n", "port = 8\n"), "");
    let cores = changes("cores = [0]", "cores = [0, 1]");
    assert_eq!(cores, "+ node.cores[1] = 1\n");
    let limit = changes("[cluster]\n", "[cluster]\nmax_connections = 5\n");
    assert!(limit.contains("+ cluster.max_connections = 5\n"), "{limit}");
}
