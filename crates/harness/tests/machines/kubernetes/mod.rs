//! The Helm chart and the plain manifests: an API server accepts them, and their pods form a
//! cluster.

mod api_server;
mod kubelet;
mod pods;
mod rollouts;

use crate::names::with_names;
use crate::{DEPLOY, Machines, read};
use api_server::ApiServer;
use pods::{POD, decode};
use serde_json::{Value, json};
use std::fs;

const NODES: &str = "statefulset/kv-flotilla";
const APP_SECRET: &str = "secret/kv-flotilla-app";
/// The machine of the application.
const CLIENT: usize = 3;

fn helm(action: &str, flags: &str) -> String {
    format!("helm {action} kv {DEPLOY}/helm/flotilla {flags}")
}

/// Installs the chart of release 0.4.0.
fn install_earlier_chart(api: &ApiServer, flags: &str) {
    install_chart_of(api, "b2853739", flags);
}

/// Takes it from the history of the repository.
fn install_chart_of(api: &ApiServer, commit: &str, flags: &str) {
    let git = format!(r#"git -c "safe.directory=*" -C {DEPLOY}/.."#);
    api.run(&format!(r#"{git} archive -o "$PWD/earlier.tar" {commit}:deploy/helm"#));
    api.run("tar xf earlier.tar");
    api.run(&format!("helm install kv ./flotilla {flags}"));
}

/// Installs the chart, and prepares its three pods.
fn install(api: &ApiServer, flags: &str) -> Machines {
    api.run(&helm("install", flags));
    let set = api.get(NODES);
    assert_eq!(set["spec"]["replicas"], 3);
    api.assert_admits(&set["spec"]);
    let machines = Machines::create(4);
    machines.publish_pods(&set, 3, "kv-flotilla");
    for pod in 0..3 {
        machines.prepare_pod(pod, api, &set);
    }
    machines
}

impl Machines {
    fn wait_for_failover(&self) {
        self.repeat(1, "flotilla cluster status", "can lose any 1 node");
    }

    fn trust(&self, authority: &str) {
        fs::create_dir_all(self.directory(CLIENT)).expect("created");
        fs::write(self.directory(CLIENT).join("ca.crt"), authority).expect("written");
    }

    /// `redis-cli` does not check the name in a certificate.
    fn assert_certified(&self, address: &str) {
        let (host, _) = address.split_once(':').expect("a port");
        let checks = format!("-CAfile ca.crt -verify_return_error -verify_hostname {host}");
        self.output(CLIENT, &format!("openssl s_client -x509_strict -connect {address} {checks}"));
    }

    /// Follows the answer of a Sentinel, and reads the key `k` there.
    fn assert_sentinel_works(&self, sentinel: &str, token: &str) {
        let cli = |address: &str| {
            self.assert_certified(address);
            format!("redis-cli --no-auth-warning --cacert ca.crt -u rediss://app:{token}@{address}")
        };
        let question = format!("{} sentinel get-master-addr-by-name mymaster", cli(sentinel));
        let master = self.repeat(CLIENT, &question, "6380").trim().replace('\n', ":");
        self.repeat(CLIENT, &format!("{} get k", cli(&master)), "kept");
    }
}

#[test]
#[ignore = "needs root, iproute2, redis-tools, openssl, Helm, Kubernetes and etcd"]
fn chart_serves_applications_also_after_the_first_pod_loses_its_volume() {
    let api = ApiServer::start();
    let mut machines = install(&api, "");
    for pod in [2, 0, 1] {
        machines.start_pod(pod);
    }
    machines.wait_for_failover();
    let app = api.get(APP_SECRET);
    machines.trust(&decode(&app, "ca.crt"));
    machines.assert_certified(&format!("{}:{}", decode(&app, "host"), decode(&app, "port")));
    let cli = format!("redis-cli --cacert ca.crt -u {}", decode(&app, "url"));
    machines.repeat(CLIENT, &format!("{cli} flushall"), "OK");
    machines.repeat(CLIENT, &format!("{cli} set k kept"), "OK");
    machines.repeat(CLIENT, &format!("{cli} cluster info"), "cluster support disabled");

    machines.kill_pods();
    machines.lose_volume(0);
    machines.start_pod(0);
    machines.repeat(0, "cat output", "waiting until a node of --join has a cluster");
    let probe = |path| format!("curl -ski --noproxy 127.0.0.1 https://127.0.0.1:7070/{path}");
    machines.repeat(0, &probe("livez"), "200 OK");
    machines.repeat(0, &probe("readyz"), "503 Service");
    machines.start_pod(1);
    machines.start_pod(2);
    machines.repeat(0, "cat output", "has joined cluster");
    machines.wait_for_failover();
    for sentinel in decode(&app, "sentinels").split(',') {
        machines.assert_sentinel_works(sentinel, &decode(&app, "password"));
    }
    machines.repeat(0, "flotilla doctor", "all running nodes are connected");
}

#[test]
#[ignore = "needs root, iproute2, redis-tools, openssl, Helm, Kubernetes and etcd"]
fn chart_without_tls_forms_one_cluster_in_any_order_and_requires_a_token() {
    let api = ApiServer::start();
    let mut machines = install(&api, "--set tls.enabled=false,shards=1");
    let url = decode(&api.get(APP_SECRET), "url");
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        for pod in order {
            machines.start_pod(pod);
        }
        for (pod, how) in ["has created", "has joined", "has joined"].into_iter().enumerate() {
            machines.repeat(pod, "cat output", how);
        }
        machines.repeat(CLIENT, &format!("redis-cli -u {url} set k v"), "OK");
        machines.repeat(CLIENT, "redis-cli -h kv-flotilla -p 6380 get k", "NOAUTH");
        machines.kill_pods();
        for pod in order {
            machines.lose_volume(pod);
        }
    }
}

#[test]
#[ignore = "needs root, iproute2, openssl, Helm, Kubernetes and etcd"]
fn upgrades_of_the_chart_keep_secrets_and_pods() {
    let api = ApiServer::start();
    let data = |kind: &str| api.get(&format!("secret/kv-flotilla-{kind}"))["data"].take();
    let template = || -> Value { api.get(NODES)["spec"]["template"].take() };
    api.run(&format!(
        "helm lint --strict {DEPLOY}/helm/flotilla --set metrics.serviceMonitor.enabled=true"
    ));
    api.assert_refuses(&helm("install", "--set replicaCount=5"), "replicaCount");
    api.run(&helm("install", ""));
    let [auth, tls, app] = ["auth", "tls", "app"].map(data);
    let pods = template();
    let image = concat!("flotilla:", env!("CARGO_PKG_VERSION"));
    assert_eq!(pods["spec"]["containers"][0]["image"], image);

    api.run(&helm("upgrade", "--set size=5"));
    assert_eq!([&data("auth"), &data("tls"), &template()], [&auth, &tls, &pods]);
    api.assert_refuses(&helm("upgrade", "--set size=3"), "flotilla cluster remove");
    api.run(&helm("upgrade", "--set size=3,allowShrink=true,hostNames={kv.test}"));
    assert_ne!(data("tls")["tls.crt"], tls["tls.crt"]);
    assert_eq!(data("app"), app);

    for flags in [
        "--set spread.zones=required,spread.machines=required,storage.className=fast,ipv6=true",
        "--set auth.existingSecret=kv-flotilla-auth,tls.existingSecret=kv-flotilla-tls",
    ] {
        api.run("helm uninstall kv");
        api.run(&helm("install", flags));
        api.assert_admits(&api.get(NODES)["spec"]);
        assert_eq!(data("app"), app, "{flags}");
    }

    api.run("helm uninstall kv");
    let claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "data-kv-flotilla-3"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    });
    api.write("claim.json", &claim.to_string());
    api.run("kubectl create -f claim.json");
    api.assert_refuses(&helm("install", ""), "leaves out the data of kv-flotilla-3");
}

