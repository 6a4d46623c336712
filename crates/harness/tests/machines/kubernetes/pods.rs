//! Stands in for the kubelet and for DNS: runs pods as processes, with the arguments, variables and
//! Secrets that the API server has for them.

use super::api_server::{ApiServer, NAMESPACE};
use crate::Machines;
use crate::names::{IMAGE, with_names};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;
use std::fs;

/// Runs the pod of [`Machines::prepare_pod`].
pub(super) const POD: &str = "sh pod";

impl Machines {
    /// Publishes the names of the first `count` pods. `service` leads to the second one.
    pub(super) fn publish_pods(&self, set: &Value, count: usize, service: &str) {
        let suffixes =
            ["", &format!(".{NAMESPACE}.svc"), &format!(".{NAMESPACE}.svc.cluster.local")];
        let entry = |pod, name: &str| {
            let names = suffixes.map(|suffix| format!("{name}{suffix}"));
            format!("{} {}\n", self.networks.address(pod), names.join(" "))
        };
        let headless = text(&set["spec"]["serviceName"]);
        let mut hosts = entry(1, service);
        for pod in (0..count).rev() {
            hosts += &entry(pod, headless);
            hosts += &entry(pod, &format!("{}.{headless}", pod_name(set, pod)));
        }
        self.set_hosts(&hosts);
    }

    /// Each volume becomes a directory of the machine, with the volume's name.
    pub(super) fn prepare_pod(&self, machine: usize, api: &ApiServer, workload: &Value) {
        let spec = &workload["spec"]["template"]["spec"];
        let container = &spec["containers"][0];
        let mut script = format!("export {IMAGE}\n");
        for variable in list(&container["env"]) {
            if let Some(value) = value_of(variable, api, &pod_name(workload, machine)) {
                script += &format!("export {}=\"{value}\"\n", text(&variable["name"]));
            }
        }
        let arguments: Vec<&str> = list(&container["args"]).iter().map(text).collect();
        script += &format!("exec flotilla {}\n", arguments.join(" "));
        for mount in list(&container["volumeMounts"]) {
            script = script.replace(text(&mount["mountPath"]), text(&mount["name"]));
        }
        for volume in list(&spec["volumes"]) {
            self.create_volume(machine, api, volume);
        }
        fs::write(self.directory(machine).join("pod"), script).expect("written");
    }

    fn create_volume(&self, machine: usize, api: &ApiServer, volume: &Value) {
        let directory = self.directory(machine).join(text(&volume["name"]));
        fs::create_dir_all(&directory).expect("created");
        let Some(name) = volume["secret"]["secretName"].as_str() else { return };
        let secret = api.get(&format!("secret/{name}"));
        let write = |key: &str, file: &str| {
            fs::write(directory.join(file), decode(&secret, key)).expect("written");
        };
        if let Some(items) = volume["secret"]["items"].as_array() {
            for item in items {
                write(text(&item["key"]), text(&item["path"]));
            }
        } else {
            for key in secret["data"].as_object().expect("data").keys() {
                write(key, key);
            }
        }
    }

    /// Returns when the pod listens.
    pub(super) fn start_pod(&mut self, machine: usize) {
        let (process, _) = self.run(machine, &with_names(POD));
        self.processes.push(process);
        self.repeat(machine, r#"sh -c "cat output; ss -ltn""#, "0.0.0.0:7071");
    }

    pub(super) fn kill_pods(&mut self) {
        for mut process in self.processes.drain(..) {
            process.kill().and_then(|()| process.wait()).expect("our child");
        }
    }

    pub(super) fn lose_volume(&self, machine: usize) {
        fs::remove_dir_all(self.directory(machine).join("data")).expect("it exists");
        fs::remove_file(self.directory(machine).join("output")).expect("it exists");
    }
}

/// In the syntax of the shell. `None` if an optional Secret is absent.
fn value_of(variable: &Value, api: &ApiServer, pod: &str) -> Option<String> {
    if let Some(value) = variable["value"].as_str() {
        return Some(value.replace("$(", "${").replace(')', "}"));
    }
    let source = &variable["valueFrom"];
    if let Some(entry) = source.get("configMapKeyRef") {
        let map = api.get(&format!("configmap/{}", text(&entry["name"])));
        return Some(text(&map["data"][text(&entry["key"])]).to_owned());
    }
    if let Some(entry) = source.get("secretKeyRef") {
        let found =
            api.get(&format!("secret --field-selector metadata.name={}", text(&entry["name"])));
        let secret = list(&found["items"]).first();
        assert!(secret.is_some() || entry["optional"] == true, "{entry}");
        return Some(decode(secret?, text(&entry["key"])));
    }
    let field = match text(&source["fieldRef"]["fieldPath"]) {
        "metadata.name" => pod,
        "metadata.namespace" => NAMESPACE,
        "metadata.labels['topology.kubernetes.io/zone']" => "",
        other => panic!("unknown field {other}"),
    };
    Some(field.to_owned())
}

pub(super) fn decode(secret: &Value, key: &str) -> String {
    let bytes = BASE64_STANDARD.decode(text(&secret["data"][key])).expect("base64");
    String::from_utf8(bytes).expect("text")
}

fn pod_name(workload: &Value, number: usize) -> String {
    format!("{}-{number}", text(&workload["metadata"]["name"]))
}

#[track_caller]
pub(super) fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

#[track_caller]
pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().expect("a list")
}
