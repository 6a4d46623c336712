//! One of three nodes misses a write, a second one loses it, and the intact one starts last.

use super::members::{copy_of, wait_healthy};
use super::{block_on, client, exit_code, spec, start, start_ready, wait_for};
use flotilla_client::{Client, Method, Request};
use flotilla_local_cluster::{NodeProcess, NodeSpec};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tempfile::TempDir;

const INTACT: usize = 0;
const VICTIM: usize = 1;
const LAGGING: usize = 2;
/// The end of a sector can divide only one of the two words.
const VALUE: &str = "acknowledged acknowledged";
const WORD: &[u8] = b"acknowledged";
const PAGE_BYTES: usize = 4 << 10;

struct Nodes {
    specs: [NodeSpec; 3],
    processes: [NodeProcess; 3],
    dir: TempDir,
}

fn try_put(spec: &NodeSpec, key: &str, value: &str) -> Option<()> {
    let request = Request::new(Method::PUT, format!("/v1/kv/{key}")).body(value.to_owned());
    let client = Client::new(vec![spec.endpoint()], Duration::from_secs(2));
    block_on(client.send(&request)).ok()?.into_success().ok().map(drop)
}

/// `None` if the shard does not serve.
fn has_key(client: &Client, key: &str) -> Option<bool> {
    let response =
        block_on(client.send(&Request::new(Method::GET, format!("/v1/kv/{key}")))).ok()?;
    if response.status == 404 {
        Some(false)
    } else {
        Some(response.into_success().ok()?.body == VALUE)
    }
}

impl Nodes {
    fn start() -> Nodes {
        Nodes::start_with_mib(0)
    }

    /// The first node logs this much before the others join.
    fn start_with_mib(count: usize) -> Nodes {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let first = spec("n1", dir.path(), None);
        let [second, third] = ["n2", "n3"].map(|name| spec(name, dir.path(), Some(&first)));
        let mut specs = [first, second, third];
        for spec in &mut specs {
            spec.flags = vec!["--shards=1".into()];
        }
        let first = start_ready(&specs[INTACT]);
        for _ in 0..count {
            wait_for("a write", || try_put(&specs[INTACT], "filler", &"x".repeat(1 << 20)));
        }
        let processes = [first, start_ready(&specs[VICTIM]), start_ready(&specs[LAGGING])];
        wait_healthy(&specs[INTACT]);
        Nodes { specs, processes, dir }
    }

    fn put(&self, key: &str, value: &str) {
        wait_for("a write", || try_put(&self.specs[INTACT], key, value));
    }

    fn write_without_lagging_node(&mut self) {
        self.processes[LAGGING].stop();
        // In any format, the last page then has no records of other groups.
        self.put("filler", &"x".repeat(2 * PAGE_BYTES));
        self.put("k", VALUE);
    }

    /// All nodes are killed. The victim has tables, and the last write in a second segment.
    fn with_several_files() -> Nodes {
        let mut nodes = Nodes::start();
        nodes.processes[LAGGING].stop();
        for _ in 0..17 {
            nodes.put("filler", &"x".repeat(1 << 20));
        }
        nodes.put("k", VALUE);
        nodes.kill_all();
        nodes
    }

    /// Without spare files and the audit log, which no start reads.
    fn files_of_victim(&self) -> Vec<String> {
        let mut files = Vec::new();
        for directory in ["", "log", "store", "store/tables"] {
            let entries =
                fs::read_dir(self.specs[VICTIM].data_dir.join(directory)).expect("a directory");
            let paths =
                entries.map(|entry| entry.expect("an entry").path()).filter(|path| path.is_file());
            files.extend(paths.map(|path| path.display().to_string()));
        }
        files.retain(|file| {
            !["spare", "filling", "audit.log"].iter().any(|end| file.ends_with(end))
        });
        files.sort();
        files
    }

    /// Returns the output of the victim, which may refuse to start.
    fn lose_file(&mut self, file: &str) -> String {
        fs::remove_file(file).expect("a file");
        let victim = self.specs[VICTIM].clone();
        let mut check = Command::new(super::binary());
        let report =
            check.args(["check", "--data-dir"]).arg(&victim.data_dir).output().expect("a process");
        let report = String::from_utf8_lossy(&report.stdout);
        let (_, name) = file.rsplit_once('/').expect("a path");
        let mut findings = report.lines().rev().skip(1);
        // A directory of an earlier release lacks this one too, so it does not count as damage.
        let may_be_absent = name == "remembered.toml";
        assert!(may_be_absent || findings.any(|line| line.contains(name)), "{file}: {report}");
        self.restart(LAGGING);
        if name == "flotilla-data" {
            assert_eq!(exit_code(&mut start(&victim)), Some(1));
            assert!(victim.output_tail().contains("copy it from another node"));
            fs::copy(self.specs[INTACT].data_dir.join(name), file).expect("a copy");
        }
        self.assert_keeps(&["k"])
    }

