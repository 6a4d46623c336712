//! Where the files with local tokens are.
//!
//! A command may have another environment than its node, as in cron or under `sudo`, and does not
//! know the node's data directory. But a node keeps its file open, so `/proc` shows the place.

use flotilla_host::data_dir::DataDir;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

const DIRECTORY: &str = "flotilla";
const OWN_PROCESS: &str = "/proc/self";

/// Where the files of this user's nodes are, then where those of the system are.
pub(super) fn runtime_directories() -> Vec<PathBuf> {
    let bases = directory_in("XDG_RUNTIME_DIR").into_iter().chain([PathBuf::from("/run")]);
    bases.map(|base| base.join(DIRECTORY)).collect()
}

/// In a runtime directory.
pub(super) fn file_name(listener: SocketAddr) -> String {
    format!("{listener}.json")
}

pub(super) fn in_runtime_directories() -> Vec<PathBuf> {
    runtime_directories().iter().flat_map(|directory| entries(directory)).collect()
}

pub(super) fn named_data_directory() -> Option<PathBuf> {
    directory_in("FLOTILLA_DATA_DIR")
}

/// The file in `FLOTILLA_DATA_DIR`, and those that this user's nodes have open. One search is
/// enough, because a node that restarts uses the same path.
pub(super) fn elsewhere() -> &'static [PathBuf] {
    static FILES: LazyLock<Vec<PathBuf>> = LazyLock::new(|| {
        let named = named_data_directory().map(|path| DataDir::local_token_file(&path));
        let processes = own_processes();
        let descriptors = processes.iter().flat_map(|process| entries(&process.join("fd")));
        named.into_iter().chain(descriptors.filter_map(token_file_of)).collect()
    });
    &FILES
}

/// The processes of this program that belong to this user, or to the user who has run `sudo`.
///
/// Those of other users could attract the commands of root. The addresses of another network
/// namespace, such as a container, lead to other processes here.
fn own_processes() -> Vec<PathBuf> {
    let own = Path::new(OWN_PROCESS);
    let name = |process: &Path| fs::read(process.join("comm")).unwrap_or_default();
    let network = |process: &Path| fs::read_link(process.join("ns/net")).ok();
    let users = [owner(own), std::env::var("SUDO_UID").ok().and_then(|id| id.parse().ok())];
    let own_name = name(own);
    let own_network = network(own);
    let mut processes = entries(Path::new("/proc"));
    processes.retain(|process| owner(process).is_some_and(|user| users.contains(&Some(user))));
    processes.retain(|process| {
        let name = name(process);
        (name == own_name || name.starts_with(b"flotilla")) && network(process) == own_network
    });
    processes
}

/// A path of the file behind a descriptor, if it has a local token.
fn token_file_of(descriptor: PathBuf) -> Option<PathBuf> {
    let target = fs::read_link(&descriptor).ok()?;
    let directory = target.parent()?;
    let name = target.file_name()?.to_str()?;
    // systemd removes a runtime directory when its user logs out.
    let name = name.trim_suffix(" (deleted)");
    let is_in_data_directory = directory.join(name) == DataDir::local_token_file(directory);
    let is_in_runtime_directory = directory.ends_with(DIRECTORY)
        && name.strip_suffix(".json").is_some_and(|address| address.parse::<SocketAddr>().is_ok());
    if !is_in_data_directory && !is_in_runtime_directory {
        return None;
    }
    if !target.exists() {
        return Some(descriptor);
    }
    // A user with several runtime directories wants to keep their nodes apart.
    if is_in_runtime_directory && has_own_runtime_directory() { None } else { Some(target) }
}

/// After `su`, the variable names the directory of another user.
fn has_own_runtime_directory() -> bool {
    let user = owner(Path::new(OWN_PROCESS));
    directory_in("XDG_RUNTIME_DIR").is_some_and(|directory| owner(&directory) == user)
}

fn directory_in(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).filter(|path| !path.is_empty()).map(PathBuf::from)
}

fn owner(path: &Path) -> Option<u32> {
    Some(path.metadata().ok()?.uid())
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}
