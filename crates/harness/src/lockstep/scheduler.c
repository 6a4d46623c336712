// Makes a node under valgrind repeatable. See mod.rs.
//
// One thread runs at a time, until it would block. It then gives the turn to the next thread that
// can continue. If there is none, it reports to the harness, and waits for the next order.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <linux/futex.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <valgrind/callgrind.h>

#define NEXT(name) ({ static typeof(name) *next; next ?: (next = dlsym(RTLD_NEXT, #name)); })
#define SECOND 1000000000LL
#define NEVER INT64_MAX
#define THREADS_MAX 256
#define WALL_START_SECONDS 1800000000
// Not in <unistd.h> and <fcntl.h>, whose declarations have variable arguments.
long syscall(long, long, long, long, long, long, long);
int open64(const char *, int, int);
ssize_t read(int, void *, size_t);
ssize_t write(int, const void *, size_t);
ssize_t pwrite(int, const void *, size_t, off_t);

// Any other order is a time, at which the threads run.
enum { INSTRUMENT = -1, ZERO = -2, DUMP = -3 };

typedef struct {
    sem_t turn;
    pthread_t id;
    void *(*start)(void *), *argument, *stack_end;
    // It continues at this time, or when its futex is woken, or when its epoll has events.
    int64_t deadline;
    void *futex;
    int epoll, has_ended;
} Thread;

static Thread threads[THREADS_MAX];
static int thread_count, harness;
// Null in the programs that start valgrind, and in a thread that is ending.
static __thread __attribute__((tls_model("initial-exec"))) Thread *self;
static int64_t now;
static uint64_t random_state;
// The work since the last order. `Tally` in mod.rs has the same fields.
static struct { uint64_t turns, bytes_copied, sends, bytes_sent, syncs; } tally;

static void obey_until_run(void) {
    for (;;) {
        int64_t order;
        if (write(harness, &tally, sizeof tally) != sizeof tally) abort();
        tally = (typeof(tally)){0};
        if (read(harness, &order, sizeof order) != sizeof order) _Exit(1);
        if (order >= 0) {
            now = order;
            return;
        }
        if (order == INSTRUMENT) CALLGRIND_START_INSTRUMENTATION;
        if (order == ZERO) CALLGRIND_ZERO_STATS;
        if (order == DUMP) CALLGRIND_DUMP_STATS;
    }
}

static int can_continue(const Thread *thread) {
    struct pollfd events = {thread->epoll, POLLIN};
    return thread->deadline <= now || (thread->epoll && poll(&events, 1, 0) > 0);
}

static void pass_turn(void) {
    for (int last = self - threads;; last = -1) {
        for (int step = 1; step <= thread_count; step++) {
            Thread *next = &threads[(last + step) % thread_count];
            if (!can_continue(next)) continue;
            tally.turns++;
            sem_post(&next->turn);
            return;
        }
        obey_until_run();
    }
}

static void wait_until(int64_t deadline) {
    self->deadline = deadline;
    pass_turn();
    while (sem_wait(&self->turn)) {}
}

__attribute__((constructor)) static void connect_to_harness(void) {
    if (!RUNNING_ON_VALGRIND) return;
    struct sockaddr_un address = {AF_UNIX};
    strncpy(address.sun_path, getenv("LOCKSTEP_SOCKET"), sizeof address.sun_path - 1);
    harness = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (connect(harness, (struct sockaddr *)&address, sizeof address)) abort();
    extern void *__libc_stack_end;
    self = &threads[thread_count++];
    self->stack_end = __libc_stack_end;
    obey_until_run();
}

// Threads

static void end_thread(void *unused) {
    self->has_ended = 1;
    self->deadline = NEVER;
    pass_turn();
    self = 0;
}

int __cxa_thread_atexit_impl(void (*)(void *), void *, void *);

static void *run_thread(void *thread) {
    self = thread;
    self->stack_end = __builtin_frame_address(0);
    while (sem_wait(&self->turn)) {}
    // The first destructor runs last, so the others still have the turn.
    __cxa_thread_atexit_impl(end_thread, 0, &tally);
    return self->start(self->argument);
}

int pthread_create(pthread_t *id, const pthread_attr_t *how, void *(*start)(void *), void *with) {
    if (!self) return NEXT(pthread_create)(id, how, start, with);
    if (thread_count == THREADS_MAX) abort();
    Thread *thread = &threads[thread_count++];
    thread->start = start;
    thread->argument = with;
    if (NEXT(pthread_create)(id, how, run_thread, thread)) abort();
    thread->id = *id;
    return 0;
}

int pthread_join(pthread_t id, void **result) {
    for (Thread *thread = threads; thread < threads + thread_count; thread++) {
        while (thread->id == id && !thread->has_ended) wait_until(now);
    }
    return NEXT(pthread_join)(id, result);
}

int sched_yield(void) {
    if (self) wait_until(now);
    return 0;
}

// A lower priority would only delay the turns of all threads.
int nice(int change) { return 0; }

// Time. All clocks show the time of the last order, even those of CPU time.

