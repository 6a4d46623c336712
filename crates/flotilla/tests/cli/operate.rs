//! Commands that move replicas and leaders.

use super::proxy::{self, Action};
use super::{TestCluster, flotilla, wait_for};

#[test]
fn drain_replace_and_leader_change_the_cluster() {
    let mut cluster = TestCluster::start(4);
    cluster.command(&["drain", "n4"]);
    let status = cluster.status();
    let drained = status.node("n4").expect("n4 is still a member");
    assert_eq!((&*drained.state, drained.replicas), ("draining", 0));
    cluster.command(&["drain", "n4", "--undo"]);
    wait_for("replicas on n4", || (cluster.status().node("n4")?.replicas > 0).then_some(()));

    cluster.command(&["replace", "n3", "n4"]);
    cluster.wait_removed(2);
    cluster.wait_settled();
    assert!(cluster.status().members().all(|node| node.name != "n3" && node.replicas == 8));

    // Moves a leader from the node with the most to the one with the fewest, so rebalancing does
    // not move it back.
    let (shard, to) = wait_for("even leaders", || {
        let status = cluster.status();
        let mut nodes: Vec<_> =
            status.members().map(|node| (node.leaders, node.name.clone())).collect();
        nodes.sort();
        let [(2, fewest), _, (3, most)] = &nodes[..] else { return None };
        Some((
            status.shards.iter().find(|shard| shard.leader.as_ref() == Some(most))?.id,
            fewest.clone(),
        ))
    });
    cluster.command(&["leader", &shard.0.to_string(), "--to", &to]);
    wait_for("new leader", || {
        let status = cluster.status();
        status
            .shards
            .iter()
            .any(|found| found.id == shard && found.leader.as_ref() == Some(&to))
            .then_some(())
    });
}

#[test]
fn preferred_node_leads_all_shards() {
    let cluster = TestCluster::start(3);
    assert_eq!(cluster.command(&["prefer-leaders", "n2", "n3"]), "leaders prefer n2, then n3\n");
    let line = "leaders prefer n2, then n3; n2 leads 8 of 8 shards\n";
    wait_for("leaders on n2", || cluster.command(&["status"]).contains(line).then_some(()));
    for (arguments, expected) in [
        (["prefer-leaders", "n9"], "unknown node or zone \"n9\"; the members are n1, n2, n3"),
        (["prefer-leaders", "n1,n1"], "repeated name"),
        (["prefer-leaders", "a,b,c,d,e,f,g,h,i,j,k,l,m,n,o,p,q"], "more than 16 names"),
        (["prefer-leaders", ""], "a value is required"),
    ] {
        let (code, _, error) = cluster.run(&["cluster", arguments[0], arguments[1]]);
        assert!(code != 0 && error.contains(expected), "{arguments:?}: {error}");
    }
    // On a busy machine, n2 can be unfit to lead for a moment. Then n3 may lead.
    wait_for("the refusal of another leader", || {
        let (code, _, error) = cluster.run(&["cluster", "leader", "0"]);
        (code != 0 && error.contains("cannot lead s0")).then_some(())
    });
    cluster.command(&["prefer-leaders", "--none"]);
    assert_eq!(cluster.command(&["prefer-leaders"]), "leaders are spread over all nodes\n");
}

#[test]
fn rebalance_limit_takes_plain_numbers_and_warns_of_low_ones() {
    let cluster = TestCluster::start(1);
    let endpoint = format!("--endpoint={}", cluster.endpoints());
    for (rate, expected, warns) in [("10485760", "10MiB/s", false), ("32KiB", "32KiB/s", true)] {
        let (code, out, error) = flotilla(&["cluster", "rebalance", "limit", rate, &endpoint]);
        assert!(code == 0 && out.contains(expected), "{out}{error}");
        assert_eq!(error.contains("below 64KiB/s"), warns, "{error}");
    }
}

#[test]
fn recover_with_yes_prints_the_plan_and_carries_it_out() {
    const PLAN: &str = r#"{"plan":"00ff","gone":["n2"],"absent":[],"whole":0,"under_way":[],
        "lost":[{"shard":0,"node":"n1","keeps":null,"gone":["n2"]}]}"#;
    let cluster = TestCluster::small();
    let endpoint = proxy::start(&cluster, |head| match head.strip_prefix("POST /v1/cluster/") {
        Some(rest) if rest.starts_with("recover?dry_run=true") => Action::ok(PLAN),
        Some(rest) if rest.starts_with("recover?plan=00ff") => Action::ok("\"carried out\""),
        _ => Action::Forward(head),
    });
    let recover = ["cluster", "recover", "--json", "--endpoint", &endpoint];
    assert_eq!(flotilla(&recover).1, format!("{PLAN}\n"));
    let (_, out, error) = flotilla(&[&recover[..], &["--yes"]].concat());
    assert_eq!(out, format!("{PLAN}\n\"carried out\"\n"), "{error}");
}
