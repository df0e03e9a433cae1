// A preloaded library that adds an offset to the clocks of a process. See `clock.rs`.
// libfaketime cannot do this for Rust programs, which pass their deadlines to futex(2) directly.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SECOND_NS 1000000000L
// An event loop notices a new offset within this time.
#define SLEEP_MS_MAX 5

// Defines `next` as the function of the C library that has this name.
#define NEXT(name)                  \
    static __typeof__(name) *next;  \
    if (!next) next = dlsym(RTLD_NEXT, #name)

// The contents of `TEST_CLOCK_FILE`, which only rise.
static volatile int64_t initial, *offset_ns = &initial;

__attribute__((constructor)) static void map_offset(void) {
    int file = open(getenv("TEST_CLOCK_FILE"), O_RDONLY);
    offset_ns = mmap(NULL, sizeof *offset_ns, PROT_READ, MAP_SHARED, file, 0);
    if (offset_ns == MAP_FAILED || close(file)) abort();
}

static struct timespec add(struct timespec time, int64_t ns) {
    ns += time.tv_nsec;
    int64_t rest_ns = (ns % SECOND_NS + SECOND_NS) % SECOND_NS;
    time = (struct timespec){time.tv_sec + (ns - rest_ns) / SECOND_NS, rest_ns};
    return time.tv_sec < 0 ? (struct timespec){0, 0} : time;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    NEXT(clock_gettime);
    int result = next(clock, time);
    if (clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC) *time = add(*time, *offset_ns);
    return result;
}

int epoll_wait(int poller, struct epoll_event *events, int count, int timeout_ms) {
    NEXT(epoll_wait);
    return next(poller, events, count, timeout_ms > SLEEP_MS_MAX ? SLEEP_MS_MAX : timeout_ms);
}

// Converts the deadline of a futex to the kernel's time.
long syscall(long number, ...) {
    NEXT(syscall);
    long arguments[6];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < 6; index++) arguments[index] = va_arg(list, long);
    va_end(list);
    struct timespec deadline;
    int operation = (int)arguments[1] & FUTEX_CMD_MASK;
    if (number == SYS_futex && operation == FUTEX_WAIT_BITSET && arguments[3]) {
        deadline = add(*(struct timespec *)arguments[3], -*offset_ns);
        arguments[3] = (long)&deadline;
    }
    return next(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4],
                arguments[5]);
}
