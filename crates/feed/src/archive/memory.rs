//! A store in memory, for tests and the simulation.

use super::{ArchiveError, FileName, Files};
use bytes::Bytes;
use flotilla_types::PlantedFault;
use std::cell::RefCell;
use std::collections::BTreeMap;

#[derive(Clone, Default)]
pub struct MemoryFiles {
    pub files: RefCell<BTreeMap<String, Bytes>>,
    pub plant: Option<PlantedFault>,
}

impl MemoryFiles {
    pub fn create(&self, name: FileName, bytes: Bytes) {
        let replaced = self.files.borrow_mut().insert(name.to_string(), bytes);
        assert!(replaced.is_none(), "{name} is written twice");
    }
}

impl Files for MemoryFiles {
    async fn list(&self, directory: &str) -> Result<Vec<String>, ArchiveError> {
        Ok(self.files.borrow().keys().filter(|path| path.starts_with(directory)).cloned().collect())
    }

    async fn read(
        &self,
        path: &str,
        bytes_max: Option<u64>,
    ) -> Result<Option<Bytes>, ArchiveError> {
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
