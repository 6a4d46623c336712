//! Reads certificates and private keys, in DER or PEM.
//!
//! An error never includes that of the PEM parser, which quotes the content.

use flotilla_api::secret::{self, Secret};
use flotilla_api::text::BYTE_ORDER_MARK;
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
    let der = CertificateDer::from(file);
    if ParsedCertificate::try_from(&der).is_ok() {
        return Ok(vec![der.into_owned()]);
    }
    let pem = pem_text(file);
    match CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err("it has no certificate, or a damaged one: expected X.509 v3 in PEM or DER".into()),
    }
}

/// The first private key of a file.
///
/// # Errors
/// If the file has none, or it is encrypted or damaged.
pub fn private_key(file: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    if let Ok(key) = PrivateKeyDer::try_from(file) {
        return Ok(key.clone_key());
    }
    PrivateKeyDer::from_pem_slice(pem_text(file).as_bytes()).map_err(|_| {
        "it has no private key, or a damaged one: expected PEM or DER without a password".into()
    })
}

/// The parser silently skips a block that does not start its line. So this removes indentation, as
/// from YAML, and the byte order marks of concatenated files.
fn pem_text(file: &[u8]) -> String {
    // Comments may have any encoding. Inside a block, the parser refuses a replaced character.
    let (text, ..) = encoding_rs::UTF_8.decode(file);
    let lines: Vec<&str> = text.split(['\r', '\n', BYTE_ORDER_MARK]).map(str::trim).collect();
    lines.join("\n")
}
