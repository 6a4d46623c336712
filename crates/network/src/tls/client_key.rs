//! Client certificates, which users can have instead of a token.
//!
//! The handshake proves only that the client has the private key. The control state names its
//! owner. So self-signed certificates work, and their dates do not matter.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flotilla_protocol::access::TokenHash;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use sha2::{Digest, Sha256};
use std::sync::Arc;

/// The hash of the public key in a certificate; `None` if the certificate is invalid.
pub fn client_key(certificate: &CertificateDer<'_>) -> Option<TokenHash> {
    let key = ParsedCertificate::try_from(certificate).ok()?.subject_public_key_info();
    Some(TokenHash(Sha256::digest(&key).into()))
}

/// The same hash for a key in the form of [`super::NodeKey::public`].
pub fn hash_of_node_key(public: &str) -> Option<TokenHash> {
    Some(TokenHash(Sha256::digest(BASE64_STANDARD.decode(public).ok()?).into()))
}

#[derive(Debug)]
pub(super) struct AnyClient {
    pub(super) provider: Arc<CryptoProvider>,
}

impl ClientCertVerifier for AnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(
            message,
            certificate,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(
            message,
            certificate,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
