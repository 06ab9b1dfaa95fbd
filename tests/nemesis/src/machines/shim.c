/*
 * LD_PRELOAD library for the processes on a simulated machine. It shifts the wall clock and delays or blocks fsync according to the
 * machine's control file, which is memory-mapped and may change at any time. As with a real clock step, the monotonic
 * clocks are unaffected.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/timex.h>
#include <time.h>
#include <unistd.h>

struct control {
    volatile int64_t clock_ns; /* added to the wall clock */
    volatile int64_t sync_ns;  /* latency added to each fsync */
    volatile int64_t is_hung;  /* fsync blocks until this is zero */
};

static const struct control no_faults;
static const struct control *control = &no_faults;
static int (*libc_clock_gettime)(clockid_t, struct timespec *);

__attribute__((constructor)) static void init(void) {
    libc_clock_gettime = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    const char *path = getenv("NEMESIS_CONTROL");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (file < 0)
        return;
    void *memory = mmap(NULL, sizeof(struct control), PROT_READ, MAP_SHARED, file, 0);
    if (memory != MAP_FAILED)
        control = memory;
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *at) {
    int failed = libc_clock_gettime ? libc_clock_gettime(clock, at) : (int)syscall(SYS_clock_gettime, clock, at);
    int64_t shift = control->clock_ns;
    if (failed == 0 && shift != 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) {
        int64_t ns = at->tv_nsec + shift % 1000000000;
        at->tv_sec += shift / 1000000000;
        if (ns < 0) {
            ns += 1000000000;
            at->tv_sec -= 1;
        } else if (ns >= 1000000000) {
            ns -= 1000000000;
            at->tv_sec += 1;
        }
        at->tv_nsec = ns;
    }
    return failed;
}

int gettimeofday(struct timeval *restrict at, void *restrict zone) {
    (void)zone;
    struct timespec now;
    if (clock_gettime(CLOCK_REALTIME, &now) != 0)
        return -1;
    at->tv_sec = now.tv_sec;
    at->tv_usec = now.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *at) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (at)
        *at = now.tv_sec;
    return now.tv_sec;
}

/* A simulated machine has no NTP, whether or not the real one does. */
int adjtimex(struct timex *state) {
    state->maxerror = 16000000;
    state->status = STA_UNSYNC;
    return TIME_ERROR;
}

static void delay_sync(void) {
    const struct timespec recheck = {0, 10000000};
    while (control->is_hung)
        nanosleep(&recheck, NULL);

    int64_t ns = control->sync_ns;
    if (ns > 0) {
        struct timespec wait = {ns / 1000000000, ns % 1000000000};
        nanosleep(&wait, NULL);
    }
}

int fsync(int file) {
    delay_sync();
    return (int)syscall(SYS_fsync, file);
}

int fdatasync(int file) {
    delay_sync();
    return (int)syscall(SYS_fdatasync, file);
}

int sync_file_range(int file, off64_t offset, off64_t count, unsigned int flags) {
    delay_sync();
    return (int)syscall(SYS_sync_file_range, file, offset, count, flags);
}
