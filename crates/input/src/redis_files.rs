//! Recognizes the files in which Redis keeps its data, and names a server that can load them.

use crate::decompress::{MAGIC_BYTES, peek};
use anyhow::bail;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

const IMPORT: &str = "then run `flotilla import --from redis://HOST`";
const ITS_WRITER: &str = "the release of Redis or Valkey that wrote it";

/// A dump, an append-only file, or a directory of those.
#[derive(Debug)]
pub struct RedisFile {
    pub path: PathBuf,
    is_append_only: bool,
}

impl RedisFile {
    pub fn dump(path: PathBuf) -> RedisFile {
        RedisFile { path, is_append_only: false }
    }

    pub fn append_only(path: PathBuf) -> RedisFile {
        RedisFile { path, is_append_only: true }
    }

    /// Finds one by its usual name. Append-only files come first, because they are more recent.
    pub fn find_in(directory: &Path) -> io::Result<Option<RedisFile>> {
        let paths = entries_of(directory)?;
        let with_end = |end| paths.iter().find(|path| name_ends_with(path, end)).cloned();
        let append_only = with_end("appendonlydir").or_else(|| with_end(".aof"));
        Ok(append_only.map(RedisFile::append_only).or_else(|| with_end(".rdb").map(Self::dump)))
    }

    /// The server that loads it, with its flags.
    pub fn server(&self) -> String {
        let beside = self.path.parent().filter(|_| name_ends_with(&self.path, ".incr.aof"));
        let parts = entries_of(beside.unwrap_or(&self.path)).unwrap_or_default();
        let server = [&self.path].into_iter().chain(&parts).find_map(|path| {
            let mut start = [0; MAGIC_BYTES];
            // Opening a pipe could block.
            path.is_file().then_some(())?;
            File::open(path).ok()?.read_exact(&mut start).ok()?;
            server_of_dump(&start)
        });
        let flag = if self.is_append_only { " with `--appendonly yes`" } else { "" };
        format!("{}{flag}", server.unwrap_or(ITS_WRITER))
    }
}

fn entries_of(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = directory.read_dir()?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

fn name_ends_with(path: &Path, end: &str) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().ends_with(end.as_bytes()))
}

/// `None` unless a dump has this start. After format 11, Redis and Valkey read only their own.
fn server_of_dump(start: &[u8]) -> Option<&'static str> {
    // Text can start with these names too, but the byte after the version is not UTF-8.
    let [header @ .., 0xfa | 0xfe] = start.get(..10)? else { return None };
    if let Some(format) = header.strip_prefix(b"VALKEY") {
        return Some(if format == b"080" { "Valkey 9 or later" } else { ITS_WRITER });
    }
    let format = str::from_utf8(header.strip_prefix(b"REDIS")?).ok()?;
    Some(match format.parse::<u16>().ok()? {
        ..=11 => "Valkey, or Redis 7.2 or later",
        12 => "Redis 7.4 or later",
        13 | 14 => "Redis 8.8 or later",
        _ => ITS_WRITER,
    })
}

/// Returns the same bytes.
///
/// # Errors
/// If they cannot be read, or are an RDB file, with the way to load it.
pub fn refuse_redis_dump(bytes: Box<dyn Read>) -> anyhow::Result<Box<dyn Read>> {
    let (start, bytes) = peek(bytes)?;
    if let Some(server) = server_of_dump(&start) {
        bail!("it is a Redis dump: load it into {server}, {IMPORT}");
    }
    Ok(bytes)
}

/// # Errors
/// If this is a directory of Redis, or a file that is incomplete without it, with the way to load
/// it.
pub fn refuse_redis_directory(path: &Path) -> anyhow::Result<()> {
    if name_ends_with(path, ".incr.aof") {
        bail!(
            "it has the commands of only the latest changes: for all keys, load its directory \
             into {}, {IMPORT}; for only these commands, use `redis-cli -h HOST -p PORT --pipe < \
             FILE`",
            RedisFile::append_only(path.to_owned()).server()
        );
    }
    if let Ok(Some(file)) = RedisFile::find_in(path) {
        bail!("it has the files of Redis: load them into {}, {IMPORT}", file.server());
    }
    Ok(())
}
