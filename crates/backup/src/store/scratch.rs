//! A temporary file that is created at its first use.

use flotilla_feed::archive::Scratch;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

#[derive(Clone)]
pub(crate) struct ScratchSpace {
    pub(crate) directory: PathBuf,
    pub(crate) bytes_max: u64,
}

struct ScratchFile {
    space: ScratchSpace,
    file: Option<File>,
}

impl ScratchSpace {
    pub(super) fn open(&self) -> Box<dyn Scratch> {
        Box::new(ScratchFile { space: self.clone(), file: None })
    }
}

impl Scratch for ScratchFile {
    fn write_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if offset + bytes.len() as u64 > self.space.bytes_max {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(tempfile::tempfile_in(&self.space.directory)?),
        };
        file.write_all_at(bytes, offset)
    }

    fn read_at(&mut self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.as_ref().ok_or(io::ErrorKind::UnexpectedEof)?.read_exact_at(bytes, offset)
    }
}
