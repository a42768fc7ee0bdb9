/* Preloaded into a broker, this delays each flush by BENCH_FLUSH_DELAY_US microseconds. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static struct timespec delay;

__attribute__((constructor)) static void read_delay(void) {
    const char *text = getenv("BENCH_FLUSH_DELAY_US");
    long microseconds = text ? atol(text) : 0;
    delay.tv_sec = microseconds / 1000000;
    delay.tv_nsec = microseconds % 1000000 * 1000;
}

static int flush_after_delay(long call, int fd) {
    struct timespec remaining = delay;
    while (nanosleep(&remaining, &remaining) == -1 && errno == EINTR) {
    }
    return syscall(call, fd);
}

int fsync(int fd) { return flush_after_delay(SYS_fsync, fd); }

int fdatasync(int fd) { return flush_after_delay(SYS_fdatasync, fd); }

int syncfs(int fd) { return flush_after_delay(SYS_syncfs, fd); }
