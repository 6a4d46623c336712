//! Memory of the nodes.

use flotilla_load::process_cpu::resident_bytes;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinHandle;

const INTERVAL: Duration = Duration::from_millis(100);

/// Resident memory of processes, in MiB. 0: the process has ended.
pub fn resident_mib(processes: &[u32]) -> Vec<u64> {
    processes.iter().map(|&process| resident_bytes(process).unwrap_or(0) >> 20).collect()
}

/// Records the largest resident memory of each process.
pub struct MemoryWatch {
    largest: Rc<RefCell<Vec<u64>>>,
    stop: Rc<Cell<bool>>,
    task: JoinHandle<()>,
}

impl MemoryWatch {
    /// Must be called inside a `LocalSet`.
    pub fn start(processes: Vec<u32>) -> MemoryWatch {
        let (largest, stop) =
            (Rc::new(RefCell::new(resident_mib(&processes))), Rc::new(Cell::new(false)));
        let (shared, stopped) = (largest.clone(), stop.clone());
        let task = tokio::task::spawn_local(async move {
            while !stopped.get() {
                shared
                    .borrow_mut()
                    .iter_mut()
                    .zip(resident_mib(&processes))
                    .for_each(|(largest, now)| *largest = now.max(*largest));
                tokio::time::sleep(INTERVAL).await;
            }
        });
        MemoryWatch { largest, stop, task }
    }

    pub async fn stop(self) -> Vec<u64> {
        self.stop.set(true);
        let _ = self.task.await;
        self.largest.take()
    }
}
