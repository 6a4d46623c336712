//! Redis clients on a network: Sentinels, and passwords without TLS.

use super::{Machines, read};

const APPS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/apps");

/// Runs a command on the first machine, which must succeed. Returns its output.
fn output_of(machines: &Machines, line: &str) -> String {
    let status = machines.run(0, &format!("timeout 120 {line} >result 2>&1")).0.wait();
    let output = read(&machines.directory(0).join("result"));
    assert!(status.expect("our child").success(), "{line}: {output}");
    output.trim().to_owned()
}

#[test]
#[ignore = "needs root, iproute2 and crates/harness/apps/install"]
fn program_of_the_readme_survives_the_kill_of_its_node() {
    let mut machines = Machines::create(1);
    machines.start(0, r#"env TMPDIR="$PWD" flotilla demo"#, "Ctrl-C");
    let mut parts = include_str!("../../../../README.md").split("```");
    let program = parts.find_map(|part| part.strip_prefix("python\n")).expect("a program");
    std::fs::write(machines.directory(0).join("jobs.py"), program).expect("written");
    let output = output_of(&machines, &format!("{APPS}/.venv/bin/python jobs.py"));
    assert_eq!(output, "['mail-1']\nmail-2");
}

#[test]
#[ignore = "needs root, iproute2 and redis-tools"]
fn password_works_without_tls_and_doctor_names_the_risk() {
    let mut machines = Machines::create(1);
    let host = machines.networks.address(0);
    let serve = format!(
        "flotilla serve --name n1 --insecure --require-credentials --http-addr {host}:7070 \
         --resp-addr {host}:6380 --sentinel-addr {host}:26379"
    );
    machines.start(0, &serve, "has created cluster");
    // Commands also see the nodes of other tests.
    let endpoint = format!("--endpoint http://{host}:7070");
    let token = output_of(&machines, &format!("flotilla user create app --write '' {endpoint}"));
    let set = format!("redis-cli -h {host} -p 6380 set a 1");
    assert!(output_of(&machines, &set).starts_with("NOAUTH"));
    assert_eq!(output_of(&machines, &format!("env REDISCLI_AUTH={token} {set}")), "OK");
    assert!(
        output_of(&machines, &format!("redis-cli -h {host} -p 26379 role")).contains("mymaster")
    );
    // Its exit code also depends on the disk and the load of this machine.
    let report = output_of(&machines, &format!("sh -c 'flotilla doctor {endpoint} || true'"));
    assert!(report.contains("clients may connect to n1 without TLS"), "{report}");
    assert!(!report.contains("no node is open"), "{report}");
}

#[test]
#[ignore = "needs root, iproute2 and curl"]
fn certificate_has_the_advertised_names_of_redis_and_sentinel() {
    let mut machines = Machines::create(1);
    let host = machines.networks.address(0);
    let serve = format!(
        "flotilla serve --http-addr {host}:7070 --resp-addr 0.0.0.0:6380 --advertise-resp \
         redis.test:6380 --sentinel-addr 0.0.0.0:26379 --advertise-sentinel sentinel.test:26379"
    );
    machines.start(0, &serve, "its Sentinel is at sentinel.test:26379");
    output_of(
        &machines,
        &format!("sh -c 'flotilla cluster ca --endpoint https://{host}:7070 >ca.pem'"),
    );
    // All ports have the same certificate, and curl checks names, unlike redis-cli.
    for name in ["redis.test", "sentinel.test"] {
        let options = format!("--noproxy '*' --cacert ca.pem --resolve {name}:7070:{host}");
        output_of(&machines, &format!("curl {options} https://{name}:7070/livez"));
    }
}
