//! `flotilla lock`: runs a command while it holds a lock.

mod guard;
mod job;
mod lease;
mod processes;

pub(crate) use guard::run_if_guard;

use super::{CommandError, Database, Target};
use anyhow::{Context, anyhow};
use clap::Args;
use flotilla_api::http::{TTL_MAX, parse_duration};
use flotilla_console::output::warn;
use guard::Guard;
use indicatif::{ProgressBar, ProgressFinish};
use job::{Job, Signals};
use lease::{Attempt, Lease};
use std::ffi::OsString;
use std::process::{Command, ExitCode};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

pub(super) const NAME_VARIABLE: &str = "FLOTILLA_LOCK_NAME";
pub(super) const TOKEN_VARIABLE: &str = "FLOTILLA_LOCK_TOKEN";
const TTL_MIN: Duration = Duration::from_secs(5);
/// `EX_TEMPFAIL` of sysexits.h.
const BUSY_EXIT_CODE: u8 = 75;

#[derive(Args, Debug)]
pub(crate) struct LockArgs {
    /// The key of the lock.
    name: OsString,
    /// The command and its arguments.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
    /// The lease: how long the lock stays if this process dies. At least 5s.
    #[arg(long, value_name = "TIME", value_parser = parse_ttl, default_value = "15s")]
    ttl: Duration,
    /// Exit with 75 if the lock is still taken after this time. 0 tries once [default: no limit].
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    database: Database,
    #[command(flatten)]
    target: Target,
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = parse_duration(text)?;
    if !(TTL_MIN..=TTL_MAX).contains(&ttl) {
        return Err("must be from 5s to 3650d".to_owned());
    }
    Ok(ttl)
}

impl LockArgs {
    pub(super) async fn run(self) -> Result<ExitCode, CommandError> {
        let mut lease =
            Lease::new(&self.target, self.database.space(), &self.name, self.ttl).await?;
        self.refuse_cache().await?;
        let mut signals = Signals::new()?;
        let acquired = tokio::select! {
            acquired = self.acquire(&mut lease) => acquired,
            _ = signals.next() => Err(anyhow!("interrupted")),
        };
        let result = match acquired {
            Ok(Attempt::Acquired { token }) => self.supervise(token, &mut lease, signals).await,
            Ok(Attempt::Taken { holder, .. }) => {
                warn(format!("the lock is held by {holder}"));
                return Ok(ExitCode::from(BUSY_EXIT_CODE));
            }
            Err(error) => Err(error.context("cannot acquire the lock")),
        };
        // Also after an error, because a request without a response may have taken the lock.
        if let Err(error) = lease.release().await
            && result.is_ok()
        {
            warn(format!("cannot release the lock, so it stays until its lease ends: {error:#}"));
        }
        Ok(result?)
    }

    async fn refuse_cache(&self) -> anyhow::Result<()> {
        let db = self.database.space().number();
        let databases = super::db::read(&self.target).await.context("cannot acquire the lock")?;
        anyhow::ensure!(
            !databases.iter().any(|one| one.db == db && one.may_evict),
            "database {db} is a cache, and an evicted lock gets a second holder: use another --db"
        );
        Ok(())
    }

    async fn acquire(&self, lease: &mut Lease) -> anyhow::Result<Attempt> {
        let start = Instant::now();
        let spinner = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
        loop {
            let attempt = lease.try_acquire().await?;
            let time_left = self.wait.unwrap_or(Duration::MAX).saturating_sub(start.elapsed());
            match attempt {
                Attempt::Taken { holder, version } if !time_left.is_zero() => {
                    spinner.set_message(format!("waiting for the lock, held by {holder}"));
                    lease.wait_for_change(version, time_left).await?;
                }
                _ => return Ok(attempt),
            }
        }
    }

    /// Runs the command until it ends or the lock is lost.
    async fn supervise(
        &self,
        token: u64,
        lease: &mut Lease,
        signals: Signals,
    ) -> anyhow::Result<ExitCode> {
        let program = &self.command[0];
        let mut command = Command::new(program);
        command.args(&self.command[1..]);
        command.env(NAME_VARIABLE, &self.name).env(TOKEN_VARIABLE, token.to_string());
        let mark = processes::new_mark()?;
        command.env(&mark, "1");
        let mut guard =
            Guard::start(&mut command, &mark).context("cannot start the guard process")?;
        let mut job = Job::start(&mut command, mark, signals)
            .with_context(|| format!("cannot run {}", program.display()))?;
        let cause = tokio::select! {
            biased;
            cause = lease.keep(|end| guard.allow_until(end)) => cause,
            code = job.wait() => return Ok(code?),
        };
        job.stop(libc::SIGTERM);
        let _ = timeout_at(lease.end_of_grace(), job.wait()).await;
        job.kill();
        Err(cause.context("the lock is lost, so the command was stopped"))
    }
}
