//! The settings that a node keeps in its data directory, so that a restart needs no flag
//! (decision 128). None of them opens access.

use crate::file::read_text;
use crate::{ConfigError, Settings};
use flotilla_api::printable;
use flotilla_host::data_dir::{DataDir, write_durably};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::io;
use std::net::SocketAddr;
use std::path::Path;

/// The fields up to `sentinel_replicas` are values of [`Settings`], as they were given.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Remembered {
    http_addr: Option<String>,
    peer_addr: Option<String>,
    resp_addr: Option<String>,
    sentinel_addr: Option<String>,
    advertise_host: Option<String>,
    advertise_http: Option<String>,
    advertise_peer: Option<String>,
    advertise_resp: Option<String>,
    advertise_sentinel: Option<String>,
    zone: Option<String>,
    weight: Option<u32>,
    pub(super) resp_cluster: Option<bool>,
    pub(super) strict_ping: Option<bool>,
    pub(super) sentinel_master_name: Option<String>,
    pub(super) sentinel_replicas: Option<bool>,
    /// The ports that the node has chosen. Their hosts are derived at each start.
    pub resp_port: Option<u16>,
    pub sentinel_port: Option<u16>,
    /// A member of `--join`. The route to it shows the node's own address, also after a change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) route_to: Vec<SocketAddr>,
    /// Whether other machines needed credentials. `--insecure` then does not get these addresses.
    pub(super) is_guarded: bool,
}

impl Remembered {
    /// A node that is given its address can start without the file, so damage then only warns.
    pub(super) fn recall(data_dir: &Path, given: &Settings) -> Result<Remembered, ConfigError> {
        Remembered::read(data_dir).or_else(|reason| {
            let path = DataDir::remembered_file(data_dir);
            let problem = printable::message(&format!("cannot read {}: {reason}", path.display()));
            if given.http_addr.is_none() {
                let advice = "start the node with --http-addr and its other addresses";
                return Err(ConfigError::File(format!("{problem}; {advice}")));
            }
            tracing::warn!("only the settings of this start apply: {problem}");
            Ok(Remembered::default())
        })
    }

    fn read(data_dir: &Path) -> Result<Remembered, String> {
        let path = DataDir::remembered_file(data_dir);
        if !path.exists() {
            return Ok(Remembered::default());
        }
        let text = read_text(&path)?;
        let (first_line, values) = text.split_once('\n').unwrap_or_default();
        if first_line != heading(values) {
            return Err("it is damaged or edited".to_owned());
        }
        toml::from_str(values).map_err(|error| error.message().to_owned())
    }

    /// Leaves the file alone if it has these values.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn write(&self, data_dir: &Path) -> io::Result<()> {
        if Remembered::read(data_dir).is_ok_and(|stored| stored == *self) {
            return Ok(());
        }
        let values = toml::to_string(self).map_err(io::Error::other)?;
        let text = format!("{}\n{values}", heading(&values));
        write_durably(data_dir, &DataDir::remembered_file(data_dir), text.as_bytes())
    }

    /// The flags of the listeners whose addresses only an earlier start tells.
    pub(super) fn listeners_missing_in(&self, given: &Settings) -> Vec<&'static str> {
        let follows_route = !self.route_to.is_empty() && given.join.is_none();
        let has_sentinel = self.sentinel_addr.is_some() || self.sentinel_port.is_some();
        let listeners = [
            ("--http-addr", &given.http_addr, self.http_addr.is_some() || follows_route),
            ("--peer-addr", &given.peer_addr, self.peer_addr.is_some()),
            ("--resp-addr", &given.resp_addr, self.resp_addr.is_some() || self.resp_port.is_some()),
            ("--sentinel-addr", &given.sentinel_addr, has_sentinel),
        ];
        let missing =
            listeners.into_iter().filter(|(_, given, is_known)| given.is_none() && *is_known);
        missing.map(|(flag, ..)| flag).collect()
    }

    /// Each value in `settings` replaces the remembered one, and each gap gets it.
    pub(super) fn merge(&mut self, settings: &mut Settings) {
        self.forget_outdated(settings);
        for (remembered, given) in [
            (&mut self.http_addr, &mut settings.http_addr),
            (&mut self.peer_addr, &mut settings.peer_addr),
            (&mut self.resp_addr, &mut settings.resp_addr),
            (&mut self.sentinel_addr, &mut settings.sentinel_addr),
            (&mut self.advertise_host, &mut settings.advertise_host),
            (&mut self.advertise_http, &mut settings.advertise_http),
            (&mut self.advertise_peer, &mut settings.advertise_peer),
            (&mut self.advertise_resp, &mut settings.advertise_resp),
            (&mut self.advertise_sentinel, &mut settings.advertise_sentinel),
            (&mut self.zone, &mut settings.zone),
            (&mut self.sentinel_master_name, &mut settings.sentinel_master_name),
        ] {
            merge_value(remembered, given);
        }
        merge_value(&mut self.weight, &mut settings.weight);
        merge_value(&mut self.resp_cluster, &mut settings.resp_cluster);
        merge_value(&mut self.strict_ping, &mut settings.strict_ping);
        merge_value(&mut self.sentinel_replicas, &mut settings.sentinel_replicas);
    }

    /// An advertised address belongs to the address of its listener, and is forgotten with it.
    fn forget_outdated(&mut self, given: &Settings) {
        for (advertised, listener) in [
            (&mut self.advertise_http, &given.http_addr),
            (&mut self.advertise_peer, &given.peer_addr),
            (&mut self.advertise_resp, &given.resp_addr),
            (&mut self.advertise_sentinel, &given.sentinel_addr),
        ] {
            if listener.is_some() || given.advertise_host.is_some() {
                *advertised = None;
            }
        }
        if given.http_addr.is_some() {
            self.advertise_host = None;
            // The default of `--peer-addr` has the host of `--http-addr`.
            if self.peer_addr.is_none() {
                self.advertise_peer = None;
            }
        }
        if given.resp_addr.as_deref() == Some(crate::CLOSED) {
            self.sentinel_addr = None;
            self.advertise_sentinel = None;
        }
    }
}

/// A flipped bit must not turn an address into another one.
fn heading(values: &str) -> String {
    let checksum = u32::from_be_bytes(*Sha256::digest(values).first_chunk().expect("32 bytes"));
    format!("# Do not edit: a flag replaces a value. Checksum: {checksum:08x}")
}

fn merge_value<T: Clone>(remembered: &mut Option<T>, given: &mut Option<T>) {
    if given.is_some() {
        remembered.clone_from(given);
    } else {
        given.clone_from(remembered);
    }
}

impl Settings {
    /// `--http-addr`, given or remembered. Unlike [`Settings::check`], it looks up no name.
    pub fn http_addr_or_remembered(&self) -> Option<String> {
        let remembered = || Remembered::read(&self.data_dir_or_default()).ok()?.http_addr;
        self.http_addr.clone().or_else(remembered)
    }
}

#[cfg(test)]
mod tests;
