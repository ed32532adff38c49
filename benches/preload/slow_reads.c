// Models a slow volume. With LD_PRELOAD, every positioned read of an engine file sleeps first, even if the page cache
// has the data. Sequential reads, as in compactions, and mapped files are not delayed.
//
// SLOW_READS names a file that holds a `struct control`. It is mapped, so the sleep is a read's only extra system call.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

static struct control {
    // The caller sets the delay. Zero turns it off.
    _Atomic uint64_t delay_us;
    // The number of processes that have loaded this library.
    _Atomic uint64_t processes;
    _Atomic uint64_t delayed_reads;
    // The longest chain of delayed reads in which each began after the previous one had ended.
    _Atomic uint64_t reads_in_a_row;
} *control;

enum { UNKNOWN, ENGINE, OTHER };
enum { MAX_FILES = 1 << 16 };
static _Atomic char kinds[MAX_FILES];

__attribute__((constructor)) static void map_control(void) {
    const char *path = getenv("SLOW_READS");
    int fd = path ? open(path, O_RDWR) : -1;
    control = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (control == MAP_FAILED) {
        perror("cannot map the file in SLOW_READS");
        _exit(1);
    }
    close(fd);
    control->processes++;
}

static int is_engine_file(int fd) {
    int has_slot = fd >= 0 && fd < MAX_FILES;
    if (has_slot && kinds[fd] != UNKNOWN) return kinds[fd] == ENGINE;
    char link[40], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    int is_engine = readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/engine");
    if (has_slot) kinds[fd] = is_engine ? ENGINE : OTHER;
    return is_engine;
}

int close(int fd) {
    static int (*_Atomic real)(int);
    if (!real) real = dlsym(RTLD_NEXT, "close");
    if (fd >= 0 && fd < MAX_FILES) kinds[fd] = UNKNOWN;
    return real(fd);
}

ssize_t pread64(int fd, void *buffer, size_t bytes, off64_t offset) {
    static ssize_t (*_Atomic real)(int, void *, size_t, off64_t);
    if (!real) real = dlsym(RTLD_NEXT, "pread64");
    uint64_t delay_us = control ? control->delay_us : 0;
    if (delay_us > 0 && is_engine_file(fd)) {
        uint64_t chain = control->reads_in_a_row;
        struct timespec left = {delay_us / 1000000, delay_us % 1000000 * 1000};
        while (nanosleep(&left, &left) != 0 && errno == EINTR) {}
        // The exchange fails if an overlapping read has already extended the chain.
        atomic_compare_exchange_strong(&control->reads_in_a_row, &chain, chain + 1);
        control->delayed_reads++;
    }
    return real(fd, buffer, bytes, offset);
}
