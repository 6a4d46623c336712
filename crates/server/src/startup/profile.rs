//! Keeps the cluster informed of this node's addresses, key and formats, and finds the cluster
//! again through `--join`.

use crate::startup::join::Seeds;
use flotilla_api::Token;
use flotilla_config::ServerConfig;
use flotilla_control::ControlState;
use flotilla_gateway::requests;
use flotilla_gateway::requests::JoinResult;
use flotilla_host::data_dir::DataDir;
use flotilla_network::tls::NodeKey;
use flotilla_protocol::request::{JoinRequest, NodeProfile};
use flotilla_runtime::handle::NodeHandle;
use std::ops::ControlFlow;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_TIME_MAX: Duration = Duration::from_secs(5);

struct Reporter {
    handle: NodeHandle,
    profile: NodeProfile,
    config: ServerConfig,
    key: NodeKey,
    data_dir: DataDir,
    has_warned_of_mark: bool,
    has_asked_for_token: bool,
}

/// Runs until the node stops.
pub(crate) async fn report(
    handle: NodeHandle,
    profile: NodeProfile,
    config: ServerConfig,
    key: NodeKey,
    data_dir: DataDir,
) {
    let mut reporter = Reporter {
        handle,
        profile,
        config,
        key,
        data_dir,
        has_warned_of_mark: false,
        has_asked_for_token: false,
    };
    loop {
        reporter.mark_data_format().await;
        let has_changed = reporter.has_changed();
        // All addresses may have changed, or all nodes that this one knows may have been replaced.
        if has_changed || reporter.handle.is_lost() {
            reporter.contact_seeds().await;
        }
        if has_changed && reporter.send_profile().await.is_break() {
            return;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

impl Reporter {
    async fn mark_data_format(&mut self) {
        // After a return to the earlier release, the cluster may still expect a format that this
        // one cannot read.
        let format = self.handle.data_format().min(self.config.formats.max);
        if self.data_dir.format() >= format {
            return;
        }
        let mut data_dir = self.data_dir.clone();
        let marking =
            tokio::task::spawn_blocking(move || (data_dir.raise_format(format), data_dir));
        let (marked, data_dir) = marking.await.expect("it neither panics nor is aborted");
        self.profile.data_format = data_dir.format();
        self.data_dir = data_dir;
        if let Err(error) = marked
            && !self.has_warned_of_mark
        {
            self.has_warned_of_mark = true;
            tracing::warn!("the upgrade waits for this node: {error}");
        }
    }

    fn has_changed(&self) -> bool {
        let id = self.handle.id();
        self.handle.read_control(|control| {
            control.nodes.get(&id).is_some_and(|record| record.profile != self.profile)
        })
    }

    fn request(&self) -> JoinRequest {
        JoinRequest {
            id: self.handle.id(),
            profile: self.profile.clone(),
            replace: false,
            token: None,
        }
    }

    /// A seed that proves the cluster secret is trusted, also if this node does not know it.
    async fn contact_seeds_with_secret(&self) -> Option<ControlState> {
        let seeds = Seeds::with_secret(&self.config, self.config.cluster_secret.as_ref()?).ok()?;
        seeds.introduce(&self.request()).await.into_iter().max_by_key(|state| state.epoch)
    }

    async fn contact_seeds(&mut self) {
        let handle = &self.handle;
        let seeds =
            handle.read_control(|control| Seeds::for_member(&self.config, &self.key, control));
        let states = seeds.introduce(&self.request()).await;
        // A link proves more, so the state of a seed is the last resort.
        if !handle.is_lost() {
            return;
        }
        let is_genuine = |state: &&ControlState| {
            let token = self.config.join_token.as_ref();
            !seeds.use_tls()
                || token.is_some_and(|token| is_trusted_state(token, state, handle.epoch()))
        };
        let proven = self.contact_seeds_with_secret().await;
        let trusted = states.iter().filter(is_genuine).chain(&proven);
        if let Some(state) = trusted.max_by_key(|state| state.epoch)
            && let Some((member, _)) = state.members().find(|(member, _)| *member != handle.id())
        {
            handle.receive_control_copy(member, state);
            return;
        }
        let is_unknown =
            |(member, _)| handle.read_control(|control| !control.nodes.contains_key(&member));
        let has_unknown_members = states.iter().flat_map(ControlState::members).any(is_unknown);
        if has_unknown_members && !self.has_asked_for_token {
            self.has_asked_for_token = true;
            tracing::warn!(
                "--join reports members that this node does not know: if it stays cut off, \
                 restart it with a new --join-token from `flotilla cluster join-token`"
            );
        }
    }

    /// Breaks if no later attempt can succeed.
    async fn send_profile(&self) -> ControlFlow<()> {
        match requests::join(self.request()).send(&self.handle, REPORT_TIME_MAX).await {
            Ok(JoinResult::Joined(_)) => {
                tracing::info!("the cluster has this node's new addresses and formats");
            }
            Ok(JoinResult::NameTaken { holder, .. }) => {
                tracing::error!(
                    "node {holder} now has the name {}: this node cannot report its new addresses",
                    self.profile.name
                );
                return ControlFlow::Break(());
            }
            other => {
                tracing::debug!(?other, "the cluster does not accept this node's new addresses yet")
            }
        }
        ControlFlow::Continue(())
    }
}

/// Whether the control state of a seed may replace that of `epoch`. The seed's certificate proves
/// too little: the disk of a removed node has the authority's key. But it lacks the hash of a join
/// token that was created later.
fn is_trusted_state(token: &Token, state: &ControlState, epoch: u64) -> bool {
    token.is_newer_than(epoch)
        && state.join_tokens.iter().any(|listed| listed.hash.0 == token.sha256())
}
