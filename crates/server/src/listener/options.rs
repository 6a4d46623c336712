//! Limits of the HTTP server.

use crate::http::Api01;
use crate::listener::audit::AuditLog;
use crate::redis::RedisMetrics;
use crate::tls::Acceptor;
use flotilla_node::protocol::access::TokenHash;
use flotilla_types::VALUE_BYTES_DEFAULT_MAX;
use std::rc::Rc;
use std::time::Duration;

#[derive(Clone)]
pub struct HttpOptions {
    /// Host names of this node. Requests for other names get 421.
    pub host_names: Vec<String>,
    /// Set if the node serves the API of release 0.1.
    pub api_01: Option<Rc<Api01>>,
    /// Whether requests without credentials get 401. Otherwise they have all rights.
    pub require_credentials: bool,
    /// The token of commands on this machine, which has all rights.
    pub local_token: Option<TokenHash>,
    /// Accepts TLS connections.
    pub tls: Option<Acceptor>,
    /// Whether plain connections are refused.
    pub requires_tls: bool,
    pub audit: Option<AuditLog>,
    pub redis: Rc<RedisMetrics>,
    /// Longer values get 413.
    pub value_bytes_max: usize,
    /// Of all listeners together. Further ones get 503.
    pub connections_max: usize,
    /// Memory for large responses that clients have not read yet. Further ones get 503.
    pub unread_bytes_max: usize,
    /// From the first to the last byte of a request head; then 408.
    pub head_timeout: Duration,
    /// Without a byte of the body; then 408.
    pub body_timeout: Duration,
    /// Without any activity; then the connection is closed.
    pub idle_timeout: Duration,
}

impl Default for HttpOptions {
    fn default() -> HttpOptions {
        HttpOptions {
            host_names: Vec::new(),
            api_01: None,
            require_credentials: false,
            local_token: None,
            tls: None,
            requires_tls: false,
            audit: None,
            redis: Rc::default(),
            value_bytes_max: VALUE_BYTES_DEFAULT_MAX,
            connections_max: 16_384,
            unread_bytes_max: 256 << 20,
            head_timeout: Duration::from_secs(30),
            body_timeout: Duration::from_secs(30),
            idle_timeout: Duration::from_secs(75),
        }
    }
}

impl HttpOptions {
    /// Set if `Host` and `Origin` are not checked.
    pub(crate) fn open_to_any_site(&self) -> Option<&Api01> {
        self.api_01.as_deref().filter(|api| api.serves_any_site())
    }

    /// The time between two checks of all connections, which is also the precision of the timeouts.
    pub(crate) fn sweep_interval(&self) -> Duration {
        let shortest = self.head_timeout.min(self.body_timeout).min(self.idle_timeout);
        (shortest / 4).clamp(Duration::from_millis(5), Duration::from_millis(500))
    }
}
