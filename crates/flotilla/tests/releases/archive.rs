//! Packs, unpacks and compares directories.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use zip::write::SimpleFileOptions;
use zip::{ZipArchive, ZipWriter};

/// The mode of each path, and the modification time and checksum of each file.
pub(crate) type Fingerprint = BTreeMap<PathBuf, (u32, Option<(SystemTime, u32)>)>;

/// Leaves out the output of the nodes, which names paths of the machine, and the unfinished spare
/// files of logs, which are large and which each start deletes.
pub(crate) fn pack(dir: &Path, archive: &Path) {
    let mut writer = ZipWriter::new(File::create_new(archive).expect("a new file"));
    for path in walk(dir).iter().skip(1) {
        let name = path.strip_prefix(dir).expect("it is inside").to_str().expect("text");
        if path.is_dir() {
            writer.add_directory(name, SimpleFileOptions::default()).expect("a new name");
        } else if !name.ends_with(".output") && !name.ends_with("/filling") {
            writer.start_file(name, SimpleFileOptions::default()).expect("a new name");
            std::io::copy(&mut File::open(path).expect("a file"), &mut writer).expect("a copy");
        }
    }
    writer.finish().expect("a complete archive");
}

pub(crate) fn unpack(archive: &Path, dir: &Path) {
    let file = File::open(archive).unwrap_or_else(|error| panic!("{archive:?}: {error}"));
    ZipArchive::new(file).and_then(|mut archive| archive.extract(dir)).expect("a valid archive");
}

pub(crate) fn fingerprint(dir: &Path) -> Fingerprint {
    let describe = |path: PathBuf| {
        let metadata = path.metadata().expect("it exists");
        let modified = metadata.modified().expect("a modification time");
        let content = fs::read(&path).ok().map(|bytes| (modified, crc32c::crc32c(&bytes)));
        (path, (metadata.mode(), content))
    };
    walk(dir).into_iter().map(describe).collect()
}

/// `path` and all paths below it, in order.
pub(crate) fn walk(path: &Path) -> Vec<PathBuf> {
    let mut paths = vec![path.to_owned()];
    if path.is_dir() {
        for entry in fs::read_dir(path).expect("a readable directory") {
            paths.extend(walk(&entry.expect("an entry").path()));
        }
    }
    paths.sort();
    paths
}
