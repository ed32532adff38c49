/* An LD_PRELOAD library that gives a node a disk of known speed, however busy the machine is. A sync returns at once,
 * or after 150 ms for files under the directory that the symbolic link SLOW_DIR_LINK points to. Nothing is synced.
 */
#define _GNU_SOURCE
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

int fsync(int fd) {
    char link[32], path[PATH_MAX] = "", slow[PATH_MAX];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) > 0 && realpath(getenv("SLOW_DIR_LINK"), slow)
        && strncmp(path, slow, strlen(slow)) == 0) {
        usleep(150000);
    }
    return 0;
}

int fdatasync(int fd) {
    return fsync(fd);
}
