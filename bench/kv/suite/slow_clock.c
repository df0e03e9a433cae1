// A preloaded library that slows the clocks and timeouts of several processes from the same moment.
// libfaketime cannot do this for Rust programs, which pass their deadlines to futex(2) directly.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>

#define SECOND_NS 1000000000L
// Longer timeouts stay as they are, so that nothing overflows.
#define TIMEOUT_S_MAX 1000

// Defines `next` as the function of the C library that has this name.
#define NEXT(name)                  \
    static __typeof__(name) *next;  \
    if (!next) next = dlsym(RTLD_NEXT, #name)

// The contents of the file `SLOW_CLOCK_FILE`. The factor is 1 until the start has been written.
static volatile struct control {
    int64_t factor;
    int64_t start_ns[2];  // Indexed by CLOCK_REALTIME and CLOCK_MONOTONIC.
} initial = {1, {0, 0}}, *control = &initial;

__attribute__((constructor)) static void map_control(void) {
    int file = open(getenv("SLOW_CLOCK_FILE"), O_RDONLY | O_CLOEXEC);
    control = mmap(NULL, sizeof *control, PROT_READ, MAP_SHARED, file, 0);
    if (control == MAP_FAILED) abort();
}

static int64_t to_ns(const struct timespec *time) {
    return time->tv_sec * SECOND_NS + time->tv_nsec;
}

static struct timespec from_ns(int64_t ns) {
    return (struct timespec){ns / SECOND_NS, ns % SECOND_NS};
}

// Converts a deadline, or a duration if `start_ns` is 0, to real time.
static struct timespec stretch(const struct timespec *time, int64_t start_ns) {
    if (time->tv_sec > start_ns / SECOND_NS + TIMEOUT_S_MAX || to_ns(time) < start_ns) return *time;
    return from_ns(start_ns + (to_ns(time) - start_ns) * control->factor);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    NEXT(clock_gettime);
    int result = next(clock, time);
    if (clock != CLOCK_REALTIME && clock != CLOCK_MONOTONIC) return result;
    int64_t factor = control->factor, start_ns = control->start_ns[clock];
    if (to_ns(time) > start_ns) *time = from_ns(start_ns + (to_ns(time) - start_ns) / factor);
    return result;
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time,
                    struct timespec *rest) {
    NEXT(clock_nanosleep);
    struct timespec real = stretch(time, flags ? control->start_ns[clock == CLOCK_MONOTONIC] : 0);
    return next(clock, flags, &real, rest);
}

int nanosleep(const struct timespec *time, struct timespec *rest) {
    NEXT(nanosleep);
    struct timespec real = stretch(time, 0);
    return next(&real, rest);
}

int epoll_wait(int poller, struct epoll_event *events, int count, int timeout_ms) {
    NEXT(epoll_wait);
    if (timeout_ms > 0 && timeout_ms < 1000 * TIMEOUT_S_MAX) timeout_ms *= control->factor;
    return next(poller, events, count, timeout_ms);
}

long syscall(long number, long a, long b, long c, long d, long e, long f) {
    NEXT(syscall);
    int operation = b & FUTEX_CMD_MASK;
    if (number != SYS_futex || !d || (operation != FUTEX_WAIT && operation != FUTEX_WAIT_BITSET))
        return next(number, a, b, c, d, e, f);
    int64_t start_ns = operation == FUTEX_WAIT ? 0 : control->start_ns[!(b & FUTEX_CLOCK_REALTIME)];
    struct timespec real = stretch((const struct timespec *)d, start_ns);
    return next(number, a, b, c, (long)&real, e, f);
}

// Valgrind stops all threads while one waits in io_uring_enter(2), so the engine's reactor would
// wait forever for its doorbell. That is the only blocking eventfd, and the reactor can do without.
int eventfd(unsigned count, int flags) {
    NEXT(eventfd);
    if (flags & EFD_NONBLOCK) return next(count, flags);
    errno = ENOSYS;
    return -1;
}
