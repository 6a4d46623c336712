//! The settings of nodes in tests and benchmarks: six shards, `CLUSTER`, a lenient `PING`, and no
//! port that the test has not chosen. They are the defaults of 0.7, so that runs of all
//! releases can be compared.

use crate::{NodeSpec, flotilla_command};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

impl NodeSpec {
    /// The flags for those settings that the test does not choose itself.
    pub(crate) fn test_flags(&self) -> Vec<OsString> {
        let mut settings = vec![("--resp-cluster", "true"), ("--strict-ping", "false")];
        if self.resp.is_none() {
            settings.push(("--resp-addr", "none"));
        }
        if self.sentinel.is_none() {
            settings.push(("--sentinel-addr", "none"));
        }
        // Any other node would warn if its cluster has another number.
        if self.join.is_empty() && !self.data_dir.join("log").exists() {
            settings.push(("--shards", "6"));
        }
        let is_chosen = |name: &str| {
            self.flags.iter().any(|flag| flag.to_string_lossy().split('=').next() == Some(name))
        };
        settings.retain(|(name, _)| !is_chosen(name));
        settings.into_iter().map(|(name, value)| format!("{name}={value}").into()).collect()
    }
}

/// Whether the binary is later than 0.7. The others have these settings anyway, and refuse `none`.
pub(crate) fn needs_test_flags(binary: &Path) -> bool {
    static ANSWERS: Mutex<BTreeMap<PathBuf, bool>> = Mutex::new(BTreeMap::new());
    let mut answers = ANSWERS.lock().expect("no panic while it is locked");
    *answers.entry(binary.to_owned()).or_insert_with(|| {
        let help = flotilla_command(binary).args(["serve", "--help"]).output();
        help.is_ok_and(|help| String::from_utf8_lossy(&help.stdout).contains("HOST:PORT|none"))
    })
}
