//! Stands in for the scheduler and the kubelet under the real StatefulSet controller: starts its
//! pods, reports their readiness, and runs their hooks before it stops them.
//!
//! After each stop, every shard must accept a write before any pod starts. So a lost majority
//! fails the test at any speed of the machine.

use super::NODES;
use super::api_server::ApiServer;
use super::pods::{POD, list, text};
use crate::names::with_names;
use crate::{Machines, WAIT_MAX, read};
use flotilla_protocol::status::ClusterStatus;
use serde_json::{Value, json};
use std::fs;
use std::process::Child;
use std::time::{Duration, Instant};

const SYNC_INTERVAL: Duration = Duration::from_millis(400);

pub(super) struct Kubelet<'a> {
    api: &'a ApiServer,
    pods: Vec<Pod>,
    pub(super) machines: Machines,
    pub(super) requires_writes: bool,
}

#[derive(Default)]
struct Pod {
    /// Null while the pod does not exist.
    object: Value,
    node: Option<Process>,
    hook: Option<Process>,
    is_ready: bool,
    is_broken: bool,
}

/// Killed when dropped.
struct Process(Child);

impl Process {
    fn has_ended(&mut self) -> bool {
        self.0.try_wait().expect("our child").is_some()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl<'a> Kubelet<'a> {
    /// Returns when the pods of the installed chart have formed a cluster.
    pub(super) fn start(api: &'a ApiServer, size: usize) -> Kubelet<'a> {
        let machines = Machines::create(size);
        machines.publish_pods(&api.get(NODES), size, "kv-flotilla");
        let pods = (0..size).map(|_| Pod::default()).collect();
        let mut kubelet = Kubelet { api, pods, machines, requires_writes: true };
        kubelet.finish_rollout();
        kubelet
    }

    /// Kills a node. It and its successors stay down until [`Kubelet::repair`].
    pub(super) fn fail(&mut self, number: usize) {
        self.machines.repeat(number, "flotilla cluster status", "can lose any");
        self.pods[number].node = None;
        self.pods[number].is_broken = true;
        self.report(number, false);
        let ready = self.pods.iter().filter(|pod| pod.is_ready).count();
        self.api.repeat(&format!("kubectl get {NODES}"), &format!(" {ready}/"));
    }

    pub(super) fn repair(&mut self, number: usize) {
        self.pods[number].is_broken = false;
    }

    pub(super) fn finish_rollout(&mut self) {
        let revision = self.revision();
        for number in (0..self.pods.len()).rev() {
            self.sync_until("a ready pod", |this| {
                this.has_revision(number, &revision) && this.pods[number].is_ready
            });
        }
    }

    pub(super) fn wait_for_new_spec(&mut self, number: usize) {
        let revision = self.revision();
        self.sync_until("a new pod", |this| this.has_revision(number, &revision));
    }

    pub(super) fn wait_until_ready(&mut self, number: usize) {
        self.sync_until("a ready pod", |this| this.pods[number].is_ready);
    }

    pub(super) fn wait_until_settled(&mut self) {
        self.sync_until("replicas on all nodes", |this| {
            let line = "env -u FLOTILLA_BINARY flotilla cluster status --json";
            let (_, status) = this.machines.command(0, line);
            ClusterStatus::from_json(status.as_bytes()).is_ok_and(|status| status.is_settled())
        });
    }

    /// Returns the number of the pod whose hook delays its stop.
    pub(super) fn wait_for_delayed_stop(&mut self) -> usize {
        self.sync_until("a delayed stop", |this| this.delayed_pod().is_some());
        self.assert_writes();
        self.delayed_pod().expect("it was found")
    }

    pub(super) fn wait_for_no_pods(&mut self) {
        self.sync_until("no pods", |this| this.pods.iter().all(|pod| pod.object.is_null()));
    }

    /// The names of the pods no longer exist, as after the deletion of their Service.
    pub(super) fn delete_names(&self) {
        self.machines.set_hosts("");
        let sources = self.machines.folder.path().join("nsswitch.conf");
        fs::write(sources, "hosts: files\n").expect("written");
    }

    fn delayed_pod(&self) -> Option<usize> {
        (0..self.pods.len()).find(|number| {
            let output = self.machines.directory(*number).join("hook");
            self.pods[*number].hook.is_some() && read(&output).contains("still needs")
        })
    }

    fn revision(&self) -> Value {
        let generation = self.api.get(NODES)["metadata"]["generation"].take();
        let observed = format!("observedGeneration: {generation}\n");
        self.api.repeat(&format!("kubectl get {NODES} -o yaml"), &observed);
        self.api.get(NODES)["status"]["updateRevision"].take()
    }

    fn has_revision(&self, number: usize, revision: &Value) -> bool {
        self.pods[number].object["metadata"]["labels"]["controller-revision-hash"] == *revision
    }

    fn sync_until(&mut self, goal: &str, is_reached: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + 2 * WAIT_MAX;
        while !is_reached(self) {
            assert!(Instant::now() < deadline, "expected {goal}: {}", self.describe());
            std::thread::sleep(SYNC_INTERVAL);
            let pods = self.api.request("GET", "pods", &json!({}));
            for object in list(&pods["items"]) {
                let (_, number) = text(&object["metadata"]["name"]).rsplit_once('-').expect("a -");
                self.sync(number.parse().expect("a number"), object);
            }
        }
    }

    fn describe(&self) -> String {
        self.api.run("kubectl get pods") + &self.machines.command(1, "flotilla cluster status").1
    }

    fn sync(&mut self, number: usize, object: &Value) {
        let name = name_of(number);
        // The API server gives a grace period only to pods on a machine.
        if object["spec"]["nodeName"].is_null() {
            let binding = json!({"metadata": {"name": name}, "target": {"name": "machine"}});
            self.api.request("POST", &format!("pods/{name}/binding"), &binding);
        }
        let pod = &mut self.pods[number];
        pod.object = object.clone();
        if !object["metadata"]["deletionTimestamp"].is_null() {
            if self.has_finished_hook(number) {
                self.stop(number);
            }
        } else if pod.node.is_none() && !pod.is_broken {
            let set = json!({"metadata": {"name": "kv-flotilla"}, "spec": {"template": object}});
            self.machines.prepare_pod(number, self.api, &set);
            pod.node = Some(Process(self.machines.run(number, &with_names(POD)).0));
        } else if pod.node.is_some() && !pod.is_ready {
            let probe = "curl -fsk --noproxy 127.0.0.1 https://127.0.0.1:7070/readyz";
            if self.machines.command(number, probe).0 == Some(0) {
                self.report(number, true);
            }
        }
    }

    fn report(&mut self, number: usize, is_ready: bool) {
        self.pods[number].is_ready = is_ready;
        let condition = json!({
            "type": "Ready",
            "status": if is_ready { "True" } else { "False" },
            // This skips `minReadySeconds`, on which the majority must not depend.
            "lastTransitionTime": "2020-01-01T00:00:00Z",
        });
        let status = json!({"status": {"phase": "Running", "conditions": [condition]}});
        self.api.request("PATCH", &format!("pods/{}/status", name_of(number)), &status);
    }

    /// The first call starts the hook.
    fn has_finished_hook(&mut self, number: usize) -> bool {
        let pod = &mut self.pods[number];
        if pod.node.is_none() {
            return true;
        }
        let Some(line) = hook_of(&pod.object, &name_of(number)) else { return true };
        let hook = pod.hook.get_or_insert_with(|| {
            fs::write(self.machines.directory(number).join("hook"), "").expect("written");
            Process(self.machines.run(number, &with_names(&format!("{line} >hook"))).0)
        });
        hook.has_ended()
    }

    fn stop(&mut self, number: usize) {
        if let Some(mut node) = self.pods[number].node.take() {
            self.machines.output(number, &format!("kill {}", node.0.id()));
            let deadline = Instant::now() + WAIT_MAX;
            while !node.has_ended() {
                assert!(Instant::now() < deadline, "pod {number} ignores SIGTERM");
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        self.pods[number] = Pod { is_broken: self.pods[number].is_broken, ..Pod::default() };
        if self.requires_writes {
            self.assert_writes();
        }
        let path = format!("pods/{}", name_of(number));
        self.api.request("DELETE", &path, &json!({"gracePeriodSeconds": 0}));
    }

    fn assert_writes(&self) {
        let ready = self.pods.iter().position(|pod| pod.is_ready).expect("a ready pod");
        // One key in each sixth of the slots.
        for key in ["k2", "k3", "k13", "k0", "k1", "k11"] {
            self.machines.output(ready, &format!("flotilla put {key} v --timeout 30s"));
        }
    }
}

/// The command of the `preStop` hook of a pod or a pod template.
pub(super) fn hook_of(pod: &Value, name: &str) -> Option<String> {
    let hook = &pod["spec"]["containers"][0]["lifecycle"]["preStop"];
    let words = Vec::from_iter(hook["exec"]["command"].as_array()?.iter().map(text));
    assert_eq!(pod["spec"]["terminationGracePeriodSeconds"], 24 * 60 * 60);
    Some(format!("FLOTILLA_NAME={name} {}", words.join(" ").trim_start_matches('/')))
}

fn name_of(number: usize) -> String {
    format!("kv-flotilla-{number}")
}
