//! The traffic of an idle node does not grow with the cluster.

use flotilla_sim::traffic::measure;

fn assert_scales_to(nodes: u32) {
    let [small, large] = [6, nodes].map(|nodes| measure(nodes, 1).expect("it runs"));
    assert!(small.median.messages > 0.0, "{small:?}");
    assert!(large.median.messages <= 1.5 * small.median.messages, "{small:?}, {large:?}");
    assert!(large.median.bytes <= 1.5 * small.median.bytes, "{small:?}, {large:?}");
    assert!((1..=1_000).contains(&large.change_bytes_per_node), "{large:?}");
}

#[test]
fn traffic_per_node_stays_low_with_24_nodes() {
    assert_scales_to(24);
}

#[test]
#[ignore = "long"]
fn traffic_per_node_stays_low_with_96_nodes() {
    assert_scales_to(96);
}