    fn kill_all(&mut self) {
        for process in &self.processes {
            process.signal(libc::SIGKILL);
        }
        for process in &mut self.processes {
            process.kill();
        }
    }

    fn restart(&mut self, node: usize) {
        self.processes[node] = start(&self.specs[node]);
    }

    fn copy_victim(&mut self) -> NodeSpec {
        self.processes[VICTIM].stop();
        let copy = copy_of(&self.specs[VICTIM], self.dir.path());
        self.processes[VICTIM] = start_ready(&self.specs[VICTIM]);
        wait_healthy(&self.specs[INTACT]);
        copy
    }

    /// A node announces the end of its log within two heartbeats. An idle one sends fewer than 20
    /// messages in that time.
    fn wait_for_news_of_victim(&self) {
        let count = || {
            let metrics = block_on(client(&self.specs[LAGGING]).get("/metrics")).ok()?;
            let name = "flotilla_link_messages_received_total{peer=\"n2\"} ";
            let metrics = String::from_utf8_lossy(&metrics);
            metrics.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok())
        };
        let goal = wait_for("a count of messages", count) + 20;
        wait_for("heartbeats of the victim", || count().filter(|count| *count >= goal));
    }

    /// `damage` gets the page of the victim's log with the last value, and its offset there.
    fn damage_last_value(&self, damage: impl Fn(&mut [u8], usize)) {
        let files = fs::read_dir(self.specs[VICTIM].data_dir.join("log")).expect("a log");
        let paths = files.map(|entry| entry.expect("an entry").path());
        let newest = paths.filter(|path| path.extension().is_some_and(|end| end == "log")).max();
        let file = File::options().read(true).write(true).open(newest.expect("a segment"));
        let file = file.expect("it opens");
        let mut bytes = vec![0; 4 << 20];
        file.read_exact_at(&mut bytes, 0).expect("a segment is larger");
        let at = bytes.windows(WORD.len()).rposition(|bytes| bytes == WORD).expect("the value");
        let start = at - at % PAGE_BYTES;
        let page = &mut bytes[start..start + PAGE_BYTES];
        damage(page, at - start);
        file.write_all_at(page, start as u64).expect("written");
    }

    /// Starts the victim beside the lagging node, and the intact node once those two have either
    /// elected a leader or found that they cannot. Returns the output of the victim.
    fn assert_keeps(&mut self, keys: &[impl AsRef<str>]) -> String {
        self.restart(VICTIM);
        let impatient = Client::new(vec![self.specs[LAGGING].endpoint()], Duration::from_secs(1));
        let output = wait_for("a leader, or a victim that waits", || {
            let output = fs::read_to_string(&self.specs[VICTIM].output).ok()?;
            // If another batch has followed the damaged one, the replica stops instead.
            let waits = output.contains("wait for answers from n1")
                || output.contains("is damaged and stopped");
            (waits || has_key(&impatient, "k").is_some()).then_some(output)
        });
        self.restart(INTACT);
        for key in keys.iter().map(AsRef::as_ref) {
            let exists = wait_for("a read", || has_key(&client(&self.specs[LAGGING]), key));
            assert!(exists, "the acknowledged write of {key} is lost");
        }
        wait_healthy(&self.specs[INTACT]);
        output
    }
}

#[test]
fn write_survives_a_flipped_bit_in_the_last_batch() {
    let mut nodes = Nodes::start();
    nodes.write_without_lagging_node();
    nodes.kill_all();
    nodes.damage_last_value(|page, at| page[at] ^= 1);
    nodes.restart(LAGGING);
    nodes.assert_keeps(&["k"]);
}

#[test]
fn write_survives_a_zeroed_last_page_after_an_idle_second() {
    let mut nodes = Nodes::start();
    nodes.write_without_lagging_node();
    // Part of the scenario: whatever an idle log adds must not share the page.
    std::thread::sleep(Duration::from_secs(1));
    nodes.kill_all();
    nodes.damage_last_value(|page, _| page.fill(0));
    nodes.restart(LAGGING);
    nodes.assert_keeps(&["k"]);
}

