/* An LD_PRELOAD library that records which marked values a node has synced to its log.
 *
 * A mark has the form <mark:000042>. It is appended to DATA_DIR.synced once it has been written to a segment in
 * DATA_DIR/log, and a sync of that segment that started after the write has succeeded. Syncs of segments take 20 ms
 * longer while DATA_DIR.slow exists, and report success without syncing while DATA_DIR.drop exists.
 *
 * The log calls pwrite64 and fdatasync. If it used other functions, nothing would be recorded and the test would fail.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define PREFIX "<mark:"
#define MARK_BYTES 13
#define DELAY_US 20000

struct mark {
    struct mark *next;
    ino_t inode;
    char text[MARK_BYTES];
};

static struct mark *unsynced;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;

/* Returns whether `fd` is a segment of the log. If so, finds its inode and the node's data directory. */
static int is_segment(int fd, ino_t *inode, char dir[PATH_MAX]) {
    char link[32];
    struct stat about;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, dir, PATH_MAX - 1);
    if (length < 4) return 0;
    dir[length] = 0;
    char *name = strrchr(dir, '/');
    if (strcmp(dir + length - 4, ".wal") != 0 || !name || name - dir < 4 || strncmp(name - 4, "/log", 4) != 0) return 0;
    name[-4] = 0;
    if (fstat(fd, &about) != 0) abort();
    *inode = about.st_ino;
    return 1;
}

static int is_on(const char *dir, const char *fault) {
    char path[PATH_MAX + 16];
    snprintf(path, sizeof path, "%s.%s", dir, fault);
    return access(path, F_OK) == 0;
}

static void record(const char *dir, const struct mark *mark) {
    char path[PATH_MAX + 16];
    snprintf(path, sizeof path, "%s.synced", dir);
    int trace = open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    if (trace < 0 || dprintf(trace, "%.*s\n", MARK_BYTES, mark->text) < 0) abort();
    close(trace);
}

/* A sector tag can split a mark. Such a mark is ignored, so a value must contain its mark twice. */
static int is_whole(const char *text) {
    for (size_t at = strlen(PREFIX); at < MARK_BYTES - 1; at++) {
        if (text[at] < '0' || text[at] > '9') return 0;
    }
    return text[MARK_BYTES - 1] == '>';
}

/* Removes the unsynced marks of a file from the list, and returns them. */
static struct mark *take(ino_t inode) {
    struct mark *taken = NULL;
    pthread_mutex_lock(&lock);
    for (struct mark **place = &unsynced; *place;) {
        struct mark *mark = *place;
        if (mark->inode == inode) {
            *place = mark->next;
            mark->next = taken;
            taken = mark;
        } else {
            place = &mark->next;
        }
    }
    pthread_mutex_unlock(&lock);
    return taken;
}

ssize_t pwrite64(int fd, const void *data, size_t bytes, off64_t offset) {
    char dir[PATH_MAX];
    ino_t inode;
    ssize_t written = syscall(SYS_pwrite64, fd, data, bytes, offset);
    if (written <= 0 || !is_segment(fd, &inode, dir)) return written;
    const char *at = data, *end = at + written;
    for (; (at = memmem(at, end - at, PREFIX, strlen(PREFIX))) && end - at >= MARK_BYTES; at++) {
        if (!is_whole(at)) continue;
        struct mark *mark = malloc(sizeof *mark);
        if (!mark) abort();
        mark->inode = inode;
        memcpy(mark->text, at, MARK_BYTES);
        pthread_mutex_lock(&lock);
        mark->next = unsynced;
        unsynced = mark;
        pthread_mutex_unlock(&lock);
    }
    return written;
}

int fdatasync(int fd) {
    char dir[PATH_MAX];
    ino_t inode;
    if (!is_segment(fd, &inode, dir)) return syscall(SYS_fdatasync, fd);
    struct mark *marks = take(inode);
    int is_dropped = is_on(dir, "drop");
    if (is_on(dir, "slow")) usleep(DELAY_US);
    int outcome = is_dropped ? 0 : syscall(SYS_fdatasync, fd);
    while (marks) {
        struct mark *next = marks->next;
        if (!is_dropped && outcome == 0) record(dir, marks);
        free(marks);
        marks = next;
    }
    return outcome;
}
