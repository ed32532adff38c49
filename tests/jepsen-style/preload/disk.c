/* An LD_PRELOAD library that injects disk faults into a node. It keeps an undo log of unsynced writes, so that the
 * harness can simulate a power cut. Marker files make engine writes hang or fail, or make all writes hang. Others
 * make syncs slow, or engine reads slow or hung.
 *
 * Each file under DISK_DIR has an undo log in DISK_UNSYNCED, named after its inode, which holds the bytes that writes
 * have replaced. A sync clears the undo log. Creating, renaming and removing a file count as immediately durable.
 *
 * Uses glibc's symbol names, so the node must be linked dynamically and write through libc.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

#define MAX_FILES 65536
#define SLOW_READ_US 200000
#define SLOW_SYNC_US 500000

/* A tracked file. Never freed, because a short-lived process touches few inodes. */
struct written {
    ino_t inode;
    int records;
    int is_engine;
    pthread_mutex_t lock;
};

/* Header of an undo record. The layout must match unsynced.rs. */
struct record {
    uint64_t offset;
    uint64_t file_bytes;
    uint64_t bytes;
};

static struct written *files[MAX_FILES];
static pthread_mutex_t files_lock = PTHREAD_MUTEX_INITIALIZER;

static void *real(const char *name) {
    void *found = dlsym(RTLD_NEXT, name);
    if (!found) abort();
    return found;
}

#define REAL(name, type) \
    static __typeof__(type) call; \
    if (!call) call = (__typeof__(type))real(name)

static int real_open(const char *path, int flags, mode_t mode) {
    REAL("open64", int (*)(const char *, int, ...));
    return call(path, flags, mode);
}

static ssize_t real_pwrite(int fd, const void *data, size_t bytes, off64_t offset) {
    REAL("pwrite64", ssize_t (*)(int, const void *, size_t, off64_t));
    return call(fd, data, bytes, offset);
}

static ssize_t real_pread(int fd, void *data, size_t bytes, off64_t offset) {
    REAL("pread64", ssize_t (*)(int, void *, size_t, off64_t));
    return call(fd, data, bytes, offset);
}

static ssize_t real_write(int fd, const void *data, size_t bytes) {
    REAL("write", ssize_t (*)(int, const void *, size_t));
    return call(fd, data, bytes);
}

static int real_ftruncate(int fd, off64_t bytes) {
    REAL("ftruncate64", int (*)(int, off64_t));
    return call(fd, bytes);
}

/* Returns the hash table slot of an inode, or the empty slot where it belongs. */
static struct written **place_of(ino_t inode) {
    size_t at = inode % MAX_FILES;
    for (size_t steps = 0; steps < MAX_FILES; steps++) {
        if (!files[at] || files[at]->inode == inode) return &files[at];
        at = (at + 1) % MAX_FILES;
    }
    abort();
}

static struct written *find(int fd) {
    struct stat about;
    if (fstat(fd, &about) != 0 || !S_ISREG(about.st_mode)) return NULL;
    pthread_mutex_lock(&files_lock);
    struct written *found = *place_of(about.st_ino);
    pthread_mutex_unlock(&files_lock);
    return found;
}

static void follow(int fd, const char *path, int is_new) {
    struct stat about;
    const char *folder = getenv("DISK_UNSYNCED");
    if (!folder || fstat(fd, &about) != 0 || !S_ISREG(about.st_mode)) return;
    pthread_mutex_lock(&files_lock);
    struct written **place = place_of(about.st_ino);
    if (!*place) {
        char name[PATH_MAX];
        snprintf(name, sizeof name, "%s/%llu", folder, (unsigned long long)about.st_ino);
        struct written *file = calloc(1, sizeof *file);
        if (!file) abort();
        file->inode = about.st_ino;
        file->records = real_open(name, O_RDWR | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
        if (file->records < 0) abort();
        pthread_mutex_init(&file->lock, NULL);
        *place = file;
    }
    (*place)->is_engine = strstr(path, "/engine-") != NULL;
    /* The inode may be reused, so discard the undo log of the previous file. */
    if (is_new) real_ftruncate((*place)->records, 0);
    pthread_mutex_unlock(&files_lock);
}

/* Appends the current contents of the given range to the undo log. */
static void remember(struct written *file, int fd, uint64_t offset, uint64_t bytes) {
    struct stat about;
    char path[64];
    if (fstat(fd, &about) != 0) abort();
    /* A removed file never comes back, and its inode may be reused. */
    if (about.st_nlink == 0) return;
    uint64_t size = (uint64_t)about.st_size;
    uint64_t end = offset + bytes < size ? offset + bytes : size;
    struct record record = {offset, size, end > offset ? end - offset : 0};
    char *all = malloc(sizeof record + record.bytes);
    if (!all) abort();
    memcpy(all, &record, sizeof record);
    if (record.bytes) {
        /* The file may be open for writing only. */
        snprintf(path, sizeof path, "/proc/self/fd/%d", fd);
        int reading = real_open(path, O_RDONLY | O_CLOEXEC, 0);
        if (reading < 0) abort();
        if (real_pread(reading, all + sizeof record, record.bytes, (off64_t)offset) != (ssize_t)record.bytes) abort();
        close(reading);
    }
    if (real_write(file->records, all, sizeof record + record.bytes) < 0) abort();
    free(all);
}

static int is_on(const char *fault) {
    const char *folder = getenv("DISK_UNSYNCED");
    char path[PATH_MAX];
    if (!folder) return 0;
    snprintf(path, sizeof path, "%s/%s", folder, fault);
    return access(path, F_OK) == 0;
}

/* Blocks while a hang is injected, then returns whether the write must fail. */
static int is_faulty(const struct written *file) {
    while (is_on("stall") || (file->is_engine && is_on("hang"))) usleep(1000);
    return file->is_engine && is_on("fail");
}

/* Sleeps, and leaves a marker file as proof that the fault has taken effect. */
static void delay(useconds_t time_us) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/delayed", getenv("DISK_UNSYNCED"));
    close(real_open(path, O_WRONLY | O_CREAT | O_CLOEXEC, 0600));
    usleep(time_us);
}

