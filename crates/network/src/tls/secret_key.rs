//! The certificate that proves `--cluster-secret`. All nodes derive the same key from the secret,
//! so they can verify each other before a cluster and its authority exist.

use super::{TlsError, provider};
use flotilla_client::Authorities;
use flotilla_config::ClusterSecret;
use rcgen::{CertificateParams, KeyPair};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::sign::CertifiedKey;

/// A node requests this server name to get the certificate.
pub(super) const SECRET_NAME: &str = "secret.flotilla.internal";
/// An Ed25519 key in PKCS #8, up to its 32 bytes (RFC 8410, section 7).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// It is self-signed and valid from 1975 to 4096, so a wrong clock does not matter.
pub(super) fn certificate(secret: &ClusterSecret) -> Result<CertifiedKey, TlsError> {
    let private = PrivatePkcs8KeyDer::from([PKCS8_PREFIX, &secret.key_seed()].concat());
    let params = CertificateParams::new([SECRET_NAME.to_owned()])?;
    let certificate = params.self_signed(&KeyPair::try_from(&private)?)?;
    Ok(CertifiedKey::from_der(vec![certificate.der().clone()], private.into(), &provider())?)
}

/// Trusts only the nodes that have this secret.
pub fn authorities_of_secret(secret: &ClusterSecret) -> Result<Authorities, String> {
    let key = certificate(secret).map_err(|error| error.to_string())?;
    Ok(Authorities::from_pem(&key.cert[0])?.with_name(SECRET_NAME))
}
