//! A disk in memory that loses unsynced data in a crash, and fails on demand.
//!
//! [`SimulatedDisk::crash`] simulates a power failure. It decides for each sector how many of its
//! unsynced writes survive, so writes can be torn and reordered, as on a real disk. Of the
//! creations, renames and removals since the last `sync_dir`, a prefix survives, as on a journaling
//! file system. [`SimulatedDisk::end_process`] only ends the process: the next one sees all writes,
//! and a later power failure can still revert them.
//!
//! The result depends only on the calls and the seed.

use super::simulated_content::{Content, SECTOR_BYTES, Written};
use super::{Disk, DiskError, FileId};
use flotilla_types::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A simulated directory. Clones are the same disk.
#[derive(Clone, Debug, Default)]
pub struct SimulatedDisk(Arc<Mutex<Inner>>);

/// An open file. It fails after a crash.
#[derive(Debug)]
pub struct SimulatedFile {
    id: u64,
    epoch: u64,
    /// Differs for each opening.
    handle: u64,
}

#[derive(Debug)]
pub struct SimulatedLock {
    disk: SimulatedDisk,
    epoch: u64,
}

/// How a disk damages stored bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SectorFault {
    /// One bit changes.
    Flip,
    Zero,
    /// Random bytes replace the content.
    Garble,
}

impl SectorFault {
    pub const ALL: [SectorFault; 3] = [SectorFault::Flip, SectorFault::Zero, SectorFault::Garble];
}

#[derive(Clone, Debug, Default)]
struct Inner {
    /// That of all files.
    file_id: FileId,
    files: BTreeMap<u64, Content>,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    name_changes: Vec<NameChange>,
    next_id: u64,
    next_handle: u64,
    /// Increased when the process ends, so that its files and locks become invalid.
    epoch: u64,
    locked: bool,
    capacity: Option<u64>,
    full_after: Option<u64>,
    fail_sync_dir: bool,
    calls: u64,
    fail_call: Option<u64>,
}

#[derive(Clone, Debug)]
enum NameChange {
    Create(String, u64),
    Rename(String, String),
    Remove(String),
}

