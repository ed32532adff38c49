//! The Helm chart refuses a setting that its own list lacks, so that list must follow the node's settings.

use std::collections::BTreeSet;

use annulus::config::Config;

#[test]
fn chart_lists_exactly_the_settings_of_the_node() {
    let docs = Config::docs();
    let names = docs.lines().skip(2).map(|row| row.split('`').nth(1).unwrap());
    // A table such as `[wal]` has a row of its own.
    let node: BTreeSet<&str> = names.filter(|name| !name.starts_with('[')).collect();
    let list = include_str!("../../../deploy/helm/annulus/settings.txt");
    let chart: BTreeSet<&str> = list.lines().collect();
    let differing: Vec<_> = node.symmetric_difference(&chart).collect();
    assert!(
        differing.is_empty(),
        "add or remove in deploy/helm/annulus/settings.txt: {differing:?}"
    );
}