#[test]
#[ignore = "needs root, iproute2, git, openssl, Helm, Kubernetes and etcd"]
fn upgrade_certifies_addresses_and_restores_a_token_after_a_rollback() {
    let api = ApiServer::start();
    install_earlier_chart(&api, "--set hostNames={10.0.0.10}");
    let store_token = |token: &str| {
        api.write("token.json", &json!({"stringData": {"app-token": token}}).to_string());
        api.run("kubectl patch secret kv-flotilla-auth --patch-file token.json");
        api.run(&helm("upgrade", "--reuse-values"));
        assert_eq!(decode(&api.get(APP_SECRET), "password"), token);
    };
    api.write("ca.crt", &decode(&api.get(APP_SECRET), "ca.crt"));
    store_token("rotated");
    api.write("tls.crt", &decode(&api.get("secret/kv-flotilla-tls"), "tls.crt"));
    api.run("openssl verify -CAfile ca.crt -verify_ip 10.0.0.10 tls.crt");

    api.run("helm rollback kv 1 --force-conflicts");
    assert_ne!(decode(&api.get("secret/kv-flotilla-auth"), "app-token"), "rotated");
    store_token("rotated");
}

#[test]
#[ignore = "needs root, iproute2, git, openssl, Helm, Kubernetes and etcd"]
fn only_a_new_release_requires_a_machine_for_each_pod() {
    let api = ApiServer::start();
    let pod = || -> Value { api.get(NODES)["spec"]["template"]["spec"].take() };
    install_chart_of(&api, "08267bd4", "");
    let mut earlier = pod();
    api.run(&helm("upgrade", ""));
    // Only a new cluster reads this variable.
    let variables = earlier["containers"][0]["env"].as_array_mut().expect("variables");
    variables.retain(|variable| variable["name"] != "FLOTILLA_SHARDS");
    let upgraded = pod();
    assert_eq!(upgraded["affinity"], earlier["affinity"]);
    assert_eq!(upgraded["containers"][0]["env"], earlier["containers"][0]["env"]);

    api.run("helm uninstall kv");
    for action in ["install", "upgrade"] {
        api.run(&helm(action, ""));
        let rules = &pod()["affinity"]["podAntiAffinity"];
        assert!(rules["requiredDuringSchedulingIgnoredDuringExecution"].is_array(), "{rules}");
    }
}