impl SimulatedDisk {
    pub fn new() -> SimulatedDisk {
        SimulatedDisk::default()
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Simulates a power failure, which also ends the process. A quarter of the crashes lose all
    /// unsynced data, and a quarter lose nothing, as if the kernel had written it already. The
    /// others keep some sectors.
    pub fn crash(&self, rng: &mut Rng) {
        let mut disk = self.inner();
        let case = rng.below(4);
        let changes = std::mem::take(&mut disk.name_changes);
        let kept = match case {
            0 => 0,
            1 => changes.len(),
            _ => rng.below(changes.len() as u64 + 1) as usize,
        };
        let mut names = std::mem::take(&mut disk.durable_names);
        for change in &changes[..kept] {
            change.apply(&mut names);
        }
        disk.names = names.clone();
        disk.durable_names = names;
        disk.drop_unnamed_files();
        for content in disk.files.values_mut() {
            content.crash(case, rng);
        }
        disk.end_process();
    }

    /// Ends the process, which releases locks and invalidates open files. The machine keeps
    /// running.
    pub fn end_process(&self) {
        self.inner().end_process();
    }

    /// Flips a random bit and returns its file and offset. `None` if the disk is empty.
    pub fn flip_bit(&self, rng: &mut Rng) -> Option<(String, u64)> {
        self.flip_bit_within(rng, |_, content| content.len() as u64)
    }

    /// Flips a random bit among the first `reach(name, content)` bytes of each file.
    pub fn flip_bit_within(
        &self,
        rng: &mut Rng,
        reach: impl Fn(&str, &[u8]) -> u64,
    ) -> Option<(String, u64)> {
        let mut disk = self.inner();
        let reached =
            |name: &String, id: &u64| (name.clone(), *id, reach(name, &disk.files[id].current));
        let files: Vec<(String, u64, u64)> =
            disk.names.iter().map(|(name, id)| reached(name, id)).collect();
        let total: u64 = files.iter().map(|(_, _, length)| length).sum();
        let mut at = if total == 0 { return None } else { rng.below(total) };
        for (name, id, length) in files {
            if at < length {
                let bit = rng.below(8) as u8;
                disk.flip(id, at, bit);
                return Some((name, at));
            }
            at -= length;
        }
        None
    }

    /// Returns false if there is no such byte.
    pub fn flip_bit_at(&self, name: &str, offset: u64, bit: u8) -> bool {
        let mut disk = self.inner();
        let Some(id) = disk.names.get(name).copied() else { return false };
        disk.flip(id, offset, bit)
    }

    /// Damages a range of a file, durably. Panics if the file does not have that range.
    pub fn damage(&self, name: &str, range: Range<u64>, fault: SectorFault, rng: &mut Rng) {
        let mut disk = self.inner();
        let id = disk.names[name];
        let content = disk.files.get_mut(&id).expect("each name has a file");
        let bytes = &mut content.current[range.start as usize..range.end as usize];
        match fault {
            SectorFault::Flip => bytes[rng.below(bytes.len() as u64) as usize] ^= 1 << rng.below(8),
            SectorFault::Zero => bytes.fill(0),
            SectorFault::Garble => bytes.fill_with(|| rng.below(256) as u8),
        }
        for (durable, byte) in content.durable.iter_mut().skip(range.start as usize).zip(bytes) {
            *durable = *byte;
        }
    }

    /// An image of the disk: independent of this one, but with the same [`FileId`]. Unsynced
    /// writes are unsynced there too.
    pub fn snapshot(&self) -> SimulatedDisk {
        let mut image = self.inner().clone();
        image.end_process();
        image.capacity = None;
        SimulatedDisk(Arc::new(Mutex::new(image)))
    }

    /// Like [`SimulatedDisk::snapshot`], but the files are copies.
    pub fn copy(&self) -> SimulatedDisk {
        let copy = self.snapshot();
        copy.inner().file_id.inode += 1;
        copy
    }

    /// Limits the total size of all files.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.inner().capacity = bytes;
    }

    /// The disk is full after `bytes` more were written. Overwriting counts too, as on a
    /// copy-on-write file system.
    pub fn fill_after(&self, bytes: Option<u64>) {
        self.inner().full_after = bytes;
    }

    /// Whether the next `sync_dir` fails.
    pub fn fail_sync_dir(&self, fail: bool) {
        self.inner().fail_sync_dir = fail;
    }

    /// The call with this number fails (see [`SimulatedDisk::calls`]). A failed write writes half
    /// of its bytes.
    pub fn fail_call(&self, call: Option<u64>) {
        self.inner().fail_call = call;
    }

    /// Number of calls so far.
    pub fn calls(&self) -> u64 {
        self.inner().calls
    }

    pub fn content(&self, name: &str) -> Option<Vec<u8>> {
        let disk = self.inner();
        disk.names.get(name).map(|id| disk.files[id].current.clone())
    }

    /// Creates or replaces a file, durably.
    pub fn put(&self, name: &str, bytes: &[u8]) {
        let mut disk = self.inner();
        let id = disk.next_id;
        disk.next_id += 1;
        disk.files.insert(id, Content::synced(bytes));
        disk.names.insert(name.to_owned(), id);
        disk.durable_names.insert(name.to_owned(), id);
    }
}

impl Inner {
    fn end_process(&mut self) {
        self.epoch += 1;
        self.locked = false;
        self.fail_sync_dir = false;
        self.fail_call = None;
        self.full_after = None;
    }

    /// Counts a call. Fails if a fault was injected into it.
    fn call(&mut self, attempted: &'static str, path: &str) -> Result<(), DiskError> {
        let call = self.calls;
        self.calls += 1;
        if self.fail_call == Some(call) {
            self.fail_call = None;
            return Err(injected(attempted, path));
        }
        Ok(())
    }

