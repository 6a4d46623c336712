//! TLS. Clients check certificates, which each node issues for itself. Nodes check each other's
//! public keys, which the cluster lists.

mod acceptor;
mod certificate;
mod client_issuer;
pub mod client_key;
mod files;
mod node_key;
mod secret_key;
mod socket;

pub use acceptor::Acceptor;
pub use certificate::{Certificate, new_authority, pem_of, to_pem};
pub use client_issuer::{hash_of_issuer, is_authority};
pub use client_key::{client_key, hash_of_node_key};
pub use node_key::NodeKey;
pub use secret_key::authorities_of_secret;
pub use socket::Socket;

use flotilla_api::printable;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use std::path::Path;
use std::sync::Arc;

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot create a key or a certificate: {0}")]
    Issue(#[from] rcgen::Error),
    #[error("cannot use the certificate: {0}")]
    Use(#[from] rustls::Error),
    #[error("cannot start the thread for TLS handshakes: {0}")]
    Thread(std::io::Error),
    #[error("cannot use {file}: {reason}")]
    File { file: String, reason: String },
}

impl TlsError {
    fn of_file(file: &Path, reason: impl ToString) -> TlsError {
        let file = printable::message(&file.to_string_lossy());
        TlsError::File { file, reason: reason.to_string() }
    }
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}
