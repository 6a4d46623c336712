//! Tells commands how many nodes a running `flotilla demo` has on its usual ports. Without the
//! note, the ports after the first one could belong to any program.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// The note is valid while it is locked, and is deleted when this is dropped.
pub struct DemoNote {
    path: PathBuf,
    _locked: File,
}

impl Drop for DemoNote {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

pub fn write(nodes: usize) -> io::Result<DemoNote> {
    let path = path(user()?);
    let _ = std::fs::remove_file(&path);
    let mut file = File::create_new(&path)?;
    write!(file, "{nodes}")?;
    file.lock()?;
    Ok(DemoNote { path, _locked: file })
}

pub(crate) fn read() -> Option<u8> {
    let user = user().ok()?;
    let path = path(user);
    if path.symlink_metadata().ok()?.uid() != user {
        return None;
    }
    let file = File::open(path).ok().filter(|file| file.try_lock_shared().is_err())?;
    io::read_to_string(file).ok()?.parse().ok()
}

fn user() -> io::Result<u32> {
    Ok(std::fs::metadata("/proc/self")?.uid())
}

fn path(user: u32) -> PathBuf {
    std::env::temp_dir().join(format!(".flotilla-demo-nodes-{user}"))
}
