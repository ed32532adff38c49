/* An LD_PRELOAD library that refuses threads and provokes panics.
 *
 * While the file $THREAD_LIMIT exists, its size limits the number of threads, like a container's pids.max.
 *
 * While the file $POISON exists, a runtime thread panics when it has read "<poison>" from a table. Apply does that when
 * it overwrites such a value. The thread's next reading of the clock fails, which the standard library cannot handle.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static __thread int is_poisoned;

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*run)(void *), void *argument) {
    __typeof__(pthread_create) *real = dlsym(RTLD_NEXT, "pthread_create");
    struct stat limit, tasks;
    if (stat(getenv("THREAD_LIMIT"), &limit) == 0 && stat("/proc/self/task", &tasks) == 0 &&
        (off_t)tasks.st_nlink - 2 >= limit.st_size) {
        return EAGAIN;
    }
    return real(thread, attributes, run, argument);
}

ssize_t pread64(int fd, void *buffer, size_t size, off64_t offset) {
    ssize_t count = syscall(SYS_pread64, fd, buffer, size, offset);
    if (count > 0 && access(getenv("POISON"), F_OK) == 0 && memmem(buffer, count, "<poison>", 8)) {
        char link[64], path[4096] = "", name[16] = "";
        snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
        pthread_getname_np(pthread_self(), name, sizeof name);
        /* Seconds after a start, this thread would load all blocks into the cache, and apply would read none. */
        if (strstr(name, "reclaim")) {
            sleep(1);
        }
        int is_runtime = strstr(name, "tokio") || strstr(name, "annulus");
        is_poisoned = is_runtime && readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/tables/");
    }
    return count;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (is_poisoned) {
        is_poisoned = 0;
        errno = EINVAL;
        return -1;
    }
    return syscall(SYS_clock_gettime, clock, time);
}
