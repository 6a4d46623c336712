//! HTTPS for clients. Each node issues its own certificate with the cluster's authority, so users
//! create none.

use super::client_key::AnyClient;
use super::secret_key::SECRET_NAME;
use super::{TlsError, files, provider, secret_key};
use crate::tls::Acceptor;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use flotilla_client::CLUSTER_NAME;
use flotilla_config::{CertificateFiles, ClusterSecret};
use flotilla_protocol::access::Authority;
use flotilla_types::ClusterId;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, NoClientAuth, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const DAY: Duration = Duration::from_secs(86_400);

/// Until then, a starting node closes TLS connections: clients retry that, but not an unknown
/// certificate.
const SLOW_START: Duration = Duration::from_secs(10);

/// The node's certificates. Clones share them.
#[derive(Clone, Debug)]
pub struct Certificate(Arc<Current>);

#[derive(Debug)]
struct Current {
    provider: Arc<CryptoProvider>,
    /// Issued by the cluster's authority. Joining nodes need this one.
    own: KeyCell,
    /// The user's own, if there is one.
    users: KeyCell,
    /// Proves `--cluster-secret`, if it is set.
    secret: KeyCell,
    /// Self-signed, so that probes get an answer during a slow start.
    starting: Arc<CertifiedKey>,
    /// Whether any user has a certificate. Otherwise, browsers would ask for one in vain.
    asks_clients: AtomicBool,
    since: Instant,
}

/// A certificate with its key, which can be replaced while handshakes use it.
#[derive(Debug, Default)]
struct KeyCell(RwLock<Option<Arc<CertifiedKey>>>);

impl KeyCell {
    fn get(&self) -> Option<Arc<CertifiedKey>> {
        self.0.read().expect("no thread panics with this lock").clone()
    }

    fn set(&self, key: CertifiedKey) {
        *self.0.write().expect("no thread panics with this lock") = Some(Arc::new(key));
    }
}

impl Current {
    fn for_clients(&self) -> Option<Arc<CertifiedKey>> {
        self.users.get().or_else(|| self.own.get())
    }

    fn choose(&self, name: Option<&str>) -> Option<Arc<CertifiedKey>> {
        if name == Some(CLUSTER_NAME) {
            return self.own.get();
        }
        if name == Some(SECRET_NAME) {
            // A wrong certificate gives the other node a clearer error than a closed connection.
            return self.secret.get().or_else(|| self.own.get());
        }
        match self.for_clients() {
            None if self.since.elapsed() > SLOW_START => Some(Arc::clone(&self.starting)),
            key => key,
        }
    }
}

impl ResolvesServerCert for Current {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.choose(hello.server_name())
    }
}

impl Certificate {
    pub fn new() -> Result<Certificate, TlsError> {
        let provider = provider();
        let rcgen::CertifiedKey { cert, signing_key } =
            rcgen::generate_simple_self_signed(["starting.flotilla.internal".to_owned()])?;
        let key = PrivatePkcs8KeyDer::from(signing_key.serialize_der());
        let starting = CertifiedKey::from_der(vec![cert.der().clone()], key.into(), &provider)?;
        Ok(Certificate(Arc::new(Current {
            provider,
            own: KeyCell::default(),
            users: KeyCell::default(),
            secret: KeyCell::default(),
            starting: Arc::new(starting),
            asks_clients: AtomicBool::new(false),
            since: Instant::now(),
        })))
    }

    /// Accepts TLS connections with the certificate that the node has then.
    pub fn acceptor(&self) -> Result<Acceptor, TlsError> {
        let builder = rustls::ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?;
        let verifiers: [Arc<dyn ClientCertVerifier>; 2] =
            [Arc::new(NoClientAuth), Arc::new(AnyClient { provider: provider() })];
        let [usual, asking] = verifiers.map(|verifier| {
            let mut config = builder
                .clone()
                .with_client_cert_verifier(verifier)
                .with_cert_resolver(self.0.clone());
            config.alpn_protocols = vec![b"http/1.1".to_vec()];
            config.ignore_client_order = true;
            Arc::new(config)
        });
        let current = Arc::clone(&self.0);
        Acceptor::start(Arc::new(move |name| {
            let asks = name == Some(CLUSTER_NAME) || current.asks_clients.load(Ordering::Relaxed);
            current.choose(name).map(|_| Arc::clone(if asks { &asking } else { &usual }))
        }))
    }

