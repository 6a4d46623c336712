//! A panic ends a command with exit code 101. A release build does not unwind, so no `Drop` runs:
//! a command registers the steps that must not be skipped.

use std::sync::{Arc, Mutex, PoisonError, Weak};

/// As after a panic that unwinds.
const EXIT_CODE: i32 = 101;

type Step = dyn Fn() + Send + Sync;

static STEPS: Mutex<Vec<Weak<Step>>> = Mutex::new(Vec::new());

/// While it exists, a panic runs its step.
#[must_use]
pub(crate) struct OnPanic {
    _step: Arc<Step>,
}

impl OnPanic {
    pub(crate) fn register(step: impl Fn() + Send + Sync + 'static) -> OnPanic {
        let step: Arc<Step> = Arc::new(step);
        STEPS.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::downgrade(&step));
        OnPanic { _step: step }
    }
}

/// `flotilla serve` replaces this hook with its own.
pub(crate) fn exit_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // These come first, because the report may wait for a full pipe.
        let steps = STEPS.lock().unwrap_or_else(PoisonError::into_inner);
        for step in steps.iter().filter_map(Weak::upgrade) {
            step();
        }
        report(panic);
        std::process::exit(EXIT_CODE);
    }));
}