    fn opened(&mut self, id: u64) -> SimulatedFile {
        self.next_handle += 1;
        SimulatedFile { id, epoch: self.epoch, handle: self.next_handle }
    }

    fn name_of(&self, id: u64) -> String {
        self.names
            .iter()
            .find(|(_, i)| **i == id)
            .map_or_else(|| "a removed file".to_owned(), |(name, _)| name.clone())
    }

    fn file(
        &mut self,
        file: &SimulatedFile,
        attempted: &'static str,
    ) -> Result<&mut Content, DiskError> {
        let closed = DiskError::Io {
            attempted,
            path: String::new(),
            offset: 0,
            source: io::Error::other("the process has ended"),
        };
        if file.epoch != self.epoch {
            return Err(closed);
        }
        self.files.get_mut(&file.id).ok_or(closed)
    }

    fn change(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.name_changes.push(change);
    }

    /// How many of `length` bytes fit onto the disk.
    fn room(&mut self, file: u64, offset: u64, length: u64) -> u64 {
        let mut room = length;
        if let Some(capacity) = self.capacity {
            let used: u64 = self.names.values().map(|id| self.files[id].current.len() as u64).sum();
            let present = self.files[&file].current.len() as u64;
            let limit = present + capacity.saturating_sub(used);
            room = room.min(limit.saturating_sub(offset));
        }
        if let Some(left) = &mut self.full_after {
            room = room.min(*left);
            *left -= room;
        }
        room
    }

    fn write(
        &mut self,
        file: &SimulatedFile,
        offset: u64,
        written: Written,
        attempted: &'static str,
    ) -> Result<(), DiskError> {
        let path = self.name_of(file.id);
        self.file(file, attempted)?;
        let length = written.len();
        let failed = self.call(attempted, &path);
        let mut room =
            if failed.is_err() { length / 2 } else { self.room(file.id, offset, length) };
        if offset.is_multiple_of(SECTOR_BYTES) && length.is_multiple_of(SECTOR_BYTES) {
            room -= room % SECTOR_BYTES;
        }
        self.file(file, attempted)?.write(offset, written.cut(room));
        failed?;
        if room < length { Err(DiskError::Full { attempted, path }) } else { Ok(()) }
    }

    fn drop_unnamed_files(&mut self) {
        let named: BTreeSet<u64> =
            self.names.values().chain(self.durable_names.values()).copied().collect();
        self.files.retain(|id, _| named.contains(id));
    }

    fn flip(&mut self, id: u64, offset: u64, bit: u8) -> bool {
        let content = self.files.get_mut(&id).expect("each name has a file");
        let at = offset as usize;
        for bytes in [&mut content.durable, &mut content.current] {
            if let Some(byte) = bytes.get_mut(at) {
                *byte ^= 1 << bit;
            }
        }
        at < content.current.len()
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            NameChange::Create(name, id) => {
                names.insert(name.clone(), *id);
            }
            NameChange::Rename(from, to) => {
                if let Some(id) = names.remove(from) {
                    names.insert(to.clone(), id);
                }
            }
            NameChange::Remove(name) => {
                names.remove(name);
            }
        }
    }
}

fn injected(attempted: &'static str, path: &str) -> DiskError {
    DiskError::Io {
        attempted,
        path: path.to_owned(),
        offset: 0,
        source: io::Error::other("a fault was injected"),
    }
}

fn missing(attempted: &'static str, name: &str) -> DiskError {
    DiskError::Io {
        attempted,
        path: name.to_owned(),
        offset: 0,
        source: io::ErrorKind::NotFound.into(),
    }
}

impl Drop for SimulatedLock {
    fn drop(&mut self) {
        let mut disk = self.disk.inner();
        if disk.epoch == self.epoch {
            disk.locked = false;
        }
    }
}

impl Disk for SimulatedDisk {
    type File = SimulatedFile;
    type Lock = SimulatedLock;