    /// Issues a certificate for `names`, which may be IP addresses. It is valid by both `clocks`.
    /// Returns when to use it.
    pub fn issue(
        &self,
        authority: &Authority,
        cluster: ClusterId,
        names: &[String],
        clocks: [SystemTime; 2],
        lifetime: Duration,
    ) -> Result<Range<SystemTime>, TlsError> {
        let earlier = clocks[0].min(clocks[1]);
        let later = clocks[0].max(clocks[1]);
        let key = KeyPair::try_from(&authority.private_key[..])?;
        let issuer = Issuer::new(authority_params(cluster), key);
        let mut params = CertificateParams::new([names, &[CLUSTER_NAME.to_owned()]].concat())?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "Flotilla node");
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        let date = |time: SystemTime| {
            date_time_ymd(1970, 1, 1) + time.duration_since(UNIX_EPOCH).unwrap_or_default()
        };
        // Clocks of clients may be slow.
        params.not_before = date(earlier - DAY);
        params.not_after = date(later + lifetime);
        let own = KeyPair::generate()?;
        let certificate = params.signed_by(&own, &issuer)?;
        let own = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(own.serialize_der()));
        let chain =
            vec![certificate.der().clone(), CertificateDer::from(authority.certificate.to_vec())];
        self.0.own.set(CertifiedKey::from_der(chain, own, &self.0.provider)?);
        Ok(earlier - DAY..later + lifetime * 2 / 3)
    }

    /// Sets whether handshakes ask clients for a certificate.
    pub fn set_asks_clients(&self, asks: bool) {
        self.0.asks_clients.store(asks, Ordering::Relaxed);
    }

    /// Uses the user's certificate. The previous one stays if the files do not belong together.
    pub fn load(&self, files: &CertificateFiles) -> Result<(), TlsError> {
        self.0.users.set(files::read(files, &self.0.provider)?);
        Ok(())
    }

    /// Proves the secret to nodes that ask for it.
    pub fn set_secret(&self, secret: &ClusterSecret) -> Result<(), TlsError> {
        self.0.secret.set(secret_key::certificate(secret)?);
        Ok(())
    }

    /// How long the certificate that clients see is still valid. `None` if there is none yet.
    pub fn remaining(&self) -> Option<Duration> {
        let key = self.0.for_clients()?;
        let certificate = ParsedCertificate::try_from(key.end_entity_cert().ok()?).ok()?;
        // The verifier reports the date only as an error.
        let never = UnixTime::since_unix_epoch(Duration::from_secs(u64::MAX));
        let algorithms = self.0.provider.signature_verification_algorithms.all;
        let roots = RootCertStore::empty();
        let verdict =
            verify_server_cert_signed_by_trust_anchor(&certificate, &roots, &[], never, algorithms);
        let Err(rustls::Error::InvalidCertificate(error)) = verdict else { return None };
        let CertificateError::ExpiredContext { not_after, .. } = error else { return None };
        Some(Duration::from_secs(not_after.as_secs().saturating_sub(UnixTime::now().as_secs())))
    }
}

pub fn new_authority(cluster: ClusterId) -> Result<Authority, TlsError> {
    let key = KeyPair::generate()?;
    let certificate = authority_params(cluster).self_signed(&key)?;
    Ok(Authority {
        certificate: Bytes::copy_from_slice(certificate.der()),
        private_key: key.serialize_der().into(),
    })
}

fn authority_params(cluster: ClusterId) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("Flotilla cluster {cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // Independent of the clock of the node that creates it.
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(2049, 12, 31);
    params
}

/// The certificates of the authorities, for clients.
pub fn to_pem(authorities: &[Authority]) -> String {
    authorities.iter().map(|authority| pem_of(&authority.certificate)).collect()
}

pub fn pem_of(certificate: &[u8]) -> String {
    let text = BASE64_STANDARD.encode(certificate);
    let lines: Vec<&str> = text
        .as_bytes()
        .chunks(64)
        .map(|line| std::str::from_utf8(line).expect("base64 is ASCII"))
        .collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::pki_types::ServerName;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_rustls::TlsConnector;

    async fn connect(
        certificate: &Certificate,
        authority: &Authority,
        name: &'static str,
    ) -> std::io::Result<u8> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from(authority.certificate.to_vec())).expect("a certificate");
        let config =
            rustls::ClientConfig::builder_with_provider(Arc::clone(&certificate.0.provider));
        let config = config
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_root_certificates(roots)
            .with_no_client_auth();
        let (client, server) = tokio::io::duplex(1 << 14);
        let accept = async {
            if let Ok(mut stream) =
                certificate.acceptor().expect("a configuration").accept(server).await
            {
                let _ = stream.write_u8(7).await;
                let _ = stream.shutdown().await;
            }
        };
        let name = ServerName::try_from(name).expect("a name");
        let dial = async {
            TlsConnector::from(Arc::new(config)).connect(name, client).await?.read_u8().await
        };
        tokio::join!(dial, accept).0
    }

    #[tokio::test]
    async fn clients_trust_only_the_authority_and_the_names() {
        let cluster = ClusterId(5);
        let (authority, other) =
            (new_authority(cluster).expect("keys"), new_authority(cluster).expect("keys"));
        let certificate = Certificate::new().expect("a key");
        assert!(
            connect(&certificate, &authority, "localhost").await.is_err(),
            "there is no certificate yet"
        );
        assert_eq!(certificate.remaining(), None);
        let names = ["localhost".to_owned(), "10.0.0.1".to_owned()];
        certificate
            .issue(&authority, cluster, &names, [SystemTime::now(); 2], 9 * DAY)
            .expect("a certificate");
        assert!(
            certificate
                .remaining()
                .is_some_and(|time| time.abs_diff(9 * DAY) < Duration::from_secs(100))
        );
        for name in ["localhost", "10.0.0.1"] {
            assert_eq!(connect(&certificate, &authority, name).await.expect("a connection"), 7);
        }
        assert!(connect(&certificate, &authority, "10.0.0.2").await.is_err());
        assert!(connect(&certificate, &other, "localhost").await.is_err());
        // The cluster's time stays ahead after all clocks were wrong.
        certificate
            .issue(
                &authority,
                cluster,
                &names,
                [SystemTime::now(), SystemTime::now() + 365 * DAY],
                DAY,
            )
            .expect("a certificate");
        assert!(connect(&certificate, &authority, "localhost").await.is_ok());
    }
}