#[test]
#[ignore = "needs root, iproute2, redis-tools, openssl, Kubernetes and etcd"]
fn pods_of_the_manifest_form_one_cluster() {
    let api = ApiServer::start();
    api.assert_refuses("kubectl run unrestricted --image flotilla", "violates PodSecurity");
    api.run(&format!("kubectl apply -f {DEPLOY}/kubernetes -f {DEPLOY}/backup/cronjob.yaml"));
    api.assert_admits(&api.get("cronjob/flotilla-backup")["spec"]["jobTemplate"]["spec"]);
    let set = api.get("statefulset/flotilla");
    api.assert_admits(&set["spec"]);
    let mut machines = Machines::create(4);
    // The last pod never starts.
    machines.publish_pods(&set, 4, "flotilla-redis");

    machines.prepare_pod(1, &api, &set);
    let without_secret = read(&machines.directory(1).join("pod"));
    let (code, error) = machines.command(1, POD);
    assert!(code == Some(2) && error.contains("only flotilla-0 may create"), "{error}");
    assert!(!machines.directory(1).join("data").exists());

    machines.prepare_pod(0, &api, &set);
    machines.start_pod(0);
    api.run(&format!(
        "kubectl create secret generic flotilla-join \
         --from-literal=FLOTILLA_JOIN=https://flotilla:7070 --from-literal=FLOTILLA_JOIN_TOKEN={}",
        create_token(&machines, "flotilla cluster join-token --expires never", "fj_")
    ));
    for pod in 1..3 {
        machines.prepare_pod(pod, &api, &set);
        machines.start_pod(pod);
    }
    machines.wait_for_failover();
    let token = create_token(&machines, "flotilla user create app --admin", "ft_");
    machines.trust(&machines.output(0, "flotilla cluster ca"));
    machines.output(0, "flotilla put k kept");
    machines.assert_certified("flotilla-redis:6380");
    machines.assert_sentinel_works("flotilla-redis:26379", &token);

    machines.stop(1);
    let hook = kubelet::hook_of(&set["spec"]["template"], "flotilla-2").expect("a hook");
    machines.start(2, &with_names(&hook), "still needs flotilla-2");
    fs::write(machines.directory(1).join("pod"), without_secret).expect("written");
    machines.start_pod(1);
    machines.repeat(1, "cat output", "has restarted");
    machines.repeat(2, "cat output", "flotilla-2 can stop");
}