#[test]
fn writes_survive_a_garbled_page_after_all_nodes_crash_under_load() {
    let mut nodes = Nodes::start();
    let target = nodes.specs[INTACT].clone();
    let keys = Mutex::new(Vec::new());
    let has_crashed = AtomicBool::new(false);
    let write = |writer: usize| {
        for number in (0..100).take_while(|_| !has_crashed.load(Ordering::Relaxed)) {
            let key = format!("k{writer}-{number}");
            if try_put(&target, &key, VALUE).is_some() {
                keys.lock().expect("no panic").push(key);
            }
        }
    };
    nodes.processes[LAGGING].signal(libc::SIGSTOP);
    std::thread::scope(|scope| {
        for writer in 0..4 {
            scope.spawn(move || write(writer));
        }
        wait_for("writes", || (keys.lock().expect("no panic").len() >= 60).then_some(()));
        has_crashed.store(true, Ordering::Relaxed);
        nodes.kill_all();
    });
    nodes.damage_last_value(|page, _| page.reverse());
    nodes.restart(LAGGING);
    nodes.assert_keeps(&keys.into_inner().expect("no panic"));
}

#[test]
fn refused_clone_does_not_take_over() {
    let mut nodes = Nodes::start();
    let clone = nodes.copy_victim();
    assert_eq!(exit_code(&mut start(&clone)), Some(1));
    assert!(clone.output_tail().contains("is a copy"), "{}", clone.output_tail());
    assert!(clone.data_dir.join("superseded").exists(), "the clone may start later");
    nodes.kill_all();
    assert_eq!(exit_code(&mut start(&clone)), Some(1));
    assert!(clone.output_tail().contains("is outdated"), "{}", clone.output_tail());
}

#[test]
fn write_survives_restored_files() {
    let mut nodes = Nodes::start();
    let copy = nodes.copy_victim();
    nodes.write_without_lagging_node();
    nodes.kill_all();
    nodes.specs[VICTIM].data_dir = copy.data_dir;
    nodes.restart(LAGGING);
    let output = nodes.assert_keeps(&["k"]);
    assert!(output.contains("its files are a copy"), "{output}");
}

#[test]
fn write_survives_a_restored_disk() {
    let mut nodes = Nodes::start();
    let copy = nodes.copy_victim();
    nodes.put("filler", "after the copy");
    nodes.wait_for_news_of_victim();
    // The lagging node keeps its memory. Its leader stops sending before it reaches the key.
    nodes.processes[LAGGING].signal(libc::SIGSTOP);
    for _ in 0..10 {
        nodes.put("filler", &"x".repeat(512 << 10));
    }
    nodes.put("k", VALUE);
    nodes.processes[INTACT].kill();
    nodes.processes[VICTIM].kill();

    // As on a restored disk, the old content is in the original files.
    for entry in fs::read_dir(copy.data_dir.join("log")).expect("a log") {
        let entry = entry.expect("an entry");
        let original = nodes.specs[VICTIM].data_dir.join("log").join(entry.file_name());
        fs::copy(entry.path(), &original).expect("overwritten");
        fs::rename(original, entry.path()).expect("moved");
    }
    nodes.specs[VICTIM].data_dir = copy.data_dir;

    nodes.processes[LAGGING].signal(libc::SIGCONT);
    let output = nodes.assert_keeps(&["k"]);
    assert!(output.contains("n3 remembers a later end"), "{output}");
}

#[test]
fn write_survives_the_loss_of_the_newest_log_file() {
    let mut nodes = Nodes::with_several_files();
    let newest = nodes.files_of_victim().into_iter().rfind(|file| file.ends_with(".log"));
    let output = nodes.lose_file(&newest.expect("a segment"));
    assert!(output.contains("the newest file of the Raft log is missing"), "{output}");
}

#[test]
#[ignore = "long"]
fn write_survives_the_loss_of_any_file() {
    // Each cluster has other names, so the files are chosen by their position.
    for position in 0..30 {
        let mut nodes = Nodes::with_several_files();
        let Some(file) = nodes.files_of_victim().into_iter().nth(position) else {
            assert!(position >= 8, "only {position} files");
            return;
        };
        println!("{file}: {:?}", nodes.lose_file(&file).lines().last());
    }
    panic!("too many files");
}

#[test]
fn first_node_does_not_serve_alone_without_the_file_that_has_the_joins() {
    let mut nodes = Nodes::start_with_mib(17);
    nodes.kill_all();
    nodes.specs.swap(INTACT, VICTIM);
    let newest = nodes.files_of_victim().into_iter().rfind(|file| file.ends_with(".log"));
    fs::remove_file(newest.unwrap()).unwrap();
    nodes.restart(VICTIM);
    let first = &nodes.specs[VICTIM];
    wait_for("a node that knows the others", || {
        assert_eq!(try_put(first, "k", "alone"), None);
        fs::read_to_string(&first.output).ok()?.find("wait for answers from")
    });
}
