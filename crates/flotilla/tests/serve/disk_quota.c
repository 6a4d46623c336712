// Imitates the disk quota of a user, which few kernels and no unprivileged test can set up.
// The files in $QUOTA_DIR may have as many bytes as the length of the file $QUOTA_FILE.
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static __thread off_t used;

static int add_file(const char *path, const struct stat *file, int kind, struct FTW *place) {
    if (kind == FTW_F) used += file->st_size;
    return 0;
}

static int is_counted(int fd, struct stat *file) {
    if (fstat(fd, file) || !S_ISREG(file->st_mode)) return 0;
    char link[32], path[4096] = {0};
    sprintf(link, "/proc/self/fd/%d", fd);
    const char *dir = getenv("QUOTA_DIR");
    return readlink(link, path, sizeof path - 1) > 0 && !strncmp(path, dir, strlen(dir));
}

// Whether the file may not grow to `end`. Open files without a name count too.
static int refuses(int fd, off_t end) {
    struct stat file, quota;
    if (!is_counted(fd, &file) || end <= file.st_size) return 0;
    used = end - file.st_size;
    nftw(getenv("QUOTA_DIR"), add_file, 8, FTW_PHYS);
    DIR *open_files = opendir("/proc/self/fd");
    for (struct dirent *entry; (entry = readdir(open_files));) {
        int other = atoi(entry->d_name);
        if (!fstat(other, &file) && !file.st_nlink && is_counted(other, &file)) used += file.st_size;
    }
    closedir(open_files);
    if (stat(getenv("QUOTA_FILE"), &quota)) abort();
    errno = EDQUOT;
    return used > quota.st_size;
}

ssize_t write(int fd, const void *bytes, size_t count) {
    off_t at = lseek(fd, 0, SEEK_CUR);
    return at >= 0 && refuses(fd, at + count) ? -1 : syscall(SYS_write, fd, bytes, count);
}

ssize_t pwrite64(int fd, const void *bytes, size_t count, off64_t at) {
    return refuses(fd, at + count) ? -1 : syscall(SYS_pwrite64, fd, bytes, count, at);
}

int fallocate64(int fd, int mode, off64_t at, off64_t count) {
    return refuses(fd, at + count) ? -1 : syscall(SYS_fallocate, fd, mode, at, count);
}
