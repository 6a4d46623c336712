//! The settings of a listener for clients.

use crate::access::LocalToken;
use crate::audit::AuditLog;
use crate::old_tokens::OldTokenUses;
use crate::passwords::PasswordChecker;
use crate::per_thread::PerThread;
use crate::redis_metrics::RedisMetrics;
use flotilla_config::FirstUsers;
use flotilla_config::Scripts;
use flotilla_gateway::UnreadReplies;
use flotilla_network::tls::Acceptor;
use flotilla_node::MemoryBudget;
use flotilla_protocol::access::TokenHash;
use flotilla_types::VALUE_BYTES_DEFAULT_MAX;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Clones share the audit log, the memory and the metrics. The status codes are those of HTTP.
#[derive(Clone)]
pub struct ListenerOptions {
    /// Host names of this node. Requests for other names get 421.
    pub host_names: Vec<String>,

    /// Whether requests without credentials get 401. Otherwise, those of root and of the node's own
    /// user have all rights.
    pub require_credentials: bool,
    /// Whether those of everyone else have all rights too.
    pub trusts_other_users: bool,
    /// The token of commands on this machine, which has all rights.
    pub local_token: Option<LocalToken>,
    /// The token of nodes that have the same `--cluster-secret`.
    pub secret_token: Option<TokenHash>,
    /// Accepts TLS connections.
    pub tls: Option<Acceptor>,
    /// Whether plain connections are refused.
    pub requires_tls: bool,
    /// Whether any listener of the node accepts plain connections from other machines.
    pub has_plain_network_listener: bool,
    /// These two are for the metrics that `flotilla doctor` reads. The names and values of the
    /// settings are set when the node knows its cluster.
    pub reported_settings: Arc<OnceLock<Vec<(String, String)>>>,
    pub first_users: FirstUsers,
    pub audit: Option<AuditLog>,
    pub redis_metrics: Arc<PerThread<RedisMetrics>>,
    pub old_tokens: Arc<OldTokenUses>,
    pub passwords: Arc<PasswordChecker>,
    pub scripts: Scripts,
    /// Whether Redis clients may use `CLUSTER`.
    pub has_cluster_commands: bool,
    /// Whether the health checks of Redis clients fail while the node serves no key.
    pub has_strict_ping: bool,
    /// Whether the commands of a Redis pipeline keep their order only for each key.
    pub has_parallel_pipelines: bool,
    pub memory: MemoryBudget,
    /// Longer values get 413.
    pub value_bytes_max: usize,
    /// Of all listeners together. Further ones get 503.
    pub connections_max: usize,
    /// Memory for large responses that clients have not read yet. Further ones get 503.
    pub unread: UnreadReplies,
    /// From the first to the last byte of a request head; then 408.
    pub head_timeout: Duration,
    /// Without a byte of the body; then 408.
    pub body_timeout: Duration,
    /// Without any activity; then the connection is closed.
    pub idle_timeout: Duration,
}

impl Default for ListenerOptions {
    fn default() -> ListenerOptions {
        ListenerOptions {
            host_names: Vec::new(),

            require_credentials: false,
            trusts_other_users: false,
            local_token: None,
            secret_token: None,
            tls: None,
            requires_tls: false,
            has_plain_network_listener: false,
            reported_settings: Arc::default(),
            first_users: FirstUsers::default(),
            audit: None,
            redis_metrics: Arc::default(),
            old_tokens: Arc::default(),
            passwords: Arc::default(),
            scripts: Scripts::default(),
            has_cluster_commands: true,
            has_strict_ping: false,
            has_parallel_pipelines: false,
            memory: MemoryBudget::default(),
            value_bytes_max: VALUE_BYTES_DEFAULT_MAX,
            connections_max: 16_384,
            unread: UnreadReplies::new(&MemoryBudget::default().create_pools()),
            head_timeout: Duration::from_secs(30),
            body_timeout: Duration::from_secs(30),
            idle_timeout: Duration::from_secs(75),
        }
    }
}

impl ListenerOptions {
    /// The options of a further listener. One that requires TLS requires credentials too.
    pub fn with_tls_required(&self, requires_tls: bool) -> ListenerOptions {
        let require_credentials = self.require_credentials || requires_tls;
        ListenerOptions { requires_tls, require_credentials, ..self.clone() }
    }

    /// The time between two checks of all connections, which is also the precision of the timeouts.
    pub fn sweep_interval(&self) -> Duration {
        let shortest = self.head_timeout.min(self.body_timeout).min(self.idle_timeout);
        (shortest / 4).clamp(Duration::from_millis(5), Duration::from_millis(500))
    }
}
