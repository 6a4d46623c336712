//! State files of interrupted imports and exports. They are in the directory of the data.

use anyhow::{Context, bail};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;

/// Appends `suffix` to the file name.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name: OsString = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

/// Whether the path is a pipe, a device or an open descriptor, which has no place for a state file.
pub fn is_stream(path: &Path) -> bool {
    let descriptors = ["/dev/stdin", "/dev/stdout", "/dev/fd", "/proc/self/fd"];
    descriptors.iter().any(|name| path.starts_with(name)) || (path.exists() && !path.is_file())
}

/// `None` if the file does not exist.
pub fn load<T: DeserializeOwned>(path: &Path) -> anyhow::Result<Option<T>> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        bytes => bytes.with_context(|| format!("cannot read {}", path.display()))?,
    };
    match serde_json::from_slice(&bytes) {
        Ok(state) => Ok(Some(state)),
        Err(error) => bail!("{} is damaged ({error}): delete it to start again", path.display()),
    }
}

/// Replaces the file atomically.
pub fn save<T: Serialize>(path: &Path, state: &T) -> anyhow::Result<()> {
    let new = with_suffix(path, ".new");
    let write = || {
        std::fs::write(&new, serde_json::to_vec(state)?)?;
        std::fs::rename(&new, path)?;
        anyhow::Ok(())
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

pub fn remove(path: &Path) -> anyhow::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot delete {}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Notifies at the first Ctrl-C or SIGTERM. The second one ends the process.
pub fn interruption() -> anyhow::Result<Rc<Notify>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let notify = Rc::new(Notify::new());
    let notified = notify.clone();
    tokio::task::spawn_local(async move {
        tokio::select! { _ = interrupt.recv() => {} _ = terminate.recv() => {} }
        notified.notify_one();
        tokio::select! { _ = interrupt.recv() => {} _ = terminate.recv() => {} }
        std::process::exit(1);
    });
    Ok(notify)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_saved_and_damage_is_reported() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("state");
        assert_eq!(load::<u64>(&path).expect("no file"), None);
        save(&path, &7u64).expect("written");
        save(&path, &8u64).expect("replaced");
        assert_eq!(load::<u64>(&path).expect("valid"), Some(8));
        std::fs::write(&path, "{").expect("written");
        assert!(load::<u64>(&path).expect_err("damaged").to_string().contains("delete it"));
        remove(&path).expect("deleted");
        remove(&path).expect("no file");
    }
}
