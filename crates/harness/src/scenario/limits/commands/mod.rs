//! Every command that can be large, against more data than memory: alone, in a script, in `MULTI`,
//! and from many clients at once. Each gets its result or a refusal, the node keeps running, and
//! the small commands of another client all succeed.

mod cases;
mod clients;

use super::nodes::LimitedNodes;
use super::record;
use crate::options::{Options, RunContext};
use crate::progress::log;
use crate::report::Report;
use anyhow::{bail, ensure};
use cases::{Case, Form, Section};
use clients::Request;
use flotilla_api::redis::{OUTCOME_UNKNOWN, Value};
use flotilla_commands::ErrorKind;
use std::time::{Duration, Instant};

/// The data of a large section, as `cases.txt` describes it.
const SECTION_MIB: u64 = 320;
/// A request may wait for 10 s.
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(11);

/// The largest value so far, and its case.
#[derive(Default)]
struct Largest<T> {
    value: T,
    case: String,
}

struct Walk<'a> {
    nodes: LimitedNodes,
    options: &'a Options,
    memory_mib: Largest<u64>,
    refusal_alone: Largest<Duration>,
    refusal: Largest<Duration>,
    refusal_times: Vec<Duration>,
    bystander: Largest<Duration>,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    let mut sections = cases::sections();
    let missing = cases::missing(&sections);
    report.require(missing.is_empty(), format!("commands without a case: {missing:?}"));
    select(&mut sections, &options.only)?;
    let mut walk = Walk {
        nodes: LimitedNodes::start(context, context.redis_specs()?).await?,
        options,
        memory_mib: Largest::default(),
        refusal_alone: Largest::default(),
        refusal: Largest::default(),
        bystander: Largest::default(),
        refusal_times: Vec::new(),
    };
    for section in &sections {
        if let Err(error) = walk.load(section).await {
            record(report, section.name, Err(error));
            continue;
        }
        for group in section.groups(options.mix.into()) {
            for case in group {
                record(report, case.line, walk.run_case(case).await);
            }
            let names: Vec<_> = group.iter().map(|case| case.command.name).collect();
            let name =
                format!("[{}] {} clients: {}", section.name, options.clients, names.join(","));
            record(report, &name, walk.run_form(&name, group, Form::Crowd).await);
        }
    }
    report.figure("largest resident memory, MiB", walk.memory_mib.text());
    report.figure("slowest refusal of a single client", walk.refusal_alone.text());
    walk.refusal_times.sort_unstable();
    for percent in [50, 90, 99] {
        if let Some(time) = walk.refusal_times.get(walk.refusal_times.len() * percent / 100) {
            report
                .figure(format!("{percent} % of the refusals take at most"), format!("{time:.1?}"));
        }
    }
    report.figure("slowest refusal", walk.refusal.text());
    report.figure("slowest command of the bystander", walk.bystander.text());
    report.bar(
        walk.refusal.value <= REFUSAL_TIME_MAX,
        format!("a refusal takes at most {REFUSAL_TIME_MAX:?}"),
    );
    report.add_faults(walk.nodes.cluster.stop());
    Ok(())
}

/// Keeps the cases whose section or command has one of the names.
fn select(sections: &mut Vec<Section>, names: &[String]) -> anyhow::Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    for name in names {
        let is_known = sections.iter().any(|section| {
            section.name == name || section.cases.iter().any(|case| case.command.name == name)
        });
        ensure!(
            is_known,
            "--only {name}: expected a section of cases.txt, or a command like hvals"
        );
    }
    let is_named = |name: &str| names.iter().any(|other| other == name);
    for section in sections.iter_mut().filter(|section| !is_named(section.name)) {
        section.cases.retain(|case| is_named(case.command.name));
    }
    sections.retain(|section| !section.cases.is_empty());
    Ok(())
}

impl Walk<'_> {
    async fn load(&mut self, section: &Section) -> anyhow::Result<()> {
        let data_mib = self.options.data_mib.unwrap_or(SECTION_MIB);
        for load in &section.loads {
            let steps = (load.steps * data_mib).div_ceil(SECTION_MIB);
            let result = self.nodes.load(0..steps, load.line).await;
            self.memory_mib.note(self.nodes.take_peak_mib().await?, load.line);
            result?;
        }
        log(format!("loaded  [{}]", section.name));
        Ok(())
    }

    async fn run_case(&mut self, case: &Case) -> anyhow::Result<String> {
        let mut parts = Vec::new();
        let mut has_failed = false;
        for form in [Form::Alone, Form::Script, Form::Multi] {
            if case.commands(form).is_none() {
                continue;
            }
            let name = format!("{} ({form:?})", case.line);
            match self.run_form(&name, std::slice::from_ref(case), form).await {
                Ok(description) => parts.push(format!("{form:?}: {description}")),
                Err(error) => {
                    has_failed = true;
                    parts.push(format!("{form:?} FAILED: {error:#}"));
                }
            }
        }
        ensure!(!has_failed, parts.join(" | "));
        Ok(parts.join(" | "))
    }

    async fn run_form(&mut self, name: &str, cases: &[Case], form: Form) -> anyhow::Result<String> {
        let commands = cases.iter().filter_map(|case| case.commands(form));
        let requests: Vec<_> = commands.map(|commands| Request::new(&commands)).collect();
        let may_be_refused = cases.iter().all(|case| case.may_be_refused(form));
        let clients = if form == Form::Crowd { self.options.clients } else { 1 };
        let began = Instant::now();
        let round = clients::send(&self.nodes, &requests, clients).await;
        let seconds = began.elapsed().as_secs_f64();
        // The end of a node explains the errors of its clients, so it comes first.
        let mib = self.nodes.take_peak_mib().await?;
        self.memory_mib.note(mib, name);
        let round = round?;
        self.bystander.note(round.bystander_time, name);
        let mut refusals = 0;
        for reply in round.replies {
            let Some(error) = reply.error else { continue };
            if !is_refusal(&error) || !may_be_refused {
                bail!(error);
            }
            refusals += 1;
            self.refusal_times.push(reply.time);
            self.refusal.note(reply.time, name);
            if form != Form::Crowd {
                self.refusal_alone.note(reply.time, name);
            }
        }
        Ok(format!("{refusals} refused, {seconds:.1} s, {mib} MiB"))
    }
}

/// A refusal asks the client to try again, or names a limit or its setting.
pub(super) fn is_refusal(error: &str) -> bool {
    let kind = ErrorKind::of(&Value::Error(error.to_owned()));
    let names_limit = kind == Some(ErrorKind::Limit) || error.contains("--memory-bytes");
    (names_limit || error.contains("TRYAGAIN")) && !error.contains(OUTCOME_UNKNOWN)
}

impl<T: Ord + std::fmt::Debug> Largest<T> {
    fn note(&mut self, value: T, case: &str) {
        if value > self.value {
            self.value = value;
            self.case = case.to_owned();
        }
    }

    fn text(&self) -> String {
        format!("{:.1?}  {}", self.value, self.case)
    }
}