static int64_t after(int64_t start, const struct timespec *time) {
    if (!time || time->tv_sec > NEVER / SECOND / 2) return NEVER;
    return start + time->tv_sec * SECOND + time->tv_nsec;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (!harness) return NEXT(clock_gettime)(clock, time);
    time->tv_sec = now / SECOND + (clock == CLOCK_REALTIME ? WALL_START_SECONDS : 0);
    time->tv_nsec = now % SECOND;
    return 0;
}

// A node asks whether a thread has slept for the disk.
int getrusage(__rusage_who_t who, struct rusage *usage) {
    *usage = (struct rusage){.ru_nvcsw = 1};
    return 0;
}

int clock_nanosleep(clockid_t id, int flags, const struct timespec *time, struct timespec *left) {
    if (!self) return NEXT(clock_nanosleep)(id, flags, time, left);
    wait_until(after(flags & TIMER_ABSTIME ? 0 : now, time));
    return 0;
}

int nanosleep(const struct timespec *time, struct timespec *left) {
    return clock_nanosleep(CLOCK_MONOTONIC, 0, time, left);
}

int epoll_wait(int epoll, struct epoll_event *events, int count, int ms) {
    if (!self) return NEXT(epoll_wait)(epoll, events, count, ms);
    self->epoll = epoll;
    wait_until(ms < 0 ? NEVER : now + ms * (SECOND / 1000));
    self->epoll = 0;
    return NEXT(epoll_wait)(epoll, events, count, 0);
}

static long futex(uint32_t *word, int operation, uint32_t value, const struct timespec *time) {
    if (operation == FUTEX_WAKE) {
        long woken = 0;
        for (Thread *thread = threads; thread < threads + thread_count; thread++) {
            if (thread->futex != word || woken == value) continue;
            thread->futex = 0;
            thread->deadline = now;
            woken++;
        }
        return woken;
    }
    if (operation != FUTEX_WAIT && operation != FUTEX_WAIT_BITSET) abort();
    if (*word != value) return errno = EAGAIN, -1;
    self->futex = word;
    wait_until(after(operation == FUTEX_WAIT ? now : 0, time));
    if (!self->futex) return 0;
    self->futex = 0;
    return errno = ETIMEDOUT, -1;
}

// Random numbers

ssize_t getrandom(void *buffer, size_t length, unsigned flags) {
    if (!harness) return NEXT(getrandom)(buffer, length, flags);
    if (!random_state) random_state = strtoull(getenv("LOCKSTEP_SEED"), 0, 10);
    for (size_t index = 0; index < length; index++) {
        random_state = random_state * 6364136223846793005ULL + 1442695040888963407ULL;
        ((uint8_t *)buffer)[index] = random_state >> 56;
    }
    return length;
}

int open64(const char *path, int flags, int mode) {
    if (!self || strcmp(path, "/dev/urandom")) return NEXT(open64)(path, flags, mode);
    char bytes[256];
    int file = memfd_create("random", MFD_CLOEXEC);
    if (pwrite(file, bytes, getrandom(bytes, sizeof bytes, 0), 0) < 0) abort();
    return file;
}

// Counts. Syncs do not reach the disk.

int fsync(int file) { return tally.syncs++, 0; }
int fdatasync(int file) { return fsync(file); }

long syscall(long call, long a, long b, long c, long d, long e, long f) {
    if (self && call == SYS_futex) return futex((void *)a, b & FUTEX_CMD_MASK, c, (void *)d);
    if (self && call == SYS_getrandom) return getrandom((void *)a, b, c);
    if (call == SYS_fsync || call == SYS_fdatasync) return fsync(a);
    return NEXT(syscall)(call, a, b, c, d, e, f);
}

// Copies from or to the stack are mostly moves, which a release build avoids.
#define IS_ON_STACK(address) (address > __builtin_frame_address(0) && address < self->stack_end)

void *memmove(void *to, const void *from, size_t length) {
    if (self && !IS_ON_STACK(to) && !IS_ON_STACK(from)) tally.bytes_copied += length;
    return NEXT(memmove)(to, from, length);
}

void *memcpy(void *to, const void *from, size_t length) { return memmove(to, from, length); }

// Some other algorithms pace their packets with a timer of the kernel.
int socket(int domain, int type, int protocol) {
    int created = NEXT(socket)(domain, type, protocol);
    if (self && created >= 0) setsockopt(created, IPPROTO_TCP, TCP_CONGESTION, "reno", 4);
    return created;
}

static ssize_t count_send(ssize_t sent) {
    if (sent > 0) tally.sends++, tally.bytes_sent += sent;
    return sent;
}

ssize_t send(int socket, const void *bytes, size_t length, int flags) {
    return count_send(NEXT(send)(socket, bytes, length, flags));
}

ssize_t sendmsg(int socket, const struct msghdr *message, int flags) {
    return count_send(NEXT(sendmsg)(socket, message, flags));
}

ssize_t writev(int socket, const struct iovec *parts, int count) {
    return count_send(NEXT(writev)(socket, parts, count));
}
