// Models a disk of its own for each node. With LD_PRELOAD, every sync takes 1 ms, and nothing is synced.

#include <errno.h>
#include <time.h>

int fsync(int fd) {
    (void)fd;
    struct timespec left = {0, 1000000};
    while (nanosleep(&left, &left) != 0 && errno == EINTR) {}
    return 0;
}

int fdatasync(int fd) {
    return fsync(fd);
}
