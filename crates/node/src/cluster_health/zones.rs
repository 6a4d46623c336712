//! Finds the zones that the cluster cannot lose.

use super::Evidence;
use std::collections::BTreeSet;

/// The zones without which a group that has a quorum of available voters would have none.
pub(super) fn critical_zones(evidence: &Evidence) -> Vec<String> {
    let zone_of = |node| evidence.nodes.get(&node).map(|node| &node.zone);
    if evidence.nodes.values().all(|node| Some(&node.zone) == zone_of(evidence.seen_by)) {
        return Vec::new();
    }
    let mut critical = BTreeSet::new();
    for membership in evidence.groups.values().filter_map(|group| group.membership.as_ref()) {
        let has_quorum_without = |zone| {
            membership.is_quorum(|_, node| evidence.is_available(node) && zone_of(node) != zone)
        };
        if has_quorum_without(None) {
            let zones = membership.members().into_values().filter_map(zone_of);
            critical.extend(zones.filter(|zone| !has_quorum_without(Some(*zone))));
        }
    }
    critical.into_iter().cloned().collect()
}
