//! Each figure is true, or a dash. An update does not disturb the user.

use super::{NARROW, Page, RECOVERY_TIME_MAX, UPDATE_TIME_MAX, WIDE};
use anyhow::{Context, ensure};

pub(super) const REQUESTS_PER_SECOND: u32 = 300;
const DEVIATION_MAX: f64 = 0.05;
/// A busy machine delays the load itself, so only a run with so many rounds reads its rate.
pub(super) const READINGS_MIN: usize = 50;
const MOVES: &str = "document.getElementById('moves').innerText";
const TOTALS: &str = "document.getElementById('totals').innerText";

impl Page<'_> {
    /// The load must be running. Each reading must be close to it.
    pub(super) fn read_steady_rate(&mut self, rounds: usize) -> anyhow::Result<String> {
        let legend = "document.querySelector('#traffic figcaption').innerText";
        let rate =
            format!("{legend}.match(/\\d+/g).slice(0, 2).reduce((sum, own) => sum + +own, 0)");
        let mut rates = Vec::new();
        for _ in 0..rounds {
            self.wait_for_update()?;
            rates.push(self.browser.evaluate(&rate)?.as_f64().context("no rate")?);
        }
        rates.sort_by(f64::total_cmp);
        let is_close =
            |rate: &f64| (rate / f64::from(REQUESTS_PER_SECOND) - 1.0).abs() <= DEVIATION_MAX;
        let (lowest, highest) = (rates[0], rates[rates.len() - 1]);
        ensure!(rates.iter().all(is_close), "the readings are {rates:?}");
        Ok(format!("{lowest} to {highest} of {REQUESTS_PER_SECOND} in {} readings", rates.len()))
    }

    fn wait_for_update(&mut self) -> anyhow::Result<()> {
        self.browser.evaluate("void (window.seenAt = state.answeredAt)")?;
        self.browser.wait_until("state.answeredAt !== seenAt", UPDATE_TIME_MAX)
    }

    /// A real cluster waits two minutes for its splits, so the page gets such a status.
    pub(super) fn show_planned_splits(&mut self) -> anyhow::Result<String> {
        self.go("shards")?;
        self.wait_text(MOVES, "None.")?;
        let shown = self.browser.text(&format!(
            "import('./modules/moves.js').then((own) => {{ \
             own.showMoves({{...state.cluster, shards_planned: 8}}); return {MOVES}; }})"
        ))?;
        ensure!(shown == "The shards wait to split: 6 shards now, 8 planned.", "{shown:?}");
        Ok(shown)
    }

    /// A node is down, so the banner and the table change with each update.
    pub(super) fn keep_selection_and_click(&mut self) -> anyhow::Result<String> {
        self.browser
            .evaluate("getSelection().selectAllChildren(document.querySelector('#health code'))")?;
        let selected = self.browser.text("getSelection().toString()")?;
        self.wait_for_update()?;
        self.wait_for_update()?;
        let later = self.browser.text("getSelection().toString()")?;
        ensure!(selected.starts_with("flotilla") && later == selected, "{later:?} is selected");
        self.browser.use_mouse("#nodes a[data-name=n2]", "mousePressed")?;
        self.wait_for_update()?;
        self.browser.use_mouse("#nodes a[data-name=n2]", "mouseReleased")?;
        self.wait_text("location.hash", "#nodes/n2")?;
        Ok(selected)
    }

    /// Only the node of the page runs.
    pub(super) fn show_unknown_figures(&mut self) -> anyhow::Result<String> {
        self.wait_text(TOTALS, "moves – indexes –")?;
        self.wait_text("document.querySelector('.total').cells[8].innerText", "–")?;
        let is_leaderless = "state.cluster.shards.every((shard) => shard.leader === null)";
        self.browser.wait_until(is_leaderless, UPDATE_TIME_MAX)?;
        for shard in 0..6 {
            self.go(&format!("shards/{shard}"))?;
            let shown = self.wait_text("document.getElementById('shard').innerText", "load – ")?;
            ensure!(!shown.contains("data 0 B"), "s{shard} shows {shown:?}");
        }
        self.wait_text(MOVES, "Unknown")
    }

    /// The page is that of n2.
    pub(super) fn name_own_node_and_leaders(&mut self) -> anyhow::Result<String> {
        self.browser.set_view("light", NARROW)?;
        self.go("data?prefix=ship/&key=ship/01")?;
        self.wait_rows(20)?;
        let is_on_screen = |id| {
            format!(
                "(({{top, bottom}}) => top >= 0 && bottom <= innerHeight)\
                 (document.getElementById('{id}').getBoundingClientRect())"
            )
        };
        for id in ["summary", "key", "value"] {
            self.browser.wait_until(&is_on_screen(id), UPDATE_TIME_MAX)?;
        }
        let summary = "document.getElementById('summary').innerText";
        let is_named = format!("/^n2 of cluster \\w+ · 6 shards led by n/.test({summary})");
        self.browser.wait_until(&is_named, RECOVERY_TIME_MAX)?;
        self.browser.set_view("light", WIDE)?;
        self.browser.text(summary)
    }
}