/* Read faults affect only the engine files that this process has written. */
ssize_t pread64(int fd, void *data, size_t bytes, off64_t offset) {
    struct written *file = find(fd);
    if (file && file->is_engine) {
        if (is_on("slow-reads")) delay(SLOW_READ_US);
        while (is_on("hung-reads")) delay(SLOW_READ_US);
    }
    return real_pread(fd, data, bytes, offset);
}

int open64(const char *path, int flags, ...) {
    mode_t mode = 0;
    if (flags & (O_CREAT | O_TMPFILE)) {
        va_list rest;
        va_start(rest, flags);
        mode = va_arg(rest, mode_t);
        va_end(rest);
    }
    const char *folder = getenv("DISK_DIR");
    int is_ours = folder && strncmp(path, folder, strlen(folder)) == 0 && (flags & (O_WRONLY | O_RDWR));
    int is_new = is_ours && access(path, F_OK) != 0;
    if (is_ours && !is_new && (flags & O_TRUNC)) {
        /* Save truncated data in the undo log, like overwritten data. */
        int emptied = real_open(path, O_RDWR | O_CLOEXEC, 0);
        if (emptied >= 0) {
            follow(emptied, path, 0);
            struct written *file = find(emptied);
            if (file) remember(file, emptied, 0, UINT64_MAX / 2);
            close(emptied);
        }
    }
    int fd = real_open(path, flags, mode);
    if (fd >= 0 && is_ours) follow(fd, path, is_new);
    return fd;
}

ssize_t write(int fd, const void *data, size_t bytes) {
    int error = errno;
    struct written *file = find(fd);
    errno = error;
    if (!file) return real_write(fd, data, bytes);
    if (is_faulty(file)) {
        errno = EIO;
        return -1;
    }
    pthread_mutex_lock(&file->lock);
    int flags = fcntl(fd, F_GETFL);
    off64_t offset = lseek64(fd, 0, flags & O_APPEND ? SEEK_END : SEEK_CUR);
    remember(file, fd, (uint64_t)offset, bytes);
    ssize_t written = real_write(fd, data, bytes);
    pthread_mutex_unlock(&file->lock);
    return written;
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    struct written *file = find(fd);
    if (!file) {
        REAL("writev", ssize_t (*)(int, const struct iovec *, int));
        return call(fd, parts, count);
    }
    /* Do a short write of the first non-empty buffer. The caller retries with the rest. */
    for (int part = 0; part < count; part++) {
        if (parts[part].iov_len) return write(fd, parts[part].iov_base, parts[part].iov_len);
    }
    return 0;
}

ssize_t pwrite64(int fd, const void *data, size_t bytes, off64_t offset) {
    struct written *file = find(fd);
    if (!file) return real_pwrite(fd, data, bytes, offset);
    if (is_faulty(file)) {
        errno = EIO;
        return -1;
    }
    pthread_mutex_lock(&file->lock);
    remember(file, fd, (uint64_t)offset, bytes);
    ssize_t written = real_pwrite(fd, data, bytes, offset);
    pthread_mutex_unlock(&file->lock);
    return written;
}

int ftruncate64(int fd, off64_t bytes) {
    struct written *file = find(fd);
    if (!file) return real_ftruncate(fd, bytes);
    pthread_mutex_lock(&file->lock);
    remember(file, fd, (uint64_t)bytes, UINT64_MAX / 2);
    int outcome = real_ftruncate(fd, bytes);
    pthread_mutex_unlock(&file->lock);
    return outcome;
}

static int synced(int fd, int (*sync)(int)) {
    struct written *file = find(fd);
    if (!file) return sync(fd);
    if (is_on("slow-syncs")) delay(SLOW_SYNC_US);
    if (is_faulty(file)) {
        errno = EIO;
        return -1;
    }
    pthread_mutex_lock(&file->lock);
    int outcome = sync(fd);
    if (outcome == 0 && real_ftruncate(file->records, 0) != 0) abort();
    pthread_mutex_unlock(&file->lock);
    return outcome;
}

int fsync(int fd) {
    REAL("fsync", int (*)(int));
    return synced(fd, call);
}

int fdatasync(int fd) {
    REAL("fdatasync", int (*)(int));
    return synced(fd, call);
}
