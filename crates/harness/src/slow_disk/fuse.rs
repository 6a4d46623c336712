//! A FUSE file system of one file, which delays its replies to reads and syncs. It answers only the
//! requests of a loop device. `linux/fuse.h` defines the layouts.

use crate::programs::run;
use anyhow::ensure;
use bytes::{Buf, BufMut};
use std::fs::File;
use std::io::{self, IoSlice, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const STATFS: u32 = 17;
const FSYNC: u32 = 20;
const INIT: u32 = 26;

const PROTOCOL: [u32; 2] = [7, 31];
/// `FUSE_ASYNC_READ`, `FUSE_BIG_WRITES`, `FUSE_ASYNC_DIO` and `FUSE_MAX_PAGES`.
const FEATURES: u32 = 1 | 1 << 5 | 1 << 15 | 1 << 22;
const REQUESTS_IN_FLIGHT_MAX: u16 = 1024;
const PAGE_BYTES: u32 = 4096;
const REQUEST_PAGES_MAX: u32 = 256;
const REQUEST_HEADER_BYTES: usize = 40;
const REPLY_HEADER_BYTES: usize = 16;
const WRITE_HEADER_BYTES: usize = 40;

/// Unmounted when dropped, which ends its threads.
pub(super) struct DelayedFile(PathBuf);

struct Reply {
    request: u64,
    body: io::Result<Vec<u8>>,
}

impl DelayedFile {
    /// Makes the content of `image` available at `path`.
    pub(super) fn mount(image: &Path, path: &Path, delay: Duration) -> anyhow::Result<DelayedFile> {
        let image = File::options().read(true).write(true).open(image)?;
        let kernel = Arc::new(File::options().read(true).write(true).open("/dev/fuse")?);
        File::create(path)?;
        let status = Command::new("mount")
            .args(["--internal-only", "--no-mtab", "-t", "fuse", "-o"])
            .args(["fd=0,rootmode=100000,user_id=0,group_id=0,allow_other", "slow-disk"])
            .arg(path)
            .stdin(kernel.try_clone()?)
            .status()?;
        ensure!(status.success(), "mount failed");
        thread::spawn(move || serve(&kernel, &image, delay));
        Ok(DelayedFile(path.to_owned()))
    }
}

impl Drop for DelayedFile {
    fn drop(&mut self) {
        let _ = run("umount", &["-l", &self.0.to_string_lossy()]);
    }
}

impl Reply {
    fn send(self, mut kernel: &File) {
        let error = self.body.as_ref().err().map(|error| error.raw_os_error().unwrap_or(libc::EIO));
        let body = self.body.unwrap_or_default();
        let mut header = Vec::with_capacity(REPLY_HEADER_BYTES);
        header.put_u32_ne((REPLY_HEADER_BYTES + body.len()) as u32);
        header.put_i32_ne(-error.unwrap_or(0));
        header.put_u64_ne(self.request);
        // It fails if the kernel has abandoned the request.
        let _ = kernel.write_vectored(&[IoSlice::new(&header), IoSlice::new(&body)]);
    }
}

/// Answers requests until the file is unmounted.
fn serve(kernel: &Arc<File>, image: &File, delay: Duration) {
    let (delayed, queue) = mpsc::channel::<(Instant, Reply)>();
    let replies = Arc::clone(kernel);
    thread::spawn(move || {
        for (due, reply) in queue {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            reply.send(&replies);
        }
    });
    let mut buffer = vec![0; ((REQUEST_PAGES_MAX + 1) * PAGE_BYTES) as usize];
    loop {
        let length = match kernel.as_ref().read(&mut buffer) {
            Ok(length) => length,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(_) => return,
        };
        let due = Instant::now() + delay;
        let (mut header, body) = buffer[..length].split_at(REQUEST_HEADER_BYTES);
        let _length = header.get_u32_ne();
        let operation = header.get_u32_ne();
        let reply = Reply { request: header.get_u64_ne(), body: execute(operation, body, image) };
        match operation {
            FORGET => {}
            READ | FSYNC => drop(delayed.send((due, reply))),
            _ => reply.send(kernel),
        }
    }
}

fn execute(operation: u32, body: &[u8], image: &File) -> io::Result<Vec<u8>> {
    match operation {
        INIT => Ok(settings()),
        GETATTR => Ok(attributes(image.metadata()?.len())),
        // All fields of these replies may be zero.
        OPEN => Ok(vec![0; 16]),
        STATFS => Ok(vec![0; 80]),
        FSYNC => Ok(Vec::new()),
        READ => {
            let (offset, length) = parse_range(body);
            let mut data = vec![0; length as usize];
            image.read_exact_at(&mut data, offset)?;
            Ok(data)
        }
        WRITE => {
            let (offset, length) = parse_range(body);
            image.write_all_at(&body[WRITE_HEADER_BYTES..], offset)?;
            Ok([length, 0].map(u32::to_ne_bytes).concat())
        }
        _ => Err(io::Error::from_raw_os_error(libc::ENOSYS)),
    }
}

/// Offset and length of a read or a write.
fn parse_range(mut body: &[u8]) -> (u64, u32) {
    let _handle = body.get_u64_ne();
    (body.get_u64_ne(), body.get_u32_ne())
}

/// `fuse_init_out`
fn settings() -> Vec<u8> {
    let mut out = PROTOCOL.map(u32::to_ne_bytes).concat();
    out.put_u32_ne(0); // read-ahead
    out.put_u32_ne(FEATURES);
    out.put_u16_ne(REQUESTS_IN_FLIGHT_MAX);
    out.put_u16_ne(REQUESTS_IN_FLIGHT_MAX); // congestion threshold
    out.put_u32_ne(REQUEST_PAGES_MAX * PAGE_BYTES);
    out.put_u32_ne(1); // granularity of times
    out.put_u16_ne(REQUEST_PAGES_MAX as u16);
    out.resize(64, 0);
    out
}

/// `fuse_attr_out`
fn attributes(size: u64) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_u64_ne(u32::MAX.into()); // valid for this many seconds
    out.put_u64_ne(0);
    out.put_u64_ne(1); // inode
    out.put_u64_ne(size);
    out.put_bytes(0, 44); // blocks and times
    out.put_u32_ne(libc::S_IFREG | 0o600);
    out.put_u32_ne(1); // links
    out.resize(104, 0);
    out
}
