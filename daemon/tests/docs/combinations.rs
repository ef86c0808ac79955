//! Generates the tables of `docs/combinations.md` from the table that `holdfast check` uses.

use std::ptr;

use config::conflicts::features::{APPLIANCE, HOST_MODE};
use config::conflicts::{CONFLICTS, Feature};

use crate::page::{self, header, row};

fn is_listed(first: &Feature, second: &Feature) -> bool {
    let excludes = |feature: &Feature, other: &Feature| {
        let mut own = CONFLICTS.iter().filter(|conflict| ptr::eq(conflict.feature, feature));
        own.any(|conflict| conflict.excludes.iter().any(|excluded| ptr::eq(*excluded, other)))
    };
    excludes(first, second) || excludes(second, first)
}

/// Two features also conflict if they need different modes.
fn conflicts(first: &Feature, second: &Feature) -> bool {
    let need_both_modes =
        |host, appliance| is_listed(host, &APPLIANCE) && is_listed(appliance, &HOST_MODE);
    is_listed(first, second) || need_both_modes(first, second) || need_both_modes(second, first)
}

#[test]
fn table_of_combinations_is_current() {
    let named =
        CONFLICTS.iter().flat_map(|conflict| conflict.excludes.iter().chain([&conflict.feature]));
    let mut features = Vec::from_iter(named.copied());
    features.sort_by_key(|feature| {
        feature.name.trim_start_matches("a ").trim_start_matches("an ").to_lowercase()
    });
    features.dedup_by_key(|feature| feature.name);

    let mut text = header(&["feature", "setting", "cannot be combined with"]);
    for feature in &features {
        let others =
            features.iter().filter(|other| conflicts(feature, other)).map(|other| other.name);
        text += &row(&[feature.name, feature.setting, &Vec::from_iter(others).join("; ")]);
    }
    page::check("docs/combinations.md", &text);
}
