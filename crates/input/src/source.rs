//! The bytes of an input: a file, a pipe, or the only file in a ZIP archive.

use crate::decompress::{Compression, MAGIC_BYTES};
use anyhow::{Context, bail};
use bytes::Bytes;
use std::fs::File;
use std::io::{self, Cursor, Read, Seek};
use std::os::unix::fs::FileExt;
use zip::ZipArchive;

/// A pipe with less data is kept in memory, so that it can be checked before the first write.
const PIPE_BUFFER_BYTES: u64 = 16 << 20;

pub enum Source {
    File(File),
    Memory(Bytes),
    /// A long pipe, of which `start` is already read.
    Stream {
        start: Bytes,
        rest: File,
    },
}

impl Source {
    /// # Errors
    /// If the file cannot be read, or is an archive without exactly one file.
    pub fn new(mut file: File) -> anyhow::Result<Source> {
        let is_zip = |start: &[u8]| Compression::detect(start) == Some(Compression::Zip);
        // A shell script may have read a part of its standard input.
        if file.metadata()?.is_file() && file.stream_position()? == 0 {
            let mut start = [0; MAGIC_BYTES];
            let length = file.read_at(&mut start, 0)?;
            return if is_zip(&start[..length]) { extract(file) } else { Ok(Source::File(file)) };
        }
        let mut start = Vec::new();
        let length = (&file).take(PIPE_BUFFER_BYTES).read_to_end(&mut start)?;
        if length as u64 == PIPE_BUFFER_BYTES {
            Ok(Source::Stream { start: start.into(), rest: file })
        } else if is_zip(&start) {
            extract(Cursor::new(start))
        } else {
            Ok(Source::Memory(start.into()))
        }
    }

    /// Whether [`Source::bytes`] can be called more than once.
    pub fn can_repeat(&self) -> bool {
        !matches!(self, Source::Stream { .. })
    }

    /// Reads from the start. An earlier reader must not be used afterwards.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn bytes(&self) -> io::Result<Box<dyn Read>> {
        Ok(match self {
            Source::File(file) => {
                let mut file = file.try_clone()?;
                file.rewind()?;
                Box::new(file)
            }
            Source::Memory(bytes) => Box::new(Cursor::new(bytes.clone())),
            Source::Stream { start, rest } => {
                Box::new(Cursor::new(start.clone()).chain(rest.try_clone()?))
            }
        })
    }
}

/// Copies the only file of a ZIP archive to a temporary file without a name.
fn extract(archive: impl Read + Seek) -> anyhow::Result<Source> {
    let mut archive =
        ZipArchive::new(archive).context("the ZIP archive is damaged or incomplete")?;
    let is_from_finder = |name: &str| name.starts_with("__MACOSX/") || name.ends_with(".DS_Store");
    let is_file = |(_, name): &(usize, String)| !name.ends_with('/') && !is_from_finder(name);
    // A name may have any encoding, so only its index identifies a file.
    let names = archive.file_names_raw().map(|name| String::from_utf8_lossy(name).into_owned());
    let names: Vec<(usize, String)> = names.enumerate().filter(is_file).collect();
    if names.iter().any(|(_, name)| name.starts_with("xl/") || name == "content.xml") {
        bail!("it is a spreadsheet workbook: save the sheet as \"CSV UTF-8\"");
    }
    let [(index, name)] = &names[..] else {
        bail!(
            "the ZIP archive has {} files: choose one with `unzip -p ARCHIVE NAME | flotilla \
             import`",
            names.len()
        );
    };
    let mut copy = || {
        let mut file = tempfile::tempfile()?;
        io::copy(&mut archive.by_index(*index)?, &mut file)?;
        anyhow::Ok(Source::File(file))
    };
    copy().with_context(|| {
        format!("cannot extract {name} (try `unzip -p ARCHIVE | flotilla import`)")
    })
}

/// All bytes, or `None` if there are more than `bytes_max`. It needs no more memory than that.
///
/// # Errors
/// If the input cannot be read.
pub fn read_at_most(input: impl Read, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    // Growing would copy the bytes. The unused part is never resident.
    let mut bytes = Vec::with_capacity(bytes_max + 1);
    input.take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
    Ok((bytes.len() <= bytes_max).then_some(bytes))
}