#[test]
#[ignore = "needs root, iproute2, openssl, Helm, Kubernetes and etcd"]
fn backup_pod_of_the_chart_stores_restore_points() {
    let api = ApiServer::start();
    let mut machines = install(&api, "--set backup.existingClaim=backups,shards=1");
    for pod in 0..3 {
        machines.start_pod(pod);
    }
    let backup = api.get("deployment/kv-flotilla-backup");
    api.assert_admits(&backup["spec"]);
    machines.prepare_pod(CLIENT, &api, &backup);
    machines.wait_for_failover();
    machines.output(0, "flotilla put k kept");
    let (process, _) = machines.run(CLIENT, &with_names(POD));
    machines.processes.push(process);
    machines.repeat(CLIENT, "flotilla restore backups/archive --dry-run --json", r#""keys":1"#);

    let to_s3 = "--set backup.s3Url=s3://bucket/kv,backup.envSecret=s3";
    api.assert_refuses(&helm("upgrade --reuse-values", to_s3), "two targets");
    api.run(&helm("upgrade", to_s3));
    api.assert_admits(&api.get("deployment/kv-flotilla-backup")["spec"]);

    api.run(&helm("upgrade", "--set standby.s3Url=s3://bucket/kv,standby.delay=1h"));
    let standby = &api.get("job/kv-flotilla-standby-3")["spec"];
    api.assert_admits(standby);
    assert_eq!(standby["template"]["spec"]["containers"][0]["args"][3], "--delay=1h");
}

#[test]
#[ignore = "needs root, iproute2, openssl, Helm, Kubernetes and etcd"]
fn jobs_of_the_chart_store_its_settings() {
    let api = ApiServer::start();
    let mut machines = install(&api, "--set shards=1,workerBeyondQuota=true --no-hooks");
    for pod in 0..3 {
        machines.start_pod(pod);
    }
    api.assert_refuses(&helm("template", "--set databases.1.cache=true"), "bytesMax");
    let values =
        "databases.1.cache=true,databases.1.bytesMax=8Mi,appDatabases={1},workerBeyondQuota=true";
    let jobs = api.run(&helm("template", &format!("--set {values} -s templates/settings.yaml")));
    api.write("jobs.yaml", &jobs);
    api.run("kubectl create -f jobs.yaml");
    machines.wait_for_failover();
    for name in ["db-1", "rights", "worker"] {
        let job = api.get(&format!("job/kv-flotilla-{name}"));
        api.assert_admits(&job["spec"]);
        machines.prepare_pod(CLIENT, &api, &job);
        machines.output(CLIENT, POD);
    }
    machines.repeat(0, "flotilla db list", "cache of 8MiB");
    machines.repeat(
        0,
        "flotilla user list",
        "app: read all keys, write all keys; only in database 1",
    );
    machines.repeat(0, "flotilla user list", "only in database 1; beyond quota");
}

fn create_token(machines: &Machines, line: &str, prefix: &str) -> String {
    let printed = machines.repeat(0, line, prefix);
    printed.split_whitespace().find(|word| word.starts_with(prefix)).expect("a token").to_owned()
}
