//! Metrics that each thread counts separately, so that counting needs no atomic addition. They are
//! added up when they are read.

use std::sync::{Arc, Mutex};

pub trait Summable: Default {
    fn add(&self, other: &Self);
}

/// One `T` for each thread.
#[derive(Debug, Default)]
pub struct PerThread<T>(Mutex<Vec<Arc<T>>>);

impl<T: Summable> PerThread<T> {
    /// Returns new metrics, which only the calling thread may change.
    pub fn add_thread(&self) -> Arc<T> {
        let metrics = Arc::default();
        self.0.lock().expect("no thread panics with this lock").push(Arc::clone(&metrics));
        metrics
    }

    pub fn sum(&self) -> T {
        let sum = T::default();
        for metrics in self.0.lock().expect("no thread panics with this lock").iter() {
            sum.add(metrics);
        }
        sum
    }
}
