use super::facts::{Facts, NodeFacts};
use super::findings::findings;
use flotilla_client::{ClientError, Endpoint};
use flotilla_protocol::health::HealthLevel;
use flotilla_protocol::probes::{Micros, Probes};
use flotilla_protocol::verdict::{Finding, Symptom, VerdictStage};
use serde_json::json;
use std::collections::BTreeMap;
use std::io::ErrorKind;

const GIB: f64 = (1_u64 << 30) as f64;

/// Three nodes and two shards without problems.
fn healthy() -> Facts {
    let names = ["n1", "n2", "n3"];
    let address = |name: &str, port: u16| format!("10.0.0.{}:{port}", &name[1..]);
    let node = |name: &str| {
        json!({
            "name": name, "id": name[1..], "http": address(name, 7070), "peer": address(name,
            7071), "resp": null, "zone": "", "state": "up",
            "replicas": 2, "leaders": 1, "bytes": 9,
        })
    };
    let shard = |id: u16| {
        let replicas = names.map(|name| json!({ "node": name, "role": "voter" }));
        json!({
            "id": id, "slots": [id * 8192, id * 8192 + 8191], "leader": names[id as usize],
            "term": 1, "replicas": replicas,
        })
    };
    let status = json!({
        "cluster_id": "c1", "replicas_wanted": 3, "shards_total": 2, "control": { "leader": "n1",
        "voters": names },
        "nodes": names.map(node), "shards": [shard(0), shard(1)], "moves": [],
        "rebalancing": { "paused": false, "bytes_per_second": 0, "throttled": false },
        "shards_min": 2, "seen_by": "n1", "authoritative": true,
        "health": { "level": "ok", "can_lose_nodes": 1, "summary": "can lose any 1 node",
        "problems": [], "unreachable": [], "shards_incomplete": 0 },
    });
    let facts = |name: &str| {
        let links = names
            .iter()
            .filter(|peer| **peer != name)
            .map(|peer| (format!("flotilla_link_up{{peer=\"{peer}\"}}"), 1.0));
        let values = [
            ("flotilla_build_info{version=\"0.9.0\",format=\"1\"}", 1.0),
            ("flotilla_log_sync_recent_seconds", 0.002),
            ("flotilla_disk_free_bytes", 50.0 * GIB),
            ("flotilla_disk_total_bytes", 100.0 * GIB),
            ("process_open_fds", 90.0),
            ("process_max_fds", 65536.0),
            ("flotilla_memory_available_bytes", 8.0 * GIB),
            ("flotilla_damaged_replicas", 0.0),
            ("flotilla_certificate_remaining_seconds", 20.0 * 86_400.0),
        ];
        let metrics: BTreeMap<String, f64> =
            links.chain(values.map(|(name, value)| (name.to_owned(), value))).collect();
        NodeFacts { metrics, clock: Some((0.001, 0.001)) }
    };
    let nodes = names.map(|name| (name.to_owned(), Ok(facts(name)))).into();
    Facts {
        strangers: Vec::new(),
        status: serde_json::from_value(status).expect("a status"),
        nodes,
    }
}

impl Facts {
    fn node(&mut self, name: &str) -> &mut NodeFacts {
        self.nodes.get_mut(name).expect("a member").as_mut().expect("a response")
    }

    fn set(&mut self, node: &str, metric: &str, value: f64) {
        *self.node(node).metrics.get_mut(metric).expect("a metric") = value;
    }

    /// The other nodes lose their connections, and the cluster reports missing replicas.
    fn lose(&mut self, node: &str, error: impl Fn(Endpoint) -> ClientError) {
        let endpoint = self
            .status
            .node(node)
            .and_then(|node| node.http.clone())
            .expect("an address")
            .parse()
            .expect("valid");
        self.nodes.insert(node.to_owned(), Err(error(endpoint)));
        for other in self.nodes.values_mut().flatten() {
            other.metrics.insert(format!("flotilla_link_up{{peer=\"{node}\"}}"), 0.0);
        }
        self.degrade(
            "2 shards have 2 of 3 replicas: start the nodes that are down, or another one with \
             --join",
        );
    }

