//! Rollouts by the real StatefulSet controller while a pod is down. [`Kubelet`] checks the writes.

use super::api_server::ApiServer;
use super::kubelet::Kubelet;
use super::{NODES, helm, install_earlier_chart};
use serde_json::{Value, json};

fn start_control_plane() -> ApiServer {
    let mut api = ApiServer::start();
    api.start_controllers();
    api
}

fn upgrade(values: &str) -> String {
    helm("upgrade --reuse-values", &format!("--set {values}"))
}

fn set_strategy(api: &ApiServer, strategy: &Value) {
    api.write("patch.json", &json!({"spec": {"updateStrategy": strategy}}).to_string());
    api.run(&format!("kubectl patch {NODES} --patch-file patch.json"));
}

/// Gives a pod that is down the new spec, with which it starts.
fn replace(api: &ApiServer, kubelet: &mut Kubelet, number: usize) {
    api.run(&format!("kubectl delete pod kv-flotilla-{number} --wait=false"));
    kubelet.wait_for_new_spec(number);
    kubelet.repair(number);
}

#[test]
#[ignore = "needs root, iproute2, curl, git, openssl, Helm, Kubernetes and etcd"]
fn proof_of_writes_during_an_upgrade_with_any_pod_down() {
    let api = start_control_plane();
    install_earlier_chart(&api, "");
    let mut kubelet = Kubelet::start(&api, 3);

    // These pods have no hook. The steps are those of kubernetes.md.
    kubelet.fail(0);
    api.assert_refuses(&upgrade("podAnnotations.round=a"), "without kv-flotilla-0,");
    set_strategy(&api, &json!({"type": "OnDelete", "rollingUpdate": null}));
    api.run(&upgrade("podAnnotations.round=a"));
    replace(&api, &mut kubelet, 0);
    kubelet.wait_until_ready(0);
    kubelet.machines.wait_for_failover();
    set_strategy(&api, &Value::Null);
    kubelet.finish_rollout();

    // The controller begins with the last pod, so this upgrade needs no confirmation.
    kubelet.fail(2);
    api.run(&upgrade("podAnnotations.round=b"));
    kubelet.wait_for_new_spec(2);
    kubelet.repair(2);
    kubelet.wait_until_ready(2);
    // Another pod fails in the middle of the rollout.
    kubelet.fail(0);
    assert_eq!(kubelet.wait_for_delayed_stop(), 1);
    replace(&api, &mut kubelet, 0);
    kubelet.finish_rollout();

    kubelet.fail(1);
    api.run(&upgrade("backup.keep=7d"));
    api.assert_refuses(&upgrade("podAnnotations.round=c"), "without kv-flotilla-1,");
    api.run(&upgrade("podAnnotations.round=c,allowDegradedUpgrade=true"));
    assert_eq!(kubelet.wait_for_delayed_stop(), 2);
    replace(&api, &mut kubelet, 1);
    kubelet.finish_rollout();

    kubelet.fail(0);
    api.run(&format!("kubectl rollout restart {NODES}"));
    assert_eq!(kubelet.wait_for_delayed_stop(), 2);

    kubelet.requires_writes = false;
    api.run("helm uninstall kv");
    kubelet.delete_names();
    kubelet.wait_for_no_pods();
}

#[test]
#[ignore = "needs root, iproute2, curl, openssl, Helm, Kubernetes and etcd"]
fn rollout_of_five_pods_without_lookup_waits_until_it_is_released() {
    let api = start_control_plane();
    api.run(&helm("install", "--set size=5,shards=6"));
    let mut kubelet = Kubelet::start(&api, 5);
    kubelet.wait_until_settled();

    kubelet.fail(0);
    let flags =
        "--set size=5,shards=6,podAnnotations.round=a --show-only templates/statefulset.yaml";
    api.write("rendered.yaml", &api.run(&helm("template", flags)));
    api.run("kubectl apply -f rendered.yaml");
    let delayed = kubelet.wait_for_delayed_stop();

    kubelet.requires_writes = false;
    let release = format!("flotilla cluster pre-stop --release --name kv-flotilla-{delayed}");
    kubelet.machines.output(delayed, &release);
    kubelet.wait_for_new_spec(delayed);
    kubelet.wait_until_ready(delayed);

    api.run(&format!("kubectl scale {NODES} --replicas 0"));
    kubelet.wait_for_no_pods();
}
