//! A real API server of Kubernetes, on a machine of its own.

use crate::Machines;
use crate::names::with_names;
use serde_json::{Value, json};
use std::fs;

/// It enforces the Pod Security Standard `restricted`.
pub(super) const NAMESPACE: &str = "shop";

pub(super) struct ApiServer(Machines);

impl ApiServer {
    pub(super) fn start() -> ApiServer {
        let machine = Machines::create(1);
        machine.set_hosts("127.0.0.1 localhost\n");
        machine.output(0, "openssl ecparam -name prime256v1 -genkey -noout -out accounts.key");
        let address = machine.networks.address(0);
        let mut server = ApiServer(machine);
        server.write("tokens", "test,test,test,system:masters");
        let cluster = json!({
            "server": "https://127.0.0.1:6443",
            "certificate-authority": "apiserver.crt",
        });
        let context = json!({"cluster": "test", "user": "test", "namespace": NAMESPACE});
        let config = json!({
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": "test"}}],
            "contexts": [{"name": "test", "context": context}],
            "current-context": "test",
        });
        server.write("kubeconfig", &config.to_string());
        server.0.start(0, "etcd --unsafe-no-fsync", "ready to serve client requests");
        let line = format!(
            "kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1 \
             --advertise-address {address} --cert-dir . --token-auth-file tokens \
             --service-cluster-ip-range 10.96.0.0/24 --service-account-issuer test \
             --service-account-key-file accounts.key \
             --service-account-signing-key-file accounts.key"
        );
        server.0.start(0, &line, "Serving securely");
        server.0.repeat(0, &as_client("kubectl get --raw /readyz?verbose"), "check passed");
        server.run(&format!("kubectl create namespace {NAMESPACE}"));
        server.run(&format!(
            "kubectl label namespace {NAMESPACE} pod-security.kubernetes.io/enforce=restricted"
        ));
        server.run("kubectl create serviceaccount default");
        server
    }

    /// From now on, StatefulSets create and delete pods.
    pub(super) fn start_controllers(&mut self) {
        let line = as_client(
            "kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
             --controllers statefulset,garbagecollector",
        );
        let (process, _) = self.0.run(0, &with_names(&line));
        self.0.processes.push(process);
    }

    /// Sends a request to a path of the namespace. It takes far less CPU time than `kubectl`.
    #[track_caller]
    pub(super) fn request(&self, method: &str, path: &str, body: &Value) -> Value {
        self.write("body.json", &body.to_string());
        let format = if method == "PATCH" { "merge-patch+json" } else { "json" };
        let response = self.run(&format!(
            "curl -sS --fail-with-body --cacert apiserver.crt --oauth2-bearer test -X {method} \
             --http1.1 -H content-type:application/{format} -d @body.json \
             https://127.0.0.1:6443/api/v1/namespaces/{NAMESPACE}/{path}"
        ));
        serde_json::from_str(&response).expect("JSON")
    }

    /// Repeats a command until it prints `word`.
    pub(super) fn repeat(&self, line: &str, word: &str) {
        self.0.repeat(0, &as_client(line), word);
    }

    /// Runs `kubectl` or `helm`.
    #[track_caller]
    pub(super) fn run(&self, line: &str) -> String {
        self.0.output(0, &as_client(line))
    }

    #[track_caller]
    pub(super) fn assert_refuses(&self, line: &str, reason: &str) {
        let (code, output) = self.0.command(0, &as_client(line));
        assert!(code == Some(1) && output.contains(reason), "{line}: {output}");
    }

    /// `object` is KIND/NAME.
    pub(super) fn get(&self, object: &str) -> Value {
        serde_json::from_str(&self.run(&format!("kubectl get {object} -o json"))).expect("JSON")
    }

    /// The namespace checks only pods. So this submits the pod that a controller would create from
    /// the `spec` of a workload.
    pub(super) fn assert_admits(&self, workload: &Value) {
        let mut spec = workload["template"]["spec"].clone();
        for claim in workload["volumeClaimTemplates"].as_array().into_iter().flatten() {
            let name = &claim["metadata"]["name"];
            let volume = json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
            spec["volumes"].as_array_mut().expect("volumes").push(volume);
        }
        let pod =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec});
        self.write("pod.json", &pod.to_string());
        self.run("kubectl create --dry-run=server -f pod.json");
    }

    pub(super) fn write(&self, file: &str, text: &str) {
        fs::write(self.0.directory(0).join(file), text).expect("written");
    }
}

/// The user's own settings must not lead to another cluster.
fn as_client(line: &str) -> String {
    format!(r#"env -i PATH="$PATH" HOME="$PWD" KUBECONFIG=kubeconfig {line}"#)
}
