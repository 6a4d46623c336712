// Imitates a file system that cannot sync directories, such as some shared folders.
#include <errno.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

int fsync(int fd) {
    struct stat file;
    if (fstat(fd, &file) || !S_ISDIR(file.st_mode)) return syscall(SYS_fsync, fd);
    errno = EINVAL;
    return -1;
}
