//! `flotilla demo --chaos`: kills and freezes nodes while clients write and read, then reads all
//! keys and prints a verdict.

use super::Demo;
use crate::commands::{CommandError, print_line};
use anyhow::{Context, ensure};
use flotilla_client::Client;
use flotilla_console::resume::interruption;
use flotilla_load::chaos_clients::{Clients, Problem};
use flotilla_local_cluster::{wait_ready, wait_settled};
use indicatif::{HumanCount, ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::cell::RefCell;
use std::pin::pin;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How long a node is dead or frozen.
const FAULT_TIME: Duration = Duration::from_secs(3);
const TIME_BETWEEN_FAULTS: Duration = Duration::from_secs(1);
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(60);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

struct Run {
    clients: Rc<Clients>,
    /// What happens at this moment, such as `n2 killed`.
    activity: RefCell<String>,
    /// Hidden if standard output is not a terminal.
    bar: ProgressBar,
}

/// Runs until Ctrl-C, or for `duration`. Fails if a write is lost, a value is wrong, or the cluster
/// does not recover.
pub(super) async fn run(demo: &mut Demo, duration: Duration) -> Result<ExitCode, CommandError> {
    let clients = Rc::new(Clients::new(demo.nodes.iter().map(|(spec, _)| spec.http).collect()));
    let style = ProgressStyle::with_template("{msg}").expect("a valid template");
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stdout()).with_style(style);
    bar.println(format!("Dashboard: {}. Ctrl-C ends the run.", demo.nodes[0].0.endpoint()));
    let run = Run { clients, activity: RefCell::default(), bar };
    let mut tasks = run.clients.start();
    let checks = async {
        let recovered = run.inject_faults(demo, duration).await;
        run.activity.replace("reading all keys".to_owned());
        // The writes in flight have an unknown outcome.
        tasks.shutdown().await;
        [recovered, run.clients.read_back(RECOVERY_TIME_MAX).await, run.clients.result()]
    };
    let results = tokio::select! {
        results = checks => results,
        never = run.show_progress() => match never {},
    };
    run.bar.finish_and_clear();
    print_line(&run.verdict())?;
    let mut code = ExitCode::SUCCESS;
    for error in results.into_iter().filter_map(Result::err) {
        print_line(&format!("failed: {error:#}"))?;
        code = ExitCode::FAILURE;
    }
    Ok(code)
}

impl Run {
    /// Kills and freezes the nodes in turn. After each fault, waits until the cluster can lose a
    /// node again.
    async fn inject_faults(&self, demo: &mut Demo, duration: Duration) -> anyhow::Result<()> {
        let interruption = interruption()?;
        let mut end = pin!(timeout(duration, interruption.notified()));
        let client = demo.client();
        let node_count = demo.nodes.len();
        for number in 0.. {
            let round = number / node_count;
            let index = number % node_count;
            let (spec, process) = &mut demo.nodes[index];
            let process = process.as_mut().expect("only `Demo::watch` removes processes");
            ensure!(
                process.ended()?.is_none(),
                "{} ended before it was killed or frozen: {}",
                spec.name,
                spec.output_tail()
            );
            // In the next round, each node has the other fault.
            let is_kill = (round + index).is_multiple_of(2);
            self.clients.begin_fault();
            self.activity.replace(format!(
                "{} {}",
                spec.name,
                if is_kill { "killed" } else { "frozen" }
            ));
            // `kill` would block the clients, which run on this thread.
            process.signal(if is_kill { libc::SIGKILL } else { libc::SIGSTOP });
            let is_over = timeout(FAULT_TIME, &mut end).await.is_ok();
            if is_kill {
                process.kill();
                *process = spec.start(&demo.binary)?;
            } else {
                process.signal(libc::SIGCONT);
            }
            wait_ready(spec, process, RECOVERY_TIME_MAX)
                .await
                .with_context(|| format!("{} did not come back", spec.name))?;
            wait_healthy(&client, node_count).await.context("the cluster did not recover")?;
            if self.bar.is_hidden() {
                // The run continues if the output is closed.
                let _ = print_line(&self.progress());
            }
            self.activity.take();
            if is_over || timeout(TIME_BETWEEN_FAULTS, &mut end).await.is_ok() {
                break;
            }
        }
        Ok(())
    }

    async fn show_progress(&self) -> ! {
        loop {
            self.bar.set_message(self.progress());
            sleep(PROGRESS_INTERVAL).await;
        }
    }

    /// The gap is from the last fault.
    fn progress(&self) -> String {
        let acknowledged = HumanCount(self.clients.acknowledged());
        let lost = self.clients.count(Problem::Lost);
        let text = format!(
            "{acknowledged} acknowledged, {lost} lost, longest gap {}",
            in_ms(self.clients.gaps().last())
        );
        let activity = self.activity.borrow();
        if activity.is_empty() { text } else { format!("{text}  ({activity})") }
    }

    fn verdict(&self) -> String {
        let acknowledged = HumanCount(self.clients.acknowledged());
        let gaps = self.clients.gaps();
        let lost = self.clients.count(Problem::Lost);
        let wrong = self.clients.count(Problem::Wrong);
        let gap = in_ms(gaps.iter().max());
        let faults = if gaps.len() == 1 { "fault" } else { "faults" };
        format!(
            "{acknowledged} writes acknowledged, {lost} lost, {wrong} wrong; longest gap {gap} \
             over {} {faults}",
            gaps.len()
        )
    }
}

fn in_ms(gap: Option<&Duration>) -> String {
    format!("{} ms", HumanCount(gap.map_or(0, Duration::as_millis) as u64))
}

/// Waits until the cluster can lose a node.
async fn wait_healthy(client: &Client, node_count: usize) -> anyhow::Result<()> {
    let deadline = Instant::now() + RECOVERY_TIME_MAX;
    loop {
        let health = wait_settled(client, node_count, RECOVERY_TIME_MAX).await?.health;
        if health.can_lose_nodes > 0 {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, health);
        sleep(PROGRESS_INTERVAL).await;
    }
}