    fn lock(&self) -> Result<SimulatedLock, DiskError> {
        let mut disk = self.inner();
        disk.call("lock", "LOCK")?;
        if std::mem::replace(&mut disk.locked, true) {
            return Err(DiskError::Locked { path: "LOCK".to_owned() });
        }
        Ok(SimulatedLock { disk: self.clone(), epoch: disk.epoch })
    }

    fn file_id(&self, _: &SimulatedFile) -> Result<FileId, DiskError> {
        Ok(self.inner().file_id)
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        let mut disk = self.inner();
        disk.call("list directory", ".")?;
        Ok(disk.names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> Result<SimulatedFile, DiskError> {
        let mut disk = self.inner();
        disk.call("open", name)?;
        let id = *disk.names.get(name).ok_or_else(|| missing("open", name))?;
        Ok(disk.opened(id))
    }

    fn create(&self, name: &str) -> Result<SimulatedFile, DiskError> {
        let mut disk = self.inner();
        disk.call("create", name)?;
        let id = disk.next_id;
        disk.next_id += 1;
        disk.files.insert(id, Content::default());
        disk.change(NameChange::Create(name.to_owned(), id));
        Ok(disk.opened(id))
    }

    fn len(&self, file: &SimulatedFile) -> Result<u64, DiskError> {
        let mut disk = self.inner();
        let path = disk.name_of(file.id);
        disk.call("measure", &path)?;
        Ok(disk.file(file, "measure")?.current.len() as u64)
    }

    fn read_at(&self, file: &SimulatedFile, offset: u64, into: &mut [u8]) -> Result<(), DiskError> {
        let mut disk = self.inner();
        let path = disk.name_of(file.id);
        disk.call("read", &path)?;
        let bytes =
            disk.file(file, "read")?.current.get(offset as usize..offset as usize + into.len());
        let short = || DiskError::Io {
            attempted: "read",
            path,
            offset,
            source: io::ErrorKind::UnexpectedEof.into(),
        };
        into.copy_from_slice(bytes.ok_or_else(short)?);
        Ok(())
    }

    fn write_at(&self, file: &SimulatedFile, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.inner().write(file, offset, Written::Bytes(bytes.to_vec()), "write")
    }

    fn zero_fill(&self, file: &SimulatedFile, offset: u64, length: u64) -> Result<(), DiskError> {
        self.inner().write(file, offset, Written::Zeros(length), "zero-fill")
    }

    fn sync_data(&self, file: &SimulatedFile) -> Result<(), DiskError> {
        let mut disk = self.inner();
        let path = disk.name_of(file.id);
        let failed = disk.call("sync", &path);
        let content = disk.file(file, "sync")?;
        if failed.is_ok() {
            content.sync(file.handle)
        } else {
            content.fail_sync(file.handle)
        }
        failed
    }

    fn begin_sync(&self, file: &SimulatedFile) {
        if let Ok(content) = self.inner().file(file, "sync") {
            content.begin_sync(file.handle);
        }
    }

    fn sync_dir(&self) -> Result<(), DiskError> {
        let mut disk = self.inner();
        disk.call("sync directory", ".")?;
        if std::mem::take(&mut disk.fail_sync_dir) {
            return Err(injected("sync directory", "."));
        }

        disk.durable_names = disk.names.clone();
        disk.name_changes.clear();
        disk.drop_unnamed_files();

        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let mut disk = self.inner();
        disk.call("rename", from)?;
        if !disk.names.contains_key(from) {
            return Err(missing("rename", from));
        }
        disk.change(NameChange::Rename(from.to_owned(), to.to_owned()));
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        let mut disk = self.inner();
        disk.call("remove", name)?;
        if !disk.names.contains_key(name) {
            return Err(missing("remove", name));
        }
        disk.change(NameChange::Remove(name.to_owned()));
        Ok(())
    }

    fn path(&self, name: &str) -> String {
        name.to_owned()
    }
}
