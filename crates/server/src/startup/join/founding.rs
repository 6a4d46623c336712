//! Decides whether the first node creates a cluster, or has lost its data and must join again.
//!
//! Its own disk is empty in both cases, and a silent node may have the data. So it creates a
//! cluster only if every other node of `--join` proves the secret and reports that it has none.

use super::round::Seed;
use super::{Failure, RETRY_INTERVAL, Seeds};
use flotilla_api::ErrorCode;
use flotilla_client::{Method, Request, Response};
use flotilla_host::progress::{STARTING, StartProgress};
use std::time::Duration;

const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, PartialEq, Eq)]
enum Answer {
    Member,
    NoCluster,
    /// With the reason.
    Unknown(String),
}

/// The beginning of the step that a node reports while it waits to join. Other releases read it.
///
/// It has the node's advertised address, because an outdated name can lead to the wrong node.
pub(super) fn no_cluster(address: &str) -> String {
    format!("{address} has no cluster yet: ")
}

impl Seeds {
    /// Waits, without a limit, until one seed is a member or all report that they are not. `own` is
    /// this node's advertised HTTP address.
    pub(crate) async fn have_cluster(&self, own: &str, progress: &StartProgress) -> bool {
        assert!(self.uses_secret, "only the secret verifies a node without a cluster");
        let mut others = self.clone();
        others.endpoints.retain(|endpoint| endpoint.authority() != own);
        progress.set("asking the nodes of --join whether a cluster exists");
        loop {
            match others.ask_all_for_cluster().await {
                Answer::Member => return true,
                Answer::NoCluster => return false,
                Answer::Unknown(reason) => progress.set(format!(
                    "waiting until a node of --join has a cluster, or all have none: {reason}"
                )),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn ask_all_for_cluster(&self) -> Answer {
        let mut unknown = self.endpoints.clone();
        let mut reasons = Vec::new();
        let mut round = self.round();
        while let Some(seed) = round.next().await {
            match seed {
                Ok(seed) => match self.ask_for_cluster(&seed).await {
                    Answer::Member => return Answer::Member,
                    Answer::NoCluster => {
                        unknown.retain(|other| other.authority() != seed.endpoint.authority());
                    }
                    Answer::Unknown(reason) => reasons.push(reason),
                },
                Err(reason) => reasons.push(reason),
            }
        }
        if unknown.is_empty() { Answer::NoCluster } else { Answer::Unknown(reasons.join("; ")) }
    }

    async fn ask_for_cluster(&self, seed: &Seed) -> Answer {
        match self.send(seed, &Request::new(Method::GET, "/readyz"), ANSWER_TIME_MAX).await {
            Ok(response) => read_answer(seed.endpoint.authority(), &response),
            Err(Failure::Refused(reason)) => Answer::Unknown(format!("{seed}: {reason}")),
            Err(
                Failure::Temporary(reason)
                | Failure::Unreachable(reason)
                | Failure::NotANode(reason),
            ) => Answer::Unknown(reason),
        }
    }
}

fn read_answer(address: &str, response: &Response) -> Answer {
    if response.status == 200 {
        return Answer::Member;
    }
    match response.problem() {
        Some(problem) if problem.code == ErrorCode::NotReady.as_str() => {
            read_reason(address, &problem.reason())
        }
        Some(problem) => Answer::Unknown(format!("{address}: {}", problem.reason())),
        None => Answer::Unknown(format!("{address} answers with status {}", response.status)),
    }
}

/// Reads why the node at `address` is not ready.
fn read_reason(address: &str, reason: &str) -> Answer {
    match reason.strip_prefix(&format!("{STARTING}: ")) {
        // It runs, and lacks a quorum.
        None => Answer::Member,
        Some(step) if step.starts_with(&no_cluster(address)) => Answer::NoCluster,
        Some(_) => Answer::Unknown(format!(
            "{address} is still starting, or is not the --advertise-http of the node there"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::assert_matches;

    #[test]
    fn only_the_node_that_was_asked_can_report_that_it_has_no_cluster() {
        let read = |step| read_reason("n2:7070", &format!("the node is starting: {step}"));
        assert_eq!(read("n2:7070 has no cluster yet: waiting"), Answer::NoCluster);
        for step in ["n3:7070 has no cluster yet: waiting", "reading the Raft log", ""] {
            assert_matches!(read(step), Answer::Unknown(_), "{step}");
        }
        assert_eq!(read_reason("n2:7070", "this node is cut off"), Answer::Member);
    }
}
