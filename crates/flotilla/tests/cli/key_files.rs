//! Certificates and private keys in the forms that users have.

use super::{WAIT_MAX, binary, block_on, flotilla, outcome, wait_for};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flotilla_local_cluster::{NodeSpec, free_addresses, wait_ready};
use std::path::Path;
use std::process::Command;

/// A self-signed certificate and its key, in DER.
pub(super) struct Identity {
    certificate: Vec<u8>,
    key: Vec<u8>,
}

impl Identity {
    pub(super) fn new() -> Identity {
        let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("issued");
        Identity {
            certificate: issued.cert.der().to_vec(),
            key: issued.signing_key.serialize_der(),
        }
    }

    pub(super) fn key_pem(&self) -> String {
        pem("PRIVATE KEY", &self.key)
    }

    pub(super) fn certificate_pem(&self) -> String {
        pem("CERTIFICATE", &self.certificate)
    }
}

fn pem(label: &str, der: &[u8]) -> String {
    let lines: Vec<String> = der.chunks(48).map(|line| BASE64_STANDARD.encode(line)).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

/// A node with the files `cert` and `key` in `dir`.
fn node(dir: &Path, files: [&[u8]; 2]) -> NodeSpec {
    let addresses = free_addresses(2, None).expect("free ports");
    let mut spec = NodeSpec::new("n1", dir, addresses[0], addresses[1], Vec::new());
    spec.environment = vec![("XDG_RUNTIME_DIR".into(), dir.into())];
    for (name, content) in ["cert", "key"].into_iter().zip(files) {
        std::fs::write(dir.join(name), content).expect("written");
        spec.flags.extend([format!("--tls-{name}").into(), dir.join(name).into()]);
    }
    spec
}

#[test]
fn der_and_pem_in_utf8_or_utf16_are_read() {
    let identity = Identity::new();
    let pems = [identity.certificate_pem(), identity.key_pem()];
    let windows = pems.clone().map(|pem| format!("\u{feff}{}", pem.replace('\n', "\r\n")));
    for [certificate, key] in [
        windows.clone().map(String::into_bytes),
        windows.map(|pem| pem.encode_utf16().flat_map(u16::to_le_bytes).collect()),
        pems.map(|pem| format!("\n{pem}").replace('\n', " \n    ").into_bytes()),
        [identity.certificate, identity.key],
    ] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let spec = node(dir.path(), [&certificate, &key]);
        let mut process = spec.start(binary()).expect("started");
        block_on(wait_ready(&spec, &mut process, WAIT_MAX)).expect("ready");
        let file = dir.path().join("cert").display().to_string();
        let endpoint = format!("--endpoint=https://{}", spec.http);
        let (code, out, error) =
            flotilla(&["user", "create", "shop", "--cert", &file, "--ca", &file, &endpoint]);
        assert!(code == 0 && out.starts_with("certificate registered"), "{error}");
    }
}

#[test]
fn unusable_key_is_refused_with_its_file() {
    let identity = Identity::new();
    let certificate = identity.certificate_pem();
    let key = identity.key_pem();
    let no_key = "/key: it has no private key";
    for (certificate, key, expected) in [
        (&key, certificate.clone(), no_key),
        (&key, key.clone(), "/cert: it has no certificate"),
        (&certificate, pem("ENCRYPTED PRIVATE KEY", b"x"), "without a password"),
        (&certificate, key.replace('\n', " "), no_key),
        (&certificate, key.replace('\n', "\\n"), no_key),
        (&certificate, BASE64_STANDARD.encode(&key), no_key),
        (&certificate, Identity::new().key_pem(), "/key: it is not the key of the first"),
    ] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let spec = node(dir.path(), [certificate.as_bytes(), key.as_bytes()]);
        let mut process = spec.start(binary()).expect("started");
        wait_for("exit", || process.ended().expect("a process"));
        let output = spec.output_tail();
        assert!(output.contains(expected) && !output.contains("45, 45"), "{output}");
    }
}

#[test]
fn local_commands_trust_a_node_with_its_own_certificate() {
    let identity = Identity::new();
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut spec =
        node(dir.path(), [identity.certificate_pem().as_bytes(), identity.key_pem().as_bytes()]);
    spec.flags.push("--require-credentials".into());
    let _process = spec.start(binary()).expect("started");
    let mut command = Command::new(binary());
    command.args(["put", "a", "1", &format!("--endpoint=https://{}", spec.http)]);
    command.env("XDG_RUNTIME_DIR", dir.path());
    wait_for("write", || {
        let (code, ..) = outcome(command.output().expect("the binary runs"));
        (code == 0).then_some(())
    });
}
