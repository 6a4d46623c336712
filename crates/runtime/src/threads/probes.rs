//! Times the same small work once per second, outside all queues of the node (decision 87).

use super::{Watch, Worker};
use crate::mailbox::Mailbox;
use flotilla_host::clock::Clock;
use flotilla_host::data_dir::DataDir;
use flotilla_host::process::own_usage;
use flotilla_protocol::probes::{MachineSample, Micros};
use flotilla_storage::store::engine::TABLES;
use flotilla_types::Instant;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// A multiple of 100 ms would always wake at the same point in the period of a CPU quota.
const INTERVAL: Duration = Duration::from_millis(1_037);
const PAGE_BYTES: usize = 4 << 10;
#[cfg(target_os = "linux")]
const UNCACHED: i32 = libc::O_DIRECT;
#[cfg(not(target_os = "linux"))]
const UNCACHED: i32 = 0;

/// It takes no jobs. Nothing waits for its end, because its disk may hang.
pub(crate) type ProbeThread = Worker<!, Results>;

#[derive(Default)]
pub(crate) struct Results {
    has_peers: AtomicBool,
    latest: Mutex<MachineSample>,
    syncing: Watch,
    reading: Watch,
}

/// An uncached read needs this alignment.
#[repr(align(4096))]
struct Page([u8; PAGE_BYTES]);

struct Files {
    data_dir: PathBuf,
    tables: PathBuf,
    /// It has no name, so no crash leaves it behind.
    own: Option<File>,
}

impl ProbeThread {
    pub(crate) fn start(data_dir: &DataDir, clock: Clock, mailbox: Arc<Mailbox>) -> ProbeThread {
        let mut files = Files {
            data_dir: data_dir.path().to_owned(),
            tables: data_dir.store().join(TABLES),
            own: None,
        };
        Worker::spawn("probes", mailbox, Results::default(), move |jobs, _, _, results| {
            loop {
                let began = clock.instant();
                let (cpu_before, bytes_before) = own_usage();
                if jobs.wait_for_close(INTERVAL) {
                    return;
                }
                if !results.has_peers.load(Ordering::Relaxed) {
                    continue;
                }
                let wake = Micros::of(clock.instant().saturating_since(began + INTERVAL));
                let (cpu, bytes) = own_usage();
                let sync = time(&results.syncing, &clock, || files.sync());
                let read = time(&results.reading, &clock, || files.read());
                let cpu = Micros::of(cpu.saturating_sub(cpu_before));
                let disk_bytes = bytes.saturating_sub(bytes_before);
                *results.latest() = MachineSample { sync, read, wake, cpu, disk_bytes };
            }
        })
    }

    /// An unfinished probe counts with its age. A node without peers makes none.
    pub(crate) fn sample(&self, has_peers: bool, now: Instant) -> MachineSample {
        let results = &self.numbers;
        results.has_peers.store(has_peers, Ordering::Relaxed);
        let latest = *results.latest();
        MachineSample {
            sync: latest.sync.max(Micros::of(results.syncing.busy(now))),
            read: latest.read.max(Micros::of(results.reading.busy(now))),
            ..latest
        }
    }
}

impl Results {
    fn latest(&self) -> MutexGuard<'_, MachineSample> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Only the time counts. The log and the store report a full or broken disk themselves.
fn time(watch: &Watch, clock: &Clock, probe: impl FnOnce() -> io::Result<()>) -> Micros {
    let began = watch.begin(clock);
    let _ = probe();
    watch.end();
    Micros::of(clock.instant().saturating_since(began))
}

impl Files {
    fn sync(&mut self) -> io::Result<()> {
        let file = match &self.own {
            Some(file) => file,
            None => self.own.insert(tempfile::tempfile_in(&self.data_dir)?),
        };
        file.write_all_at(&[1; PAGE_BYTES], 0)?;
        file.sync_data()
    }

    fn read(&self) -> io::Result<()> {
        let table = fs::read_dir(&self.tables)?.next().transpose()?;
        let path = table.map_or_else(|| DataDir::marker(&self.data_dir), |table| table.path());
        let uncached = OpenOptions::new().read(true).custom_flags(UNCACHED).open(&path);
        let file = uncached.or_else(|_| File::open(&path))?;
        file.read_at(&mut Page([0; PAGE_BYTES]).0, 0).map(drop)
    }
}
