//! Checks the directory of Redis, `/data` in the image. A node must not start empty beside the
//! data that its clients expect.

use anyhow::{anyhow, bail};
use flotilla_config::Settings;
use flotilla_console::output::warn;
use flotilla_host::data_dir::DataDir;
use flotilla_input::RedisFile;
use rustix::fs::Access;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Where `redis-server` keeps the data of its node.
pub(super) fn data_dir_in(directory: &Path) -> PathBuf {
    directory.join("flotilla")
}

pub(super) fn has_data(data_dir: &Path) -> bool {
    DataDir::marker(data_dir).exists()
}

/// For `redis-server`. `named` are the files of Redis that its settings name.
pub(super) fn check_for_stand_in(directory: &Path, named: Vec<RedisFile>) -> anyhow::Result<()> {
    let data_dir = data_dir_in(directory);
    let has_started_before = data_dir.exists();
    if has_started_before {
        check_writable(&data_dir)?;
    }
    let found = RedisFile::find_in(directory).map_err(|error| unusable(directory, &error))?;
    match named.into_iter().find(|file| file.path.exists()).or(found) {
        Some(file) if has_data(&data_dir) => warn(format!(
            "{} is a file of Redis, and is not loaded: this node has its data in {}",
            file.path.display(),
            data_dir.display()
        )),
        Some(file) => return Err(beside_redis(&file)),
        None => {}
    }
    if has_started_before { Ok(()) } else { check_writable(directory) }
}

/// For `serve`, which keeps its data elsewhere.
pub(crate) fn check_for_new_cluster(settings: &Settings) -> anyhow::Result<()> {
    let Some(directory) = super::redis_directory() else { return Ok(()) };
    let is_first = settings.first_node.is_some() && settings.first_node == settings.name;
    let may_create = settings.join.is_none() || is_first;
    if !may_create || settings.data_dir.as_deref().is_some_and(has_data) {
        return Ok(());
    }
    let of_stand_in = data_dir_in(&directory);
    if has_data(&of_stand_in) {
        bail!(
            "refusing to create an empty cluster beside the data in {0}: give the container the \
             command `redis-server` again, or `serve --data-dir {0}`",
            of_stand_in.display()
        );
    }
    match RedisFile::find_in(&directory) {
        Ok(Some(file)) => Err(beside_redis(&file)),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(unusable(&directory, &error)),
        _ => Ok(()),
    }
}

fn beside_redis(file: &RedisFile) -> anyhow::Error {
    anyhow!(
        "refusing to start empty beside {}, the data of a Redis. To import it, load it into {}, \
         start this container with a new volume, and run `flotilla import --from redis://HOST` in \
         it. If you do not need that data, only use a new volume",
        file.path.display(),
        file.server()
    )
}

fn check_writable(directory: &Path) -> anyhow::Result<()> {
    rustix::fs::access(directory, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK)
        .map_err(|error| unusable(directory, &error.into()))
}

fn unusable(directory: &Path, error: &io::Error) -> anyhow::Error {
    let path = directory.display();
    let own = rustix::process::geteuid().as_raw();
    match directory.metadata() {
        Ok(metadata) if error.kind() == ErrorKind::PermissionDenied => anyhow!(
            "cannot use {path}: it belongs to user {0}, and this process runs as user {own}. Run \
             `chown -R {own}` on that directory or volume, or start the container with `--user \
             {0}:{1}` (`user:` in Compose)",
            metadata.uid(),
            metadata.gid()
        ),
        _ => anyhow!("cannot use {path}: {error}; mount a writable volume there"),
    }
}
