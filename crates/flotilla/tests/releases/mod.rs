//! Two promises: the data of every earlier release opens whole, and programs for the last release
//! keep working. `fixtures/README.md` describes the recorded files.

mod archive;
mod backup_limits;
pub(crate) mod cluster;
mod collections;
mod compression;
mod content;
mod continuous_backup;
mod documents;
mod earlier_binaries;
mod first_start;
mod names;
mod packed_writes;
mod partial_writes;
mod redis_7_4;
mod refusals;
mod replicas;
mod stored_data;
mod unfinished_work;
mod users;

use crate::binary as current_binary;
use flotilla_protocol::request::Formats;
use std::path::{Path, PathBuf};

const RELEASE_01: &str = "29d5a4b";
const RELEASE_02: &str = "438c30b";
/// A release that records its own fixtures cannot know its commit.
const RELEASE_03: &str = "0.3.0";
const RELEASE_04: &str = "0.4.0";
const RELEASE_05: &str = "0.5.0";
const RELEASE_06: &str = "0.6.0";
const RELEASE_07: &str = "0.7.0";
/// That of the last release, to which a cluster can return until its upgrade ends.
const PREVIOUS_LEVEL: u32 = Formats::SUPPORTED.min;
const NEWEST_LEVEL: u32 = Formats::SUPPORTED.max;

fn current_source() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn fixtures(release: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases/fixtures").join(release)
}
