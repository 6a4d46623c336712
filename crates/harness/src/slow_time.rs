//! Slows the clocks and timeouts of processes with a preloaded library, so that their work seems to
//! take almost no time. Clocks of CPU time, and timers of the kernel, keep their speed.

use crate::programs::compile_library;
use flotilla_local_cluster::NodeSpec;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/futex.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#define NEXT(name) ({ static typeof(name) *next; next ?: (next = dlsym(RTLD_NEXT, #name)); })
#define SECOND 1000000000
typedef struct timespec spec;
typedef __int128 nanos;
// All processes share it. The first one that sees the factor sets the time.
static volatile struct { long long factor, since; } none, *slow = &none;
__attribute__((constructor)) static void map_file(void) {
    int fd = open(getenv("SLOW_TIME"), O_RDWR | O_CLOEXEC);
    slow = mmap(0, sizeof none, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (slow == MAP_FAILED) abort();
}
static nanos join(const spec *time) { return (nanos)time->tv_sec * SECOND + time->tv_nsec; }
static spec split(nanos time) {
    return (spec){time / SECOND > LONG_MAX ? LONG_MAX : time / SECOND, time % SECOND};
}
int clock_gettime(clockid_t clock, spec *at) {
    int result = NEXT(clock_gettime)(clock, at);
    if (!slow->factor || (clock != CLOCK_MONOTONIC && clock != CLOCK_REALTIME)) return result;
    spec now = *at;
    if (clock == CLOCK_REALTIME) NEXT(clock_gettime)(CLOCK_MONOTONIC, &now);
    if (!slow->since) __sync_val_compare_and_swap(&slow->since, 0, join(&now));
    nanos passed = join(&now) - slow->since;
    if (passed > 0) *at = split(join(at) - passed + passed / slow->factor);
    return result;
}
// A deadline must be of the monotonic clock.
static spec stretch(const spec *time, int is_deadline) {
    if (!slow->since) return *time;
    nanos start = is_deadline ? slow->since : 0;
    return join(time) < start ? *time : split(start + (join(time) - start) * slow->factor);
}
int clock_nanosleep(clockid_t clock, int flags, const spec *time, spec *left) {
    spec real = stretch(time, flags & TIMER_ABSTIME);
    if (left) *left = *time;
    return NEXT(clock_nanosleep)(clock, flags, &real, 0);
}
int nanosleep(const spec *time, spec *left) {
    spec real = stretch(time, 0);
    if (left) *left = *time;
    return NEXT(nanosleep)(&real, 0);
}
int epoll_wait(int fd, struct epoll_event *events, int count, int ms) {
    long long real = ms > 0 && slow->since ? ms * slow->factor : ms;
    return NEXT(epoll_wait)(fd, events, count, real > INT_MAX ? INT_MAX : real);
}
long syscall(long call, long a, long b, long c, long d, long e, long f) {
    if (call == SYS_fsync || call == SYS_fdatasync) return 0;
    int operation = b & FUTEX_CMD_MASK;
    spec real;
    if (call == SYS_futex && d && (operation == FUTEX_WAIT || operation == FUTEX_WAIT_BITSET)) {
        real = stretch((spec *)d, operation == FUTEX_WAIT_BITSET);
        d = (long)&real;
    }
    return NEXT(syscall)(call, a, b, c, d, e, f);
}
"#;

/// The sleeps of [`crate::slow_disk::calls::SlowCalls`] follow the slow clock. Its syncs no longer
/// reach the disk, whose speed would affect the result.
pub struct SlowTime {
    library: PathBuf,
    shared: PathBuf,
}

impl SlowTime {
    /// Time is not slow yet, so that a cluster starts quickly.
    pub fn create(directory: &Path) -> anyhow::Result<SlowTime> {
        let library = compile_library(directory, "slow_time", SOURCE)?;
        let shared = library.with_extension("shared");
        fs::write(&shared, [0; 16])?;
        Ok(SlowTime { library, shared })
    }

    /// The node keeps its other libraries.
    pub fn preload(&self, spec: &mut NodeSpec) {
        let mut libraries = self.library.clone().into_os_string();
        for (_, other) in spec.environment.extract_if(.., |(name, _)| name == "LD_PRELOAD") {
            libraries.push(":");
            libraries.push(other);
        }
        spec.environment.push(("LD_PRELOAD".into(), libraries));
        spec.environment.push(("SLOW_TIME".into(), self.shared.clone().into()));
    }

    /// Another factor in a later call would make the clocks jump.
    pub fn start(&self, factor: u8) -> anyhow::Result<()> {
        let file = File::options().write(true).open(&self.shared)?;
        Ok(file.write_all_at(&i64::from(factor).to_ne_bytes(), 0)?)
    }
}
