//! The dashboard in a browser. It must report faults of the cluster without a reload, and its form
//! must read and write keys.
//!
//! | Module | Checks |
//! |---|---|
//! | `views`, `values` | the addresses, the types and the searches; that any value can be read |
//! | `form` | that a write hits only what the page shows |
//! | `figures`, `changes` | that each figure is true or a dash; that no change vanishes |
//! | `login` | TLS, and a user with a prefix |

mod changes;
mod figures;
mod form;
mod login;
mod values;
mod views;

use super::browser::{Browser, find_chromium};
use crate::node_client::NodeClient;
use crate::options::RunContext;
use crate::redis_client::RedisClient;
use crate::report::Report;
use anyhow::{Context, ensure};
use flotilla_local_cluster::cluster::{Cluster, flags, redis_specs};
use flotilla_local_cluster::{flotilla_command, spawn_bound};
use serde_json::json;
use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

/// Time in which the page must show a change.
const UPDATE_TIME_MAX: Duration = Duration::from_secs(30);
/// The same after a restart of nodes.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(90);
/// The page takes one sample per second.
const TRAFFIC_SAMPLES: usize = 3;
/// More, so that the charts in the documentation have content.
const SCREENSHOT_TRAFFIC_SAMPLES: usize = 20;
const SCREENSHOT_BYTES_MAX: usize = 150_000;

const WIDE: u32 = 1280;
/// The narrowest supported window.
const NARROW: u32 = 360;

const NODES_UP: &str = "document.querySelectorAll('.node.up').length";
const HEALTH: &str = "document.getElementById('health').innerText";
const KEY_RESULT: &str = "document.getElementById('key-result').innerText";
const CONNECTION: &str = "document.getElementById('connection')";
const CONFIRM: &str = "document.getElementById('confirm').open";
const LIST_RESULT: &str = "document.getElementById('scan-result').innerText";
const ROWS: &str = "document.getElementById('item-rows').innerText";
const SHOWN: &str = "document.getElementById('shown').innerText";
const CLUSTER_RATES: &str = "document.querySelector('#traffic figcaption').innerText";
const NODE_RATES: &str = "document.querySelector('#node-traffic figcaption').innerText";
/// The share of the time axis that is left of the end of a node's line.
const LINE_END: &str = "(({x, width}) => (x + width) / 300)\
    (document.querySelector('#node-traffic path.reads').getBBox())";

