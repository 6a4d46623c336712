//! Runs the TLS handshakes of one listener on a thread with low priority. On the node's thread,
//! thousands of clients that reconnect would delay heartbeats until leaders change.

use super::TlsError;
use flotilla_host::priority::lower_priority;
use rustls::ServerConfig;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(5);

/// Chooses the configuration for the server name that a client requests. `None` closes the
/// connection.
type ChooseConfig = dyn Fn(Option<&str>) -> Option<Arc<ServerConfig>> + Send + Sync;

/// The thread ends with the last clone.
#[derive(Clone)]
pub struct Acceptor {
    choose_config: Arc<ChooseConfig>,
    thread: Handle,
    _stop: Arc<oneshot::Sender<()>>,
}

impl Acceptor {
    pub(super) fn start(choose_config: Arc<ChooseConfig>) -> Result<Acceptor, TlsError> {
        // It needs no I/O driver: the sockets stay registered with the caller's runtime.
        let runtime = Builder::new_current_thread().build().map_err(TlsError::Thread)?;
        let thread = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        let run = move || {
            lower_priority();
            runtime.block_on(stopped)
        };
        std::thread::Builder::new()
            .name("handshake".to_owned())
            .spawn(run)
            .map_err(TlsError::Thread)?;
        Ok(Acceptor { choose_config, thread, _stop: Arc::new(stop) })
    }

    /// Dropping the future cancels the handshake.
    pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        &self,
        stream: S,
    ) -> io::Result<Box<TlsStream<S>>> {
        let choose_config = Arc::clone(&self.choose_config);
        let handshake = async move {
            let start =
                LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
            let config = choose_config(start.client_hello().server_name())
                .ok_or_else(|| io::Error::other("no certificate yet"))?;
            start.into_stream(config).await.map(Box::new)
        };
        let mut task = JoinSet::new();
        task.spawn_on(handshake, &self.thread);
        tokio::time::timeout(HANDSHAKE_TIME_MAX, task.join_next())
            .await?
            .expect("there is one task")?
    }
}
