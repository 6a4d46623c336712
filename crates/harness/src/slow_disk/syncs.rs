//! Slows only the syncs of a process, with a library that sleeps. A [`super::SlowDisk`] passes each
//! write through this process, which would take CPU time from the servers under a load of writes.

use crate::options::RunContext;
use crate::programs::compile_library;
use std::ffi::OsString;

const SOURCE: &str = r#"
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
static int sync_slowly(long call, int fd) {
    struct timespec end;
    clock_gettime(CLOCK_MONOTONIC, &end);
    long long nanos = end.tv_nsec + SYNC_NANOS;
    end.tv_sec += nanos / 1000000000;
    end.tv_nsec = nanos % 1000000000;
    int result = (int)syscall(call, fd);
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, 0) == EINTR) {}
    return result;
}
int fdatasync(int fd) { return sync_slowly(SYS_fdatasync, fd); }
int fsync(int fd) { return sync_slowly(SYS_fsync, fd); }
"#;

/// With these variables, each sync that a process makes through libc takes at least `--sync-time`.
pub fn environment(context: &RunContext) -> anyhow::Result<Vec<(OsString, OsString)>> {
    let Some(time) = context.options.sync_time else { return Ok(Vec::new()) };
    let source = format!("#define SYNC_NANOS {}LL{SOURCE}", time.as_nanos());
    let library = compile_library(&context.directory, "slow_syncs", &source)?;
    Ok(vec![("LD_PRELOAD".into(), library.into())])
}
