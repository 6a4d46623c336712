//! Chooses and inflicts damage to files.

use anyhow::Context;
use flotilla_types::Rng;
use serde::Deserialize;
use std::fmt;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Running nodes allocate files in advance, so most of a large file is unused.
const USED_BYTES_GUESS: u64 = 8 << 20;

#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) file: PathBuf,
    pub(super) bytes: u64,
    pub(super) bytes_used: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Damage {
    pub(super) target: Target,
    /// The damaged byte, or the new length.
    pub(super) offset: u64,
    pub(super) kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Flip { bit: u8 },
    Truncate,
}

/// Chooses a file that is not damaged yet. Half of the time, each file has the same probability.
/// Otherwise each used byte has.
pub(super) fn choose(
    rng: &mut Rng,
    files: &[Target],
    damaged: &[&Path],
    done: &[Damage],
) -> Option<Damage> {
    let taken: Vec<&Path> = damaged
        .iter()
        .copied()
        .chain(done.iter().map(|damage| damage.target.file.as_path()))
        .map(unit)
        .collect();
    let free: Vec<&Target> = files
        .iter()
        .filter(|target| target.bytes > 0 && !taken.contains(&unit(&target.file)))
        .collect();
    let target = if rng.chance(1, 2) {
        *rng.pick(&free)?
    } else {
        let mut at = rng.below(free.iter().map(|target| target.bytes_used).sum::<u64>().max(1));
        *free.iter().find(|target| {
            let is_here = at < target.bytes_used;
            at = at.saturating_sub(target.bytes_used);
            is_here
        })?
    };
    // Damage to unused space is interesting too, but less often.
    let length =
        if rng.chance(4, 5) && target.bytes_used > 0 { target.bytes_used } else { target.bytes };
    let kind =
        if rng.chance(1, 5) { Kind::Truncate } else { Kind::Flip { bit: rng.below(8) as u8 } };
    Some(Damage { target: target.clone(), offset: rng.below(length), kind })
}

/// Files that are checked together: after damage in one file of the store, the others may not be
/// checked.
fn unit(file: &Path) -> &Path {
    file.ancestors().find(|above| above.ends_with("store")).unwrap_or(file)
}

/// All files of a running node.
pub(super) fn files_of(directory: &Path) -> anyhow::Result<Vec<Target>> {
    let (mut found, mut directories) = (Vec::new(), vec![directory.to_owned()]);
    while let Some(directory) = directories.pop() {
        for entry in
            fs::read_dir(&directory).with_context(|| format!("listing {}", directory.display()))?
        {
            let file = entry?.path();
            match fs::metadata(&file) {
                Ok(metadata) if metadata.is_dir() => directories.push(file),
                Ok(metadata) => found.push(Target {
                    bytes: metadata.len(),
                    bytes_used: metadata.len().min(USED_BYTES_GUESS),
                    file,
                }),
                // The node has removed it.
                Err(_) => {}
            }
        }
    }
    found.sort_by(|a, b| a.file.cmp(&b.file));
    Ok(found)
}

impl Damage {
    pub(super) fn inflict(&self) -> anyhow::Result<()> {
        let path = &self.target.file;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(path)
            .with_context(|| format!("opening {}", path.display()))?;
        match self.kind {
            Kind::Flip { bit } => {
                let mut byte = [0];
                file.read_exact_at(&mut byte, self.offset)?;
                file.write_all_at(&[byte[0] ^ (1 << bit)], self.offset)?;
            }
            Kind::Truncate => file.set_len(self.offset)?,
        }
        Ok(())
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Target { file, bytes, bytes_used } = &self.target;
        match self.kind {
            Kind::Flip { bit } => write!(f, "bit {bit} of byte {} of ", self.offset)?,
            Kind::Truncate => write!(f, "truncation to {} bytes of ", self.offset)?,
        }
        write!(f, "{} ({bytes} bytes, {bytes_used} used)", file.display())
    }
}
