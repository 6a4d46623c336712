//! Keeps versions of a collection's pages in a temporary file, with a fixed amount of memory.
//!
//! It is a hash table whose chains are in the file, newest record first. A record is a page,
//! followed by three u64: its number, its length, and the end of the previous record in its chain.

use bytes::{Buf, Bytes};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

const CHAINS: u64 = 1 << 20;
const TRAILER_BYTES: usize = 24;

pub(super) struct PageFile {
    file: File,
    bytes: u64,
    /// The end of the newest record of each chain, or 0.
    chains: Vec<u64>,
}

impl PageFile {
    pub(super) fn new() -> io::Result<PageFile> {
        Ok(PageFile { file: tempfile::tempfile()?, bytes: 0, chains: vec![0; CHAINS as usize] })
    }

    pub(super) fn add(&mut self, number: u64, page: &[u8]) -> io::Result<()> {
        let chain = &mut self.chains[(number % CHAINS) as usize];
        let trailer = [number, page.len() as u64, *chain].map(u64::to_le_bytes);
        let record = [page, trailer.as_flattened()].concat();
        self.file.write_all_at(&record, self.bytes)?;
        self.bytes += record.len() as u64;
        *chain = self.bytes;
        Ok(())
    }

    /// The newest version that `is_valid` accepts.
    pub(super) fn find(
        &self,
        wanted: u64,
        is_valid: &dyn Fn(&[u8]) -> bool,
    ) -> io::Result<Option<Bytes>> {
        let mut end = self.chains[(wanted % CHAINS) as usize];
        while let Some(page_end) = end.checked_sub(TRAILER_BYTES as u64) {
            let mut trailer = [0; TRAILER_BYTES];
            self.file.read_exact_at(&mut trailer, page_end)?;
            let mut fields = &trailer[..];
            let [number, length, previous] = std::array::from_fn(|_| fields.get_u64_le());
            if length > page_end || previous > page_end {
                return Err(io::ErrorKind::InvalidData.into());
            }
            if number == wanted {
                let mut page = vec![0; length as usize];
                self.file.read_exact_at(&mut page, page_end - length)?;
                if is_valid(&page) {
                    return Ok(Some(page.into()));
                }
            }
            end = previous;
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_version_is_found_in_a_shared_chain() {
        let mut file = PageFile::new().expect("a file");
        let pages = [(7, ""), (7 + CHAINS, "other"), (7, "new"), (u64::MAX, "last")];
        for (number, page) in pages {
            file.add(number, page.as_bytes()).expect("written");
        }
        let find = |number, wanted: &str| {
            file.find(number, &|page| page == wanted.as_bytes()).expect("readable")
        };
        for (number, page) in pages {
            assert_eq!(find(number, page), Some(page.into()));
        }
        assert_eq!([find(7, "other"), find(8, "")], [None, None]);
    }
}