/// An address, and the name of its picture in the docs for a wide or a narrow window.
type Layout = (&'static str, Option<&'static str>, Option<&'static str>);

const LIGHT_LAYOUTS: [Layout; 6] = [
    ("overview", Some("overview"), None),
    ("data?prefix=fleet:&key=fleet:log", Some("data"), Some("data")),
    ("data?index=bikes&q=trail+@price:[0+2000]&sort=price&key=bike:2", Some("search"), None),
    ("changes", None, None),
    ("shards", Some("shards"), None),
    ("nodes/n1", Some("node"), None),
];
const DARK_LAYOUTS: [Layout; 4] = [
    ("overview", Some("node-down"), Some("node-down")),
    ("data?index=bikes&q=trail", None, Some("search")),
    ("shards", None, None),
    ("nodes/n3", None, None),
];

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    find_chromium()?;
    let mut specs = redis_specs(&context.directory, 3)?;
    for (spec, zone) in specs.iter_mut().zip(["europe-north1-a", "europe-north1-a", "south"]) {
        spec.flags = flags(&["--zone", zone]);
    }
    let mut cluster = Cluster::start(&context.binary, specs).await?;
    let mut page = Page { browser: Browser::start(&context.directory.join("browser"))?, report };
    page.browser.set_view("light", WIDE)?;
    page.browser.open(&format!("http://{}/", cluster.addresses()[0]))?;
    page.expect(
        "three nodes are up",
        &format!("{NODES_UP} === 3 && {HEALTH}.includes('OK: ')"),
        HEALTH,
        UPDATE_TIME_MAX,
    )?;
    // A reload would remove this.
    page.browser.evaluate("window.isFirstLoad = true")?;
    page.browser
        .evaluate("import('./modules/state.js').then((own) => { window.state = own.state; })")?;
    let has_rates = format!("{CLUSTER_RATES}.includes('reads/s')");
    page.expect("traffic of the cluster", &has_rates, CLUSTER_RATES, UPDATE_TIME_MAX)?;
    page.go("nodes")?;
    let calls = "document.getElementById('calls').innerText";
    let has_figures = format!("{calls}.includes('scripts/s') && !{calls}.includes('–')");
    page.expect("figures of scripts", &has_figures, calls, UPDATE_TIME_MAX)?;
    page.check_redis(&cluster).await?;
    page.check_backup(&cluster).await?;
    let result = page.use_keyboard();
    page.report.case("arrow keys select a shard", result);
    page.use_keys(&cluster).await;
    page.check_form(&cluster).await?;
    page.check_views(&cluster).await?;
    page.check_values(&cluster).await;
    page.check_changes(&cluster).await;
    let result = page.show_planned_splits();
    page.report.case("planned splits are not \"None.\"", result);

    // Killed at the end of this thread, or below.
    let mut bench = flotilla_command(&context.binary);
    bench.args([
        "bench",
        "mixed",
        "-c",
        "6",
        "--rate",
        &figures::REQUESTS_PER_SECOND.to_string(),
        "--keys",
        "500",
        "--duration",
        "10m",
        "--endpoint",
        &cluster.endpoints(),
    ]);
    let mut bench =
        spawn_bound(bench.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()))
            .context("starting flotilla bench")?;
    let screenshots = context.options.screenshots.as_deref();
    let samples = if screenshots.is_some() { SCREENSHOT_TRAFFIC_SAMPLES } else { TRAFFIC_SAMPLES };
    // The sum exceeds the rate of each node only if several nodes count.
    let is_sum = "(sample) => sample.reads > Math.max(...[...state.traffic.values()]\
                  .map((own) => own.find(({at_ms}) => at_ms === sample.at_ms)?.reads))";
    let has_sums = format!("state.clusterTraffic.filter({is_sum}).length >= {samples}");
    page.go("overview")?;
    page.expect("the chart adds up the nodes", &has_sums, CLUSTER_RATES, RECOVERY_TIME_MAX)?;
    if context.options.rounds >= figures::READINGS_MIN {
        let result = page.read_steady_rate(context.options.rounds);
        page.report.case("a steady load shows its rate", result);
    }
    page.check_layouts("light", &LIGHT_LAYOUTS, screenshots)?;
    page.go("overview")?;
    cluster.kill(&[2]);
    let is_shown = format!(
        "{NODES_UP} === 2 && /n3 has been down for \\d+ s: [^]*2 of 3 replicas/.test({HEALTH})"
    );
    page.expect("one node is killed", &is_shown, HEALTH, UPDATE_TIME_MAX)?;
    let has_code =
        format!("document.querySelector('#health code') !== null && !{HEALTH}.includes('`')");
    page.expect("commands appear as code", &has_code, HEALTH, UPDATE_TIME_MAX)?;
    let has_whole_flags = "[...document.querySelectorAll('#health .flag')].filter((flag) => \
                           getComputedStyle(flag).whiteSpace === 'nowrap').map((flag) => \
                           flag.innerText).join() === '--force,--join'";
    page.expect("flags do not break", has_whole_flags, HEALTH, UPDATE_TIME_MAX)?;
    let result = page.keep_selection_and_click();
    page.report.case("an update keeps a selection and a click", result);
    page.go("overview")?;
    page.expect("the cluster still has a rate", &has_rates, CLUSTER_RATES, UPDATE_TIME_MAX)?;
    page.go("nodes/n3")?;
    let has_no_rate = format!("{NODE_RATES} === 'no current data' && {LINE_END} < 0.99");
    page.expect("a silent node has no rate", &has_no_rate, NODE_RATES, UPDATE_TIME_MAX)?;
    page.browser.evaluate("getSelection().removeAllRanges()")?;
    page.check_layouts("dark", &DARK_LAYOUTS, screenshots)?;
    page.go("overview")?;
    bench.kill()?;
    bench.wait()?;

    let is_well = format!("{NODES_UP} === 3 && {HEALTH}.includes('OK: ') && {CONNECTION}.hidden");
    cluster.launch_missing().await?;
    page.expect("the node has recovered", &is_well, HEALTH, RECOVERY_TIME_MAX)?;
    cluster.kill(&[1, 2]);
    let own_view = "document.getElementById('own-view')";
    let is_shown = format!(
        "{NODES_UP} === 1 && !{own_view}.hidden && {HEALTH}.includes('n1 has not reached n2')"
    );
    page.expect("two nodes are killed", &is_shown, HEALTH, UPDATE_TIME_MAX)?;
    let result = page.show_unknown_figures();
    page.report.case("unknown figures are dashes", result);
    let result = page.browse_without_quorum();
    page.report.case("views without a quorum", result);
    page.go("overview")?;
    cluster.kill(&[0]);
    let is_shown =
        format!("!{CONNECTION}.hidden && {CONNECTION}.innerText.includes('does not answer')");
    page.expect(
        "all nodes are killed",
        &is_shown,
        &format!("{CONNECTION}.innerText"),
        UPDATE_TIME_MAX,
    )?;
    let has_no_rates = format!("{CLUSTER_RATES} === 'no current data'");
    page.expect("no rates without an answer", &has_no_rates, CLUSTER_RATES, UPDATE_TIME_MAX)?;
    cluster.launch_missing().await?;
    page.expect("all nodes have recovered", &is_well, HEALTH, RECOVERY_TIME_MAX)?;
    let faults = page.browser.faults().to_vec();
    page.report
        .require(page.browser.evaluate("window.isFirstLoad")? == true, "the page was reloaded");
    page.report.add_faults(faults);
    let result = page.load_address(&cluster);
    page.report.case("a new page opens at its address", result);
    let result = page.name_own_node_and_leaders();
    page.report.case("the header names this node and the leaders of the data", result);
    let result = page.log_in_with_prefix(&mut cluster).await;
    page.report.case("a user with a prefix logs in over TLS", result);
    page.report.add_faults(cluster.stop());
    Ok(())
}

