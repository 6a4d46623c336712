//! Finds the ranges in which `export --skip-damaged` has left out keys.
//!
//! The keys of a damaged block are unknown, but a normal scan fails if it touches the block. So the
//! readable keys divide the export into ranges, and bisection finds those that cannot be scanned.

use crate::item::PermanentError;
use crate::scan::{Scan, ScanRequest};
use flotilla_api::{ErrorCode, printable};
use flotilla_client::{Client, ClientError};
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

/// The readable keys in memory at a time.
const WINDOW_KEYS: usize = 1_000;

/// A readable key, or `None` for the start or the end of the export.
type Bound = Option<Vec<u8>>;

/// Keys between two readable ones may be missing.
pub(super) struct Gap {
    after: Bound,
    before: Bound,
    /// The errors of the cluster, which name the shards.
    causes: BTreeSet<String>,
}

pub(super) struct GapSearch {
    pub(super) client: Client,
    /// The whole export.
    pub(super) request: ScanRequest,
    pub(super) retry_for: Duration,
}

impl GapSearch {
    pub(super) async fn run(&self) -> anyhow::Result<Vec<Gap>> {
        let mut gaps = Vec::new();
        if self.damage_between(&None, &None).await?.is_none() {
            return Ok(gaps);
        }
        let mut readable = Scan::new(self.client.clone(), self.request.clone(), self.retry_for);
        let mut bounds = vec![None];
        while let Some(item) = readable.next().await? {
            bounds.push(Some(item.key));
            if bounds.len() > WINDOW_KEYS {
                self.bisect(&bounds, &mut gaps).await?;
                bounds.drain(..WINDOW_KEYS);
            }
        }
        bounds.push(None);
        self.bisect(&bounds, &mut gaps).await?;
        Ok(gaps)
    }

    /// Appends the gaps between the first and the last bound, in order.
    async fn bisect(&self, bounds: &[Bound], gaps: &mut Vec<Gap>) -> anyhow::Result<()> {
        let mut ranges = vec![(0, bounds.len() - 1)];
        while let Some((first, last)) = ranges.pop() {
            if self.damage_between(&bounds[first], &bounds[last]).await?.is_none() {
                continue;
            }
            // A gap in one shard can span many keys of other shards, so only its ends are tested.
            let at_start = self.damage_between(&bounds[first], &bounds[first + 1]).await?;
            let at_end = self.damage_between(&bounds[last - 1], &bounds[last]).await?;
            if let (Some(at_start), Some(at_end)) = (at_start, at_end) {
                let gap = Gap {
                    after: bounds[first].clone(),
                    before: bounds[last].clone(),
                    causes: [at_start, at_end].into(),
                };
                append(gaps, gap);
            } else if last - first > 1 {
                let middle = first.midpoint(last);
                ranges.extend([(middle, last), (first, middle)]);
            }
        }
        Ok(())
    }

    /// The error of a normal scan, if it finds damage.
    async fn damage_between(
        &self,
        after: &Bound,
        before: &Bound,
    ) -> anyhow::Result<Option<String>> {
        let mut request = ScanRequest { skips_damaged: false, ..self.request.clone() };
        if let Some(key) = after {
            request.start = [&key[..], &[0]].concat();
        }
        if let Some(key) = before {
            request.end.clone_from(key);
        }
        let mut scan = Scan::new(self.client.clone(), request, self.retry_for);
        loop {
            match scan.next().await {
                Ok(Some(_)) => {}
                Ok(None) => return Ok(None),
                Err(error) => return damage_of(&error).map(Some).ok_or(error),
            }
        }
    }
}

fn append(gaps: &mut Vec<Gap>, gap: Gap) {
    match gaps.last_mut() {
        Some(last) if last.before == gap.after => {
            last.before = gap.before;
            last.causes.extend(gap.causes);
        }
        _ => gaps.push(gap),
    }
}

/// The cluster reports damage with its status, or in the last line of a stream.
pub(super) fn damage_of(error: &anyhow::Error) -> Option<String> {
    let damaged = ErrorCode::Damaged.as_str();
    if let Some(ClientError::Refused(response)) = error.downcast_ref() {
        let problem = response.problem()?;
        return (problem.code == damaged).then(|| problem.reason());
    }
    let PermanentError { code, detail } = error.downcast_ref()?;
    (code == damaged).then(|| detail.clone())
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |bound: &Bound, otherwise: &str| match bound {
            Some(key) => format!("\"{}\"", printable::escape(key)),
            None => otherwise.to_owned(),
        };
        let after = name(&self.after, "the start");
        let before = name(&self.before, "the end");
        let causes: Vec<&str> = self.causes.iter().map(String::as_str).collect();
        write!(f, "left out damaged keys between {after} and {before}: {}", causes.join("; "))
    }
}
