//! Answers probes while the settings are checked. That can take long: the addresses of a node may
//! depend on names, and the resolver may not answer.

use flotilla_config::{ConfigError, HTTP_PORT, ServerConfig, Settings};
use flotilla_gateway::{Admission, AdmissionLimits};
use flotilla_host::progress::StartProgress;
use flotilla_http::node_backend::NodeBackend;
use flotilla_listener::ListenerOptions;
use flotilla_network::peer;
use flotilla_network::tls::Certificate;
use flotilla_types::Pools;
use std::future::pending;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

/// Most checks end earlier, and need no temporary listener.
const LISTEN_AFTER: Duration = Duration::from_millis(250);

pub(crate) async fn check(settings: Settings) -> Result<ServerConfig, ConfigError> {
    let unchecked = settings.clone();
    let checking = tokio::task::spawn_blocking(move || unchecked.check());
    let config = tokio::select! {
        checked = checking => checked.expect("it neither panics nor is aborted")?,
        never = report_progress(settings) => match never {},
    };
    config.limits.log_memory();
    Ok(config)
}

async fn report_progress(settings: Settings) -> ! {
    tokio::time::sleep(LISTEN_AFTER).await;
    let progress = StartProgress::default();
    progress.set("looking up the names in the settings");
    tokio::select! {
        never = progress.log() => never,
        Some(()) = answer_probes(settings, progress.clone()) => pending().await,
    }
}

/// `None` if it cannot listen. The start reports the reason later.
async fn answer_probes(settings: Settings, progress: StartProgress) -> Option<()> {
    let address: SocketAddr = match settings.http_addr_or_remembered() {
        Some(text) => text.parse().ok()?,
        None => (Ipv4Addr::LOCALHOST, HTTP_PORT).into(),
    };
    let options = ListenerOptions {
        host_names: settings.host_names.unwrap_or_default(),
        require_credentials: true,
        tls: Certificate::new().and_then(|certificate| certificate.acceptor()).ok(),
        ..ListenerOptions::default()
    };
    let admission =
        Admission::new(AdmissionLimits { requests_max: 64, pools: Pools::uniform(512 << 10) });
    let backend = Rc::new(NodeBackend::new(progress));
    flotilla_http::serve(peer::bind(address).ok()?, backend, admission, options, pending()).await;
    Some(())
}
