//! Reads the passwords and the certificates of users. No flag takes a password, because other users
//! can read the list of processes.

use anyhow::{Context, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::Args;
use console::Term;
use flotilla_api::{printable, text};
use flotilla_client::key_files;
use serde_json::Value;
use std::io::{IsTerminal, Read, stdin};
use std::path::{Path, PathBuf};

const INPUT_BYTES_MAX: u64 = 16 << 20;

#[derive(Args, Debug)]
pub(super) struct CertificateArgs {
    /// Client certificate of the user, instead of a token.
    #[arg(long, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Instead of a token, accept each valid client certificate of this CA that has --cert-name.
    #[arg(long, value_name = "FILE", requires = "cert_name", conflicts_with = "cert")]
    cert_ca: Option<PathBuf>,
    /// The common name of those certificates, or one of their DNS names or URIs.
    #[arg(long, value_name = "NAME", requires = "cert_ca", conflicts_with = "cert")]
    cert_name: Option<String>,
}

impl CertificateArgs {
    pub(super) fn add_to(self, body: &mut Value) -> anyhow::Result<()> {
        if let Some(path) = self.cert {
            body["certificate"] = read_certificates("--cert", &path)?.swap_remove(0).into();
        }
        if let Some(path) = self.cert_ca {
            body["certificate_authority"] = read_certificates("--cert-ca", &path)?.concat().into();
            body["certificate_name"] = self.cert_name.into();
        }
        Ok(())
    }
}

/// At least one, each in PEM. A private key in the same file does not leave this machine.
fn read_certificates(flag: &str, path: &Path) -> anyhow::Result<Vec<String>> {
    let certificates = key_files::read(flag, path)
        .and_then(|file| key_files::certificates(&file))
        .map_err(anyhow::Error::msg)
        .with_context(|| cannot_use(path))?;
    let pem = |der| {
        let base64 = BASE64_STANDARD.encode(der);
        format!("-----BEGIN CERTIFICATE-----\n{base64}\n-----END CERTIFICATE-----\n")
    };
    Ok(certificates.iter().map(pem).collect())
}

fn cannot_use(path: &Path) -> String {
    format!("cannot use {}", printable::message(&path.to_string_lossy()))
}

/// `-` is standard input.
pub(super) fn read_text(flag: &str, path: &Path) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    if path == Path::new("-") {
        stdin()
            .take(INPUT_BYTES_MAX)
            .read_to_end(&mut bytes)
            .context("cannot read standard input")?;
    } else {
        let file = key_files::read(flag, path).map_err(anyhow::Error::msg);
        bytes = file.with_context(|| cannot_use(path))?;
    }
    Ok(text::decode(&bytes).with_context(|| cannot_use(path))?.into_owned())
}

pub(super) fn read_password(file: Option<&Path>) -> anyhow::Result<String> {
    let text = if file.is_none() && stdin().is_terminal() {
        let password = prompt("Password: ")?;
        let is_repeated = password.trim_ascii().is_empty() || prompt("Again: ")? == password;
        ensure!(is_repeated, "the two passwords differ");
        password
    } else {
        read_text("--password-file", file.unwrap_or(Path::new("-")))?
    };
    let password = text.trim_ascii();
    ensure!(!password.is_empty(), "the password is empty");
    ensure!(!password.contains('\n'), "expected one line with the password, but there are several");
    Ok(password.to_owned())
}

fn prompt(label: &str) -> anyhow::Result<String> {
    let terminal = Term::stderr();
    ensure!(terminal.is_term(), "cannot ask for a password here: use --password-file");
    terminal.write_str(label)?;
    Ok(terminal.read_secure_line()?)
}
