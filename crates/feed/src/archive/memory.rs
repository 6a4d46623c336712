//! A store in memory, for tests and the simulation.

use super::{ArchiveError, FileName, Files};
use super::{ListedFile, Scratch};
use bytes::Bytes;
use flotilla_types::PlantedFault;
use flotilla_types::Timestamp;
use std::cell::Cell;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Cursor, Read, Write};

#[derive(Clone, Default)]
pub struct MemoryFiles {
    pub files: RefCell<BTreeMap<String, Bytes>>,
    pub cold: BTreeSet<String>,
    pub plant: Option<PlantedFault>,
    pub scratch_bytes: usize,
    pub reads: Cell<u64>,
    /// The requests that S3 would need for the listings.
    pub listed_pages: Cell<usize>,
}

impl MemoryFiles {
    pub fn create(&self, name: FileName, bytes: Bytes) {
        let replaced = self.files.borrow_mut().insert(name.to_string(), bytes);
        assert!(replaced.is_none(), "{name} is written twice");
    }
}

impl Files for MemoryFiles {
    async fn list(&self, directory: &str, start: &str) -> Result<Vec<ListedFile>, ArchiveError> {
        let files = self.files.borrow();
        let own = files
            .range(format!("{directory}/{start}")..)
            .take_while(|(path, _)| path.starts_with(directory));
        let listed = own.map(|(path, bytes)| ListedFile {
            path: path.clone(),
            bytes: bytes.len() as u64,
            stored_at: Timestamp(0),
            is_cold: self.cold.contains(path),
        });
        let listed = Vec::from_iter(listed);
        self.listed_pages.update(|pages| pages + listed.len() / 1_000 + 1);
        Ok(listed)
    }

    fn scratch(&self) -> Box<dyn Scratch> {
        Box::new(Cursor::new(vec![0; self.scratch_bytes].into_boxed_slice()))
    }

    async fn read(
        &self,
        path: &str,
        bytes_max: Option<u64>,
    ) -> Result<Option<Bytes>, ArchiveError> {
        self.reads.update(|reads| reads + 1);
        let end = bytes_max.map_or(usize::MAX, |bytes| bytes as usize);
        Ok(self.files.borrow().get(path).map(|bytes| bytes.slice(..end.min(bytes.len()))))
    }

    async fn delete(&self, path: &str) -> Result<(), ArchiveError> {
        self.files.borrow_mut().remove(path);
        Ok(())
    }

    fn has_fault(&self, fault: PlantedFault) -> bool {
        self.plant == Some(fault)
    }
}

impl Scratch for Cursor<Box<[u8]>> {
    fn write_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.set_position(offset);
        self.write_all(bytes)
    }

    fn read_at(&mut self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.set_position(offset);
        self.read_exact(bytes)
    }
}
