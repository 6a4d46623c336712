//! The certificate that a user supplies with `--tls-cert` and `--tls-key`.

use super::TlsError;
use flotilla_client::key_files;
use flotilla_config::CertificateFiles;
use rustls::crypto::CryptoProvider;
use rustls::sign::CertifiedKey;

pub(super) fn read(
    files: &CertificateFiles,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, TlsError> {
    let chain = key_files::read("--tls-cert", &files.certificate)
        .and_then(|file| key_files::certificates(&file));
    let key = key_files::read("--tls-key", &files.private_key)
        .and_then(|file| key_files::private_key(&file));
    let key = key.map_err(|reason| TlsError::of_file(&files.private_key, reason))?;
    let chain = chain.map_err(|reason| TlsError::of_file(&files.certificate, reason))?;
    CertifiedKey::from_der(chain, key, provider).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => {
            let certificate = files.certificate.display();
            let reason = format!("it is not the key of the first certificate in {certificate}");
            TlsError::of_file(&files.private_key, reason)
        }
        rustls::Error::InvalidCertificate(_) => TlsError::of_file(
            &files.certificate,
            "it is not a valid X.509 v3 certificate: issue one with a subjectAltName",
        ),
        _ => TlsError::of_file(
            &files.private_key,
            "the key is not supported: expected RSA of at least 2048 bits, ECDSA or Ed25519",
        ),
    })
}