    fn degrade(&mut self, problem: &str) {
        self.status.health.level = HealthLevel::Degraded;
        self.status.health.shards_incomplete = 2;
        self.status.health.problems.push(problem.to_owned());
    }
}

fn refused(endpoint: Endpoint) -> ClientError {
    ClientError::Connect { endpoint, source: ErrorKind::ConnectionRefused.into() }
}

#[test]
fn healthy_cluster_has_one_line_per_check() {
    let findings = findings(&healthy());
    assert!(findings.iter().all(|finding| finding.fix.is_none()), "{findings:?}");
    let lines: Vec<String> =
        findings.iter().map(|finding| format!("{}: {}", finding.check, finding.text)).collect();
    let expected = [
        "nodes: 3 of 3 responding",
        "links: all running nodes are connected to each other",
        "shards: all 2 have a leader",
        "clocks: differ by at most 2 ms",
        "disk latency: a log sync takes at most 2.0 ms on average",
        "disk space: at least 50.00 GiB free",
        "replicas: can lose any 1 node",
        "layout: the cluster keeps at least 2 shards; each node has all data, so most loads would \
         be faster after `flotilla cluster set-shards 1`",
        "open files: each node may open at least 65536",
        "memory: at least 8.00 GiB available",
        "versions: all nodes run 0.9.0 (format 1)",
        "certificates: none expires within a week",
        "security: clients on the network need TLS and credentials",
        "rebalancing: on",
        "stored data: no damaged replicas",
    ];
    assert_eq!(lines, expected);
}

