//! The key pair by which other nodes know this one.
//!
//! Links use TLS 1.3 with raw public keys (RFC 7250) on both sides. There are no certificates, so
//! no wrong clock and no expiry date can separate nodes.

use super::{TlsError, provider};
use crate::tls::Acceptor;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer,
    UnixTime,
};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible, ServerConfig,
    SignatureScheme,
};
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Clones share the private key.
#[derive(Clone)]
pub struct NodeKey {
    key: Arc<CertifiedKey>,
    /// The same key in a self-signed certificate.
    certified: Arc<CertifiedKey>,
    public: String,
}

impl NodeKey {
    /// Reads the private key from `file`. If there is none, or it is damaged, creates one with
    /// `write`.
    pub fn load(
        file: &Path,
        write: impl FnOnce(&[u8]) -> io::Result<()>,
    ) -> Result<NodeKey, TlsError> {
        let failed = |error: io::Error| TlsError::of_file(file, error);
        match std::fs::read(file) {
            Ok(bytes) => match bytes.split(|byte| *byte == b'\n').find_map(decode_line) {
                Some(private) => return NodeKey::decode(private),
                None => tracing::error!(
                    "{} is damaged, so this node has a new key: if nodes refuse its links, \
                     restart it with --join and --join-token; if it is one of two nodes, run \
                     `flotilla cluster recover` on the other one instead, and let this one join \
                     with an empty data directory",
                    file.display()
                ),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(failed(error)),
        }
        let private = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519)?.serialize_der();
        let line = BASE64_STANDARD
            .encode([&private[..], &crc32c::crc32c(&private).to_le_bytes()].concat());
        // The second copy is for damage to the first one. So no single byte belongs to both.
        write(format!("{line}\n\n{line}\n").as_bytes()).map_err(failed)?;
        NodeKey::decode(private)
    }

    /// # Errors
    /// If the system has no random numbers.
    pub fn generate() -> Result<NodeKey, TlsError> {
        NodeKey::decode(rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519)?.serialize_der())
    }

    /// `private` is PKCS #8 in DER.
    fn decode(private: Vec<u8>) -> Result<NodeKey, TlsError> {
        let certificate = rcgen::CertificateParams::default()
            .self_signed(&rcgen::KeyPair::try_from(&private[..])?)?;
        let key = aws_lc_rs::sign::any_supported_type(&PrivateKeyDer::from(
            PrivatePkcs8KeyDer::from(private),
        ))?;
        let public = key
            .public_key()
            .ok_or_else(|| Error::General("it has no public key".to_owned()))?
            .into_owned();
        let public = CertificateDer::from(public.as_ref().to_vec());
        let certified =
            Arc::new(CertifiedKey::new(vec![certificate.der().clone()], Arc::clone(&key)));
        Ok(NodeKey {
            certified,
            public: BASE64_STANDARD.encode(&public),
            key: Arc::new(CertifiedKey::new(vec![public], key)),
        })
    }

    /// As base64 of a SubjectPublicKeyInfo.
    pub fn public(&self) -> &str {
        &self.public
    }

    /// Proves to the HTTP API of other nodes that this one is a member.
    pub fn client_certificate(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.certified)
    }

    /// Connects to the node with the public key `peer`, and to no other.
    pub(crate) async fn connect(
        &self,
        stream: TcpStream,
        peer: &str,
    ) -> io::Result<TlsStream<TcpStream>> {
        let provider = provider();
        let verifier = KeyVerifier {
            expected: Some(peer.to_owned()),
            algorithms: provider.signature_verification_algorithms,
        };
        let config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?;
        let mut config = config
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(
                Arc::clone(&self.key),
            )));
        config.resumption = Resumption::disabled();
        config.enable_sni = false;
        let unused = ServerName::try_from("node").expect("a name");
        TlsConnector::from(Arc::new(config)).connect(unused, stream).await
    }

    /// For an error of [`NodeKey::connect`].
    pub(crate) fn is_other_key(error: &io::Error) -> bool {
        error.get_ref().and_then(|cause| cause.downcast_ref()) == Some(&other_key())
    }

    /// Accepts nodes with any key. [`super::Socket::peer_key`] returns it.
    pub fn acceptor(&self) -> Result<Acceptor, TlsError> {
        let provider = provider();
        let verifier =
            KeyVerifier { expected: None, algorithms: provider.signature_verification_algorithms };
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::clone(
                &self.key,
            ))));
        // The accepting side sends nothing after its answer.
        config.send_tls13_tickets = 0;
        let config = Arc::new(config);
        Acceptor::start(Arc::new(move |_| Some(Arc::clone(&config))))
    }
}

fn other_key() -> Error {
    Error::General("another node runs at this address".to_owned())
}

/// The private key in a line of the file, if its checksum is correct.
fn decode_line(line: &[u8]) -> Option<Vec<u8>> {
    let mut private = BASE64_STANDARD.decode(line).ok()?;
    let sum = *private.last_chunk::<4>()?;
    private.truncate(private.len() - sum.len());
    (crc32c::crc32c(&private).to_le_bytes() == sum).then_some(private)
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeKey({})", self.public)
    }
}

/// Checks that the other side has the private key of the public key that it sends.
#[derive(Debug)]
struct KeyVerifier {
    /// `None`: any key.
    expected: Option<String>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl KeyVerifier {
    fn check(&self, public: &CertificateDer<'_>) -> Result<(), Error> {
        match &self.expected {
            Some(expected) if *expected != BASE64_STANDARD.encode(public) => Err(other_key()),
            _ => Ok(()),
        }
    }

    fn check_signature(
        &self,
        message: &[u8],
        public: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(
            message,
            &SubjectPublicKeyInfoDer::from(public.as_ref()),
            signature,
            &self.algorithms,
        )
    }
}

impl ServerCertVerifier for KeyVerifier {
    fn verify_server_cert(
        &self,
        public: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(public).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _public: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::ServerDoesNotSupportTls12Or13.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        public: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_signature(message, public, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for KeyVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        public: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(public).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _public: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        public: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_signature(message, public, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn public_key_alone_proves_nothing() {
        let [node, victim, thief] = [(); 3].map(|()| NodeKey::generate().expect("a key"));
        let forged = NodeKey {
            key: Arc::new(CertifiedKey::new(victim.key.cert.clone(), Arc::clone(&thief.key.key))),
            ..victim.clone()
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        for (from, to, is_accepted) in
            [(&victim, &node, true), (&forged, &node, false), (&node, &forged, false)]
        {
            let dialed = TcpStream::connect(listener.local_addr().expect("an address"))
                .await
                .expect("it listens");
            let (acceptor, (stream, _)) =
                (to.acceptor().expect("a thread"), listener.accept().await.expect("a connection"));
            let (dialed, accepted) =
                tokio::join!(from.connect(dialed, to.public()), acceptor.accept(stream));
            assert_eq!(dialed.is_ok() && accepted.is_ok(), is_accepted);
        }
    }

    #[test]
    fn key_survives_damage_to_one_copy() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let file = directory.path().join("node-key");
        let load = || {
            NodeKey::load(&file, |bytes| std::fs::write(&file, bytes))
                .expect("a key")
                .public()
                .to_owned()
        };
        let key = load();
        let content = std::fs::read(&file).expect("a file");
        for at in 0..content.len() {
            let mut damaged = content.clone();
            damaged[at] ^= 4;
            std::fs::write(&file, &damaged).expect("a writable file");
            assert_eq!(load(), key, "byte {at}");
        }
        std::fs::write(&file, &content[..9]).expect("a writable file");
        assert_ne!(load(), key, "both copies are lost");
    }
}
