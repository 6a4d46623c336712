//! Faults and changes while clients write. Each file has a function `inject`, which returns when
//! the cluster should work again.

pub mod churn;
pub mod clocks;
pub mod damage;
pub mod hot_slot;
pub mod isolate;
pub mod kill;
pub mod moves;
pub mod power;
pub mod resize;
pub mod restart;
pub mod split;
pub mod split_kill;

use crate::fault_run::FaultRun;
use std::pin::Pin;

pub type Fault =
    for<'a> fn(&'a mut FaultRun) -> Pin<Box<dyn Future<Output = anyhow::Result<()>> + 'a>>;