/// A planted problem, and the text and the fix of each expected finding.
type Case = (fn(&mut Facts), &'static [(&'static str, &'static str)]);

#[test]
fn each_problem_is_found_with_its_fix_and_nothing_else() {
    let cases: [Case; 17] = [
        (
            |facts| facts.status.nodes[1].plain_links = true,
            &[(
                "anyone on the network has full access through n2, at least over HTTP",
                "give clients tokens or passwords, then restart one node at a time: without \
                 --insecure if they use TLS, or else with --require-credentials",
            )],
        ),
        (
            |facts| facts.set("n2", "flotilla_link_up{peer=\"n3\"}", 0.0),
            &[(
                "n2 (10.0.0.2:7071) and n3 (10.0.0.3:7071) cannot connect to each other",
                "open both ports in the firewall, or correct --advertise-peer; test them with `nc \
                 -vz 10.0.0.3 7071` on n2 and `nc -vz 10.0.0.2 7071` on n3",
            )],
        ),
        (
            |facts| facts.node("n3").clock = Some((3600.001, 0.001)),
            &[(
                "the clock of n3 is 3600.0 s ahead of that of n2",
                "run `timedatectl set-ntp true` on its machine",
            )],
        ),
        (
            |facts| facts.set("n1", "flotilla_log_sync_recent_seconds", 0.25),
            &[(
                "n1 needs 250 ms to sync its log",
                "run `iostat -x 1` on n1 to see what uses its disk, or move its data directory to \
                 a faster one",
            )],
        ),
        (
            |facts| facts.set("n2", "flotilla_certificate_remaining_seconds", 2.0 * 86_400.0),
            &[(
                "the certificate of n2 expires in 2 days",
                "replace the files of --tls-cert and --tls-key on n2; it reads them again without \
                 a restart",
            )],
        ),
        (
            |facts| facts.set("n2", "process_max_fds", 1024.0),
            &[(
                "n2 may open 1024 files and has opened 90",
                "restart n2 after `ulimit -n 65536`, or with LimitNOFILE=65536 in its systemd unit",
            )],
        ),
        (
            |facts| facts.set("n3", "flotilla_disk_free_bytes", GIB),
            &[(
                "n3 has 1.00 GiB of 100.00 GiB free",
                "delete other files, enlarge the file system, or start another node with --join",
            )],
        ),
        (
            |facts| {
                let metrics = &mut facts.node("n3").metrics;
                metrics.retain(|name, _| !name.starts_with("flotilla_build_info"));
                metrics
                    .insert("flotilla_build_info{version=\"0.10.0\",format=\"2\"}".to_owned(), 1.0);
            },
            &[(
                "0.9.0 (format 1) on n1, n2; 0.10.0 (format 2) on n3",
                "install 0.10.0 (format 2) on n1, n2, and restart one node at a time",
            )],
        ),
        (
            |facts| facts.lose("n3", refused),
            &[(
                "n3 is down: cannot connect to http://10.0.0.3:7070",
                "start it again with the same flags; if its data is lost, get a TOKEN with \
                 `flotilla cluster join-token`, and run `flotilla serve --name n3 --http-addr \
                 10.0.0.3:7070 --peer-addr 10.0.0.3:7071 --join 10.0.0.1:7070 --replace \
                 --join-token TOKEN` on its machine, with an empty data directory (for a \
                 service, or a node with further settings, add the name and the flags for \
                 joining to those instead); if it never returns, run `flotilla cluster remove n3 \
                 --force`",
            )],
        ),
        (
            |facts| facts.lose("n3", |endpoint| ClientError::TimedOut { endpoint }),
            &[(
                "n3 accepts connections at http://10.0.0.3:7070, but does not respond: it is \
                 frozen or overloaded",
                "run `kill -CONT $(pidof flotilla)` on its machine; if this does not help, \
                 restart the node",
            )],
        ),
        (
            |facts| {
                facts.lose("n2", refused);
                facts.lose("n3", refused);
                for shard in &mut facts.status.shards {
                    shard.leader = None;
                }
            },
            &[
                (
                    "n2 is down: cannot connect to http://10.0.0.2:7070",
                    "start it again with the same flags",
                ),
                (
                    "n3 is down: cannot connect to http://10.0.0.3:7070",
                    "start it again with the same flags",
                ),
                (
                    "2 of 2 have no leader and do not serve requests: s0, s1",
                    "start the nodes that are down; if their data is lost, run `flotilla cluster \
                     recover`",
                ),
            ],
        ),
        (
            |facts| facts.status.rebalancing.paused = true,
            &[("paused", "run `flotilla cluster rebalance resume`")],
        ),
        (
            |facts| facts.degrade("2 shards have 2 of 3 replicas: start another node with --join"),
            &[("2 shards have 2 of 3 replicas", "start another node with --join")],
        ),
        (
            |facts| facts.set("n1", "flotilla_damaged_replicas", 2.0),
            &[(
                "n1 has 2 damaged replicas, which are replaced when the other nodes have their \
                 data",
                "if no other node has it, run `flotilla export --skip-damaged`, or restore a \
                 backup; to find the damaged files, stop n1 and run \
                 `flotilla check --data-dir DIR`",
            )],
        ),
        (
            |facts| facts.set("n1", "flotilla_memory_available_bytes", GIB / 8.0),
            &[(
                "the machine or container of n1 has 128.00 MiB available",
                "stop other programs there, or restart the node with a smaller --memory-bytes",
            )],
        ),
        (
            |facts| {
                facts.lose("n2", refused);
                facts.nodes.insert("n2".to_owned(), Ok(NodeFacts::default()));
            },
            &[(
                "n2 is still starting",
                "wait until it has read its data; /readyz shows the progress",
            )],
        ),
        (
            |facts| {
                _ = facts
                    .nodes
                    .insert("n3".to_owned(), Err(refused("10.0.0.3:7070".parse().expect("valid"))))
            },
            &[(
                "n3 runs, but this machine has no access: cannot connect to http://10.0.0.3:7070",
                "open this port in the firewall, or restart n3 with an --advertise-http that \
                 clients reach",
            )],
        ),
    ];
    for (plant, expected) in cases {
        let mut facts = healthy();
        plant(&mut facts);
        let findings = findings(&facts);
        let problems: Vec<(&str, &str)> = findings
            .iter()
            .filter_map(|found| Some((&*found.text, found.fix.as_deref()?)))
            .collect();
        assert_eq!(problems, expected);
    }
}

#[test]
fn fix_for_a_missing_leader_depends_on_the_cause() {
    let check = |plant: fn(&mut Facts), expected: &str| {
        for check in ["shards", "control group"] {
            let mut facts = healthy();
            facts.status.authoritative = false;
            if check == "shards" {
                facts.status.shards[0].leader = None;
            }
            plant(&mut facts);
            let finding = findings(&facts).into_iter().find(|finding| finding.check == check);
            let fix = finding.and_then(|finding| finding.fix).expect("a problem");
            assert!(fix.starts_with(expected), "{check}: {fix}");
        }
    };
    let recover = "run `flotilla cluster recover`";
    check(|_| {}, "an election takes a few seconds; after that");
    check(|facts| facts.lose("n3", refused), "start the nodes");
    check(|facts| *facts.node("n3") = NodeFacts::default(), "wait until all nodes");
    check(|facts| facts.set("n2", "flotilla_link_up{peer=\"n3\"}", 0.0), "repair the links");
    check(|facts| facts.set("n1", "flotilla_damaged_replicas", 1.0), recover);
    check(|facts| facts.status.shards[0].replicas[0].damaged = true, recover);
}

#[test]
fn unsure_replicas_need_the_nodes_that_are_down() {
    let fix = |facts: &Facts| {
        findings(facts).into_iter().find(|finding| finding.check == "unsure replicas")?.fix
    };
    let mut facts = healthy();
    facts.node("n2").metrics.insert("flotilla_unsure_replicas".to_owned(), 0.0);
    assert_eq!(fix(&facts), None);
    facts.set("n2", "flotilla_unsure_replicas", 3.0);
    assert!(fix(&facts).is_some_and(|fix| fix.starts_with("they catch up")));
    facts.lose("n1", refused);
    assert!(fix(&facts).is_some_and(|fix| fix.starts_with("start the nodes")));
}

#[test]
fn slow_response_is_not_a_wrong_clock() {
    let mut facts = healthy();
    facts.node("n3").clock = Some((1.5, 1.4));
    assert!(findings(&facts).iter().all(|finding| finding.fix.is_none()));
}

#[test]
fn time_ahead_of_the_wall_clock_is_reported_on_a_single_node() {
    for (metric, expected) in [
        ("flotilla_time_ahead_seconds", "the time that n1 uses is 2 hours ahead"),
        ("flotilla_shard_clock_ahead_seconds", "a shard that n1 leads is 2 hours ahead"),
    ] {
        let mut facts = healthy();
        facts.nodes.retain(|name, _| name == "n1");
        facts.node("n1").metrics.insert(metric.to_owned(), 1.0);
        assert!(findings(&facts).iter().all(|finding| finding.fix.is_none()));
        facts.set("n1", metric, 7_200.0);
        let findings = findings(&facts);
        let problem = findings.iter().find(|finding| finding.fix.is_some()).expect("a problem");
        assert!(problem.check == "clocks" && problem.text.contains(expected), "{problem:?}");
    }
}

#[test]
fn container_is_judged_by_its_limit_and_budget() {
    let memory_with = |heap_mib: f64| {
        let mut facts = healthy();
        let sizes = [
            ("limit_bytes", 256.0),
            ("budget_bytes", 150.0),
            ("heap_bytes", heap_mib),
            ("available_bytes", 256.0 - heap_mib),
            ("bytes{part=\"caches\"}", 20.0),
            ("bytes{part=\"recent_rows\"}", 30.0),
        ];
        for (name, mib) in sizes {
            facts.node("n1").metrics.insert(format!("flotilla_memory_{name}"), mib * GIB / 1024.0);
        }
        findings(&facts).into_iter().find(|finding| finding.check == "memory").expect("a finding")
    };
    assert_eq!(memory_with(150.0).fix, None);
    assert_eq!(
        memory_with(200.0).text,
        "n1 uses 200.00 MiB of its budget of 150.00 MiB (recent rows 30.00 MiB, caches 20.00 MiB)"
    );
}

#[test]
fn slow_disk_does_not_hide_a_late_standby() {
    let mut facts = healthy();
    facts.set("n1", "flotilla_log_sync_recent_seconds", 5.0);
    facts.status.health.problems.push("the standby is 5 minutes behind: check it".to_owned());
    let problems = findings(&facts).into_iter().filter(|finding| finding.fix.is_some());
    assert_eq!(
        Vec::from_iter(problems.map(|finding| finding.check)),
        ["disk latency", "restore points"]
    );
}

#[test]
fn preference_for_a_removed_node_is_a_warning() {
    let mut facts = healthy();
    facts.status.prefer_leaders = vec!["n1".to_owned(), "n9".to_owned()];
    assert!(findings(&facts).iter().any(|one| one.check == "leaders" && one.fix.is_none()));
    let warnings = super::findings::warnings(&facts);
    assert_eq!(warnings[0].text, "leaders prefer n9, but no member has this name or zone");
}

#[test]
fn sick_node_and_slow_link_are_only_warnings() {
    let mut facts = healthy();
    let finding =
        Finding { symptom: Symptom::SlowReads, own: Micros(400_000), others: Micros(300) };
    let verdict = finding.status("n3", VerdictStage::Avoided);
    let status = &mut facts.status;
    status.health.level = HealthLevel::Degraded;
    status.health.problems.push(verdict.detail.clone());
    status.nodes[2].verdict = Some(verdict);
    for (one, other) in [(0, 1), (1, 0)] {
        let farthest = Some(status.nodes[other].id);
        status.nodes[one].probes =
            Some(Probes { round_trip_max: Micros(90_000), farthest, ..Probes::default() });
    }
    assert!(findings(&facts).iter().all(|finding| finding.fix.is_none()));
    let texts: Vec<String> =
        super::findings::warnings(&facts).into_iter().map(|one| one.text).collect();
    assert_eq!(
        texts,
        [
            "n3 is sick (a read from its disk takes 400 ms, against 0.3 ms on the others)",
            "up to 90 ms, between n1 and n2"
        ]
    );
}

#[test]
fn copy_that_does_not_fit_is_the_only_finding_about_its_disk() {
    let mut facts = healthy();
    facts.set("n3", "flotilla_disk_free_bytes", 1e6);
    let text = "n3 lacks 120MiB of disk space for a copy of s1";
    facts.status.health.problems.push(format!("{text}: free that much space"));
    let failed = findings(&facts).into_iter().filter(|finding| finding.fix.is_some());
    assert_eq!(failed.map(|finding| finding.text).collect::<Vec<_>>(), [text]);
}

#[test]
fn full_disk_names_the_largest_database_that_is_no_cache() {
    let mut facts = healthy();
    facts.set("n2", "flotilla_disk_free_bytes", 1e6);
    for (name, db, value) in
        [("bytes", 0, GIB), ("bytes", 1, 9.0 * GIB), ("is_cache", 1, 1.0), ("bytes", 2, 3.0 * GIB)]
    {
        facts.node("n1").metrics.insert(format!("flotilla_database_{name}{{db=\"{db}\"}}"), value);
    }
    let fix: String = findings(&facts).into_iter().filter_map(|finding| finding.fix).collect();
    assert!(fix.contains("database 2 is the largest, with 3.00 GiB"), "{fix}");
    assert!(fix.contains("`flotilla db set 2 --bytes-max SIZE`"), "{fix}");
}

#[test]
fn zone_that_the_cluster_cannot_lose_is_a_warning() {
    let mut facts = healthy();
    facts.status.health.critical_zones = vec!["a".to_owned()];
    assert!(findings(&facts).iter().all(|finding| finding.fix.is_none()));
    let warnings = super::findings::warnings(&facts);
    assert_eq!(warnings[0].text, "the loss of zone a would stop shards or the control group");
}

#[test]
fn advice_for_a_lost_node_has_one_case_in_each_line_and_names_its_sentinel() {
    let mut facts = healthy();
    facts.status.nodes[2].resp = Some("127.0.0.1:6382".to_owned());
    let setting = r#"flotilla_setting_info{name="advertise-sentinel",value="127.0.0.1:26379"}"#;
    facts.node("n1").metrics.insert(setting.to_owned(), 1.0);
    let steps = super::settings::replacement("n3", &facts).expect("a command");
    assert!(steps.contains("with its --sentinel-addr"), "{steps}");
    facts.status.nodes[2].sentinel = Some("127.0.0.1:26400".to_owned());
    let steps = super::settings::replacement("n3", &facts).expect("a command");
    assert!(steps.contains("--sentinel-addr 127.0.0.1:26400 "), "{steps}");
    assert!(!steps.contains("with its --sentinel-addr"), "{steps}");
    let text = super::lay_out("start it; if lost, run `a; b` there; if gone, run `c`");
    let lines = ["start it", "if lost, run", "`a; b`", "there", "if gone, run", "`c`"];
    assert_eq!(Vec::from_iter(text.lines().map(str::trim)), lines);
}

#[test]
fn one_shard_is_suggested_only_while_each_node_has_all_data() {
    let suggests = |change: fn(&mut Facts)| {
        let mut facts = healthy();
        change(&mut facts);
        let all = findings(&facts);
        all.iter().any(|one| one.text.contains("set-shards 1") && one.fix.is_none())
    };
    assert!(suggests(|_| {}));
    assert!(!suggests(|facts| facts.status.replicas_desired = 1));
    assert!(!suggests(|facts| facts.status.compact = true));
}

#[test]
fn spreading_is_suggested_if_only_the_leader_is_short_of_cpu_time() {
    // The lateness and the CPU time of each node, in ms.
    let suggests = |compact, figures: [[u32; 2]; 3]| {
        let mut facts = healthy();
        facts.status.compact = compact;
        facts.status.nodes[0].leaders = 2;
        for (node, [wake, cpu]) in facts.status.nodes.iter_mut().zip(figures) {
            let machine = &mut node.probes.insert(Probes::default()).machine;
            machine.wake = Micros(wake * 1_000);
            machine.cpu = Micros(cpu * 1_000);
        }
        let warnings = super::findings::warnings(&facts);
        warnings.iter().filter_map(|one| one.fix.as_ref()).any(|fix| fix.contains("set-shards 6"))
    };
    assert!(suggests(true, [[40, 500], [0, 200], [0, 200]]));
    assert!(!suggests(false, [[40, 500], [0, 200], [0, 200]]));
    assert!(!suggests(true, [[1, 500], [0, 200], [0, 200]]));
    assert!(!suggests(true, [[40, 500], [0, 400], [0, 400]]));
    assert!(!suggests(true, [[40, 500], [40, 200], [40, 200]]));
}

#[test]
fn lost_key_or_damage_of_one_of_two_voters_needs_a_recovery() {
    let mut facts = healthy();
    facts.strangers.push("n2".to_owned());
    facts.set("n1", "flotilla_damaged_replicas", 1.0);
    facts.status.shards[0].replicas[0].damaged = true;
    let recoveries =
        |facts: &Facts| format!("{:?}", findings(facts)).matches("cluster recover").count();
    assert_eq!(recoveries(&facts), 0);
    facts.status.control.voters.pop();
    facts.status.shards[0].replicas.pop();
    assert_eq!(recoveries(&facts), 2);
}