struct Page<'a> {
    browser: Browser,
    report: &'a mut Report,
}

impl Page<'_> {
    /// Waits until a condition holds, and reports the shown text.
    fn expect(
        &mut self,
        name: &str,
        condition: &str,
        text: &str,
        time_max: Duration,
    ) -> anyhow::Result<()> {
        let result = self.browser.wait_until(condition, time_max);
        let text = self.browser.text(text)?;
        self.report.case(
            name,
            result.map(|()| text.clone()).with_context(|| format!("the page shows {text:?}")),
        );
        Ok(())
    }

    /// Opens an address after `#`, and waits until the page has handled it.
    fn go(&mut self, address: &str) -> anyhow::Result<()> {
        self.browser.evaluate(&format!(
            "new Promise((resolve) => {{ history.replaceState(null, '', '#-'); \
             addEventListener('hashchange', () => resolve(), {{once: true}}); location.hash = {}; \
             }})",
            json!(address)
        ))?;
        Ok(())
    }

    /// Waits until the text of an expression contains `part`, and returns the text.
    fn wait_text(&mut self, expression: &str, part: &str) -> anyhow::Result<String> {
        let condition =
            format!("({expression} ?? '').replace(/\\s+/g, ' ').includes({})", json!(part));
        let result = self.browser.wait_until(&condition, UPDATE_TIME_MAX);
        let shown = self.browser.text(expression)?;
        result.with_context(|| format!("the page shows {shown:?}"))?;
        Ok(shown)
    }

    async fn check_redis(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        // Not the node of the page.
        let address = cluster.redis_addresses()[1];
        let mut client = RedisClient::new(address);
        client.call(&["SET", "user:1", "x", "EX", "19800"]).await?;
        self.go("nodes/n2")?;
        let facts = "document.getElementById('node-facts').innerText";
        let counts = "document.getElementById('counts').textContent";
        let is_shown = format!(
            "{facts}.includes('{address}') && {counts} === 'keys1Redis clients1blocked \
             clients0'"
        );
        self.expect("Redis addresses and counts", &is_shown, counts, RECOVERY_TIME_MAX)?;
        self.go("data")?;
        let is_listed = format!("{ROWS}.includes('user:1') && {ROWS}.includes('5 h')");
        self.expect("a key and its TTL, without a click", &is_listed, ROWS, UPDATE_TIME_MAX)?;
        self.browser.type_into("prefix", "user:*")?;
        self.browser.click("#scan-form button")?;
        let has_advice = format!("{LIST_RESULT}.includes('not a pattern')");
        self.expect("a pattern as a prefix", &has_advice, LIST_RESULT, UPDATE_TIME_MAX)
    }

    async fn check_backup(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        self.go("overview")?;
        let text = "(document.getElementById('backup')?.innerText ?? '')";
        self.expect("no backup yet", &format!("{text}.endsWith('none')"), text, UPDATE_TIME_MAX)?;
        cluster.run(&["backup", &cluster.directory().join("backup").to_string_lossy()]).await?;
        self.expect("the last backup", &format!("{text}.endsWith(' s ago')"), text, UPDATE_TIME_MAX)
    }

    fn use_keyboard(&mut self) -> anyhow::Result<String> {
        self.go("shards")?;
        self.browser.evaluate("document.querySelector('[data-shard][tabindex=\"0\"]').focus()")?;
        for key in ["ArrowRight", "ArrowRight", "ArrowLeft"] {
            self.browser.press(key)?;
        }
        let label = "document.activeElement.getAttribute('aria-label')";
        let is_selected = format!(
            "{label}.startsWith('shard 1,') && document.getElementById('shard-number').value === \
             '1'"
        );
        self.browser.wait_until(&is_selected, UPDATE_TIME_MAX)?;
        self.browser.text(label)
    }

    async fn use_keys(&mut self, cluster: &Cluster) {
        // Not the node of the page.
        let mut other = NodeClient::new(cluster.addresses()[1], Duration::from_secs(5));
        let result = self.write_text(&mut other).await;
        self.report.case("write a text", result);
        let result = self.write_bytes(&mut other).await;
        self.report.case("write bytes that are not UTF-8", result);
        let result = self.overwrite(&mut other).await;
        self.report.case("confirm before overwriting a change of another client", result);
        let result = self.delete(&mut other).await;
        self.report.case("confirm before deleting", result);
        let result = self.browse_collection();
        self.report.case("show a collection of another database", result);
        let result = self.list(&mut other).await;
        self.report.case("list keys", result);
    }

    fn browse_collection(&mut self) -> anyhow::Result<String> {
        let items = vec![json!({"value": "<b>job</b>"}); 300];
        let batch = json!({"ops": [{"put": {"key": "jobs", "type": "list", "items": items}}]});
        let options = json!({"method": "POST", "body": batch.to_string()});
        self.browser.evaluate(&format!(
            "void fetch('v1/batch?db=3', {options}).then(() => window.isWritten = true)"
        ))?;
        self.browser.wait_until("window.isWritten === true", UPDATE_TIME_MAX)?;
        self.select("#database", "3")?;
        self.list_prefix("jobs", 1)?;
        self.wait_text(ROWS, "jobs list 300 items")?;
        self.click("#item-rows button", "list of 300 items, the first 100 are shown")?;
        let shown = self.browser.text(SHOWN)?;
        ensure!(shown.matches("<b>job</b>").count() == 100, "the page shows {shown:?}");
        let is_protected = self.browser.evaluate("document.getElementById('put').disabled")?;
        ensure!(is_protected == true, "Put would replace the list with its text");
        let result = self.browser.text(KEY_RESULT)?;
        self.select("#database", "0")?;
        Ok(result)
    }

    async fn write_text(&mut self, other: &mut NodeClient) -> anyhow::Result<String> {
        self.go("data")?;
        let (key, value) = ("café/1 %2F?#", "naïve\n<b>\"text\"</b>");
        self.browser.type_into("key", key)?;
        self.browser.type_into("value", value)?;
        self.click("#put", "created")?;
        expect_value(other, key.as_bytes(), Some(value.as_bytes())).await?;
        self.browser.type_into("value", "")?;
        self.browser.click("#get")?;
        self.browser.wait_until(
            &format!("document.getElementById('value').value === {}", json!(value)),
            UPDATE_TIME_MAX,
        )?;
        Ok(format!("{key:?} is {value:?}"))
    }

    async fn write_bytes(&mut self, other: &mut NodeClient) -> anyhow::Result<String> {
        let (key, value) = (b"bytes/\xff\x00", b"\xef\xbb\xbf\r\n\xfe\x00");
        ensure!(other.put(key, value).await.is_ok(), "the key was not written");
        self.list_prefix("bytes/", 1)?;
        self.click("#item-rows button", "not UTF-8")?;
        self.click("#put", "replaced")?;
        expect_value(other, key, Some(value)).await?;
        self.browser.text("document.querySelector('#item-rows button').innerText")
    }

    async fn overwrite(&mut self, other: &mut NodeClient) -> anyhow::Result<String> {
        ensure!(other.put(b"shared", b"1").await.is_ok(), "the key was not written");
        self.choose_text_key("shared")?;
        self.click("#get", "shared: version")?;
        ensure!(other.put(b"shared", b"2").await.is_ok(), "the key was not written");
        self.browser.type_into("value", "3")?;
        self.browser.click("#put")?;
        self.browser.wait_until(CONFIRM, UPDATE_TIME_MAX)?;
        let question = self.browser.text("document.getElementById('confirm-text').innerText")?;
        self.click("#confirm-no", "was not written")?;
        expect_value(other, b"shared", Some(b"2")).await?;
        self.browser.click("#put")?;
        self.browser.wait_until(CONFIRM, UPDATE_TIME_MAX)?;
        self.click("#confirm-yes", "replaced")?;
        expect_value(other, b"shared", Some(b"3")).await?;
        Ok(question)
    }

    async fn delete(&mut self, other: &mut NodeClient) -> anyhow::Result<String> {
        ensure!(other.put(b"old", b"1").await.is_ok(), "the key was not written");
        self.choose_text_key("old")?;
        self.browser.click("#delete")?;
        self.browser.wait_until(CONFIRM, UPDATE_TIME_MAX)?;
        self.browser.click("#confirm-no")?;
        self.browser.wait_until(&format!("!{CONFIRM} && {KEY_RESULT} === ''"), UPDATE_TIME_MAX)?;
        expect_value(other, b"old", Some(b"1")).await?;
        self.browser.click("#delete")?;
        self.browser.wait_until(CONFIRM, UPDATE_TIME_MAX)?;
        self.click("#confirm-yes", "deleted")?;
        expect_value(other, b"old", None).await?;
        self.click("#get", "there is no such key")?;
        self.browser.text(KEY_RESULT)
    }

    async fn list(&mut self, other: &mut NodeClient) -> anyhow::Result<String> {
        for number in 1..=25 {
            let value = format!("crew of {}", 20 + number * 7 % 31);
            ensure!(
                other.put(format!("ship/{number:02}").as_bytes(), value.as_bytes()).await.is_ok(),
                "a key was not written"
            );
        }
        self.list_prefix("ship/", 20)?;
        self.browser.click("#page-next")?;
        self.wait_rows(5)?;
        self.browser.click("#page-back")?;
        self.wait_rows(20)?;
        self.click("#item-rows button", "ship/01: version")?;
        Ok("25 keys on two pages".to_owned())
    }

    /// Clicks an element, and waits for a result that contains `text`.
    fn click(&mut self, selector: &str, text: &str) -> anyhow::Result<()> {
        self.browser.click(selector)?;
        let result = self
            .browser
            .wait_until(&format!("{KEY_RESULT}.includes({})", json!(text)), UPDATE_TIME_MAX);
        let shown = self.browser.text(KEY_RESULT)?;
        result.with_context(|| format!("after a click on {selector}, the page shows {shown:?}"))
    }

    fn select(&mut self, selector: &str, value: &str) -> anyhow::Result<()> {
        self.browser.evaluate(&format!(
            "{{ const field = document.querySelector({}); field.value = {}; \
             field.dispatchEvent(new Event('change')); }}",
            json!(selector),
            json!(value)
        ))?;
        Ok(())
    }

    fn choose_text_key(&mut self, key: &str) -> anyhow::Result<()> {
        self.browser.type_into("key", key)?;
        self.browser.evaluate("document.getElementById('key-form-of').value = 'text'")?;
        Ok(())
    }

    fn list_prefix(&mut self, prefix: &str, rows: usize) -> anyhow::Result<()> {
        self.browser.type_into("prefix", prefix)?;
        self.browser.click("#scan-form button")?;
        self.wait_rows(rows)
    }

    fn wait_rows(&mut self, count: usize) -> anyhow::Result<()> {
        self.browser.wait_until(
            &format!(
                "{LIST_RESULT} !== 'loading …' && \
                 document.querySelectorAll('#item-rows tr').length === {count}"
            ),
            UPDATE_TIME_MAX,
        )
    }

    /// Each view must fit the width of both windows, and the overview the height of the wide one.
    /// Saves the screenshots of the docs.
    fn check_layouts(
        &mut self,
        scheme: &str,
        layouts: &[Layout],
        screenshots: Option<&Path>,
    ) -> anyhow::Result<()> {
        for &(address, wide, narrow) in layouts {
            self.go(address)?;
            let is_loaded = "!document.querySelector('main').innerText.includes('loading …')";
            self.browser.wait_until(is_loaded, UPDATE_TIME_MAX)?;
            if address.starts_with("data") {
                self.wait_text("document.getElementById('indexes').innerText", "rejected")?;
            }
            for (size, width, picture) in [("narrow", NARROW, narrow), ("wide", WIDE, wide)] {
                self.browser.set_view(scheme, width)?;
                self.browser.wait_until(&format!("innerWidth === {width}"), UPDATE_TIME_MAX)?;
                let place = format!("#{address} in a {scheme} window of {width} px");
                self.require_no_overflow(&place, "html", "Width")?;
                if (address, width) == ("overview", WIDE) {
                    self.require_no_overflow(&place, "html", "Height")?;
                    self.require_no_overflow(&place, "#nodes", "Width")?;
                }
                if let Some((directory, name)) = screenshots.zip(picture) {
                    self.save_screenshot(directory, &format!("{name}-{size}-{scheme}.png"), width)?;
                }
            }
        }
        Ok(())
    }

    /// `side` is `Width` or `Height`.
    fn require_no_overflow(
        &mut self,
        place: &str,
        selector: &str,
        side: &str,
    ) -> anyhow::Result<()> {
        let element = format!("document.querySelector('{selector}')");
        let excess =
            self.browser.evaluate(&format!("{element}.scroll{side} - {element}.client{side}"))?;
        self.report
            .require(excess == 0, format!("{place}: {selector} exceeds its {side} by {excess} px"));
        Ok(())
    }

    fn save_screenshot(&mut self, directory: &Path, file: &str, width: u32) -> anyhow::Result<()> {
        fs::create_dir_all(directory)
            .with_context(|| format!("creating {}", directory.display()))?;
        let bottom = "Math.min(document.documentElement.offsetHeight, 1100)";
        let bottom = self.browser.evaluate(bottom)?.as_f64().context("the page has no height")?;
        let picture = self.browser.screenshot(width, 0.0, bottom)?;
        self.report.require(
            picture.len() <= SCREENSHOT_BYTES_MAX,
            format!("{file} has {} bytes", picture.len()),
        );
        fs::write(directory.join(file), picture).with_context(|| format!("writing {file}"))
    }
}

async fn expect_value(
    node: &mut NodeClient,
    key: &[u8],
    expected: Option<&[u8]>,
) -> anyhow::Result<()> {
    let value = node.get(key).await?;
    ensure!(value.as_deref() == expected, "another node has the value {value:?}");
    Ok(())
}
