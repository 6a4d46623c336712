//! Reads certificates and private keys: DER, or PEM in any Unicode encoding.
//!
//! An error says what the file is instead. It never includes the error of the PEM parser, which
//! quotes the content.

use flotilla_api::secret::{self, Secret};
use flotilla_api::text::{self, BYTE_ORDER_MARK};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::ParsedCertificate;
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// Far above the bundle of all public authorities.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Reads the file that `flag` names.
///
/// # Errors
/// If it cannot be read, or `path` is a secret instead of a path.
#[expect(clippy::disallowed_methods, reason = "the user names this file")]
pub fn read(flag: &str, path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    read.map_err(|error| match secret::find(&path.to_string_lossy()) {
        Some(Secret::Pem) => {
            format!("{flag} needs the path of a file, not the key or certificate itself")
        }
        Some(Secret::Token) => format!("{flag} needs the path of a file, not a token"),
        _ => error.to_string(),
    })?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err("it is larger than 16 MiB: check the path".to_owned());
    }
    Ok(bytes)
}

/// All certificates of a file, at least one.
///
/// # Errors
/// If the file has none, or is damaged.
pub fn certificates(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    if is_der(file) {
        let certificate = CertificateDer::from(file.to_vec());
        if ParsedCertificate::try_from(&certificate).is_err() {
            return Err("it is DER, but not an X.509 v3 certificate: convert a PKCS #12 file to \
                        PEM with `openssl pkcs12 -nodes -in FILE`"
                .to_owned());
        }
        return Ok(vec![certificate]);
    }
    let pem = pem_text(file)?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let reason = match certificates {
        Ok(certificates) if !certificates.is_empty() => return Ok(certificates),
        _ if pem.contains("BEGIN CERTIFICATE-") => DAMAGED,
        _ if pem.contains("PRIVATE KEY-") => "it contains no certificate, but a private key",
        _ if pem.contains("CERTIFICATE REQUEST-") => {
            "it contains no certificate, but a request for one: use the file that the authority \
             has issued"
        }
        _ if pem.contains("BEGIN PKCS7-") => {
            "it is PKCS #7: convert it with `openssl pkcs7 -print_certs -in FILE`"
        }
        _ => "it contains no certificate: expected PEM or DER",
    };
    Err(reason.to_owned())
}

/// The first private key of a file.
///
/// # Errors
/// If the file has none, or it is encrypted or damaged.
pub fn private_key(file: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    if is_der(file) {
        let reason = match PrivateKeyDer::try_from(file) {
            Ok(key) => return Ok(key.clone_key()),
            Err(_) if certificates(file).is_ok() => "it has no private key, but a certificate",
            Err(_) => {
                "it is DER, but encrypted or not a private key: convert it to PEM with `openssl \
                 pkey -in FILE`, or a PKCS #12 file with `openssl pkcs12 -nodes -in FILE`"
            }
        };
        return Err(reason.to_owned());
    }
    let pem = pem_text(file)?;
    let is_encrypted = pem.contains("ENCRYPTED PRIVATE KEY-") || pem.contains("4,ENCRYPTED");
    let reason = match PrivateKeyDer::from_pem_slice(pem.as_bytes()) {
        Ok(key) => return Ok(key),
        _ if is_encrypted => {
            "the private key is encrypted: remove its password with `openssl pkey -in FILE -out \
             NEW`"
        }
        _ if pem.contains("OPENSSH PRIVATE KEY-") => {
            "it is an SSH key: use the private key of the certificate"
        }
        _ if pem.contains("PRIVATE KEY-") => DAMAGED,
        _ if pem.contains("CERTIFICATE-") => "it has no private key, but a certificate",
        _ if pem.contains("PUBLIC KEY-") => "it has no private key, but a public one",
        _ => "it has no private key: expected PEM or DER",
    };
    Err(reason.to_owned())
}

const DAMAGED: &str =
    "its PEM is damaged, or its line ends were replaced: copy the whole file again";

/// DER starts with the tag of a sequence, and has bytes that text does not have.
fn is_der(file: &[u8]) -> bool {
    file.starts_with(&[0x30]) && file.contains(&0x02)
}

/// Removes indentation, as from YAML, and the byte order marks of concatenated files.
fn pem_text(file: &[u8]) -> Result<String, String> {
    let text = match text::decode(file) {
        Ok(text) => text,
        // Comments around the blocks may have any encoding.
        Err(text::TextError::Invalid { encoding: text::Unicode::Utf8, .. }) => {
            String::from_utf8_lossy(file)
        }
        Err(error) => return Err(error.to_string()),
    };
    if text.starts_with("LS0tLS1CRUdJTi") {
        return Err("it is PEM in base64: decode it with `base64 -d`".to_owned());
    }
    let lines: Vec<&str> = text.split(['\r', '\n', BYTE_ORDER_MARK]).map(str::trim).collect();
    Ok(lines.join("\n") + "\n")
}
