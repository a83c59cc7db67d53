// A preloaded library that lets a test see the disk just before each durable write of a process.
//
// Before a write, the process connects to the socket that PAUSE_SOCKET names, and waits for one byte. It
// closes the connection after the write. The test serves one connection at a time, so no other process or
// thread makes a durable write in between.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

static int wait_for_turn(void) {
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    strncpy(address.sun_path, getenv("PAUSE_SOCKET"), sizeof address.sun_path - 1);
    int turn = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    char permission;
    while (connect(turn, (struct sockaddr *)&address, sizeof address) != 0 && errno == EINTR) {}
    while (read(turn, &permission, 1) < 0 && errno == EINTR) {}
    return turn;
}

static void end_turn(int turn) {
    int error = errno;
    close(turn);
    errno = error;
}

#define PAUSE_BEFORE(name, parameters, arguments)               \
    int name parameters {                                       \
        int(*original) parameters = dlsym(RTLD_NEXT, #name);    \
        int turn = wait_for_turn();                             \
        int result = original arguments;                        \
        end_turn(turn);                                         \
        return result;                                          \
    }

PAUSE_BEFORE(rename, (const char *from, const char *to), (from, to))
PAUSE_BEFORE(symlink, (const char *target, const char *path), (target, path))
PAUSE_BEFORE(linkat, (int from_dir, const char *from, int to_dir, const char *to, int flags),
             (from_dir, from, to_dir, to, flags))
PAUSE_BEFORE(mkdir, (const char *path, mode_t mode), (path, mode))
PAUSE_BEFORE(rmdir, (const char *path), (path))
PAUSE_BEFORE(unlink, (const char *path), (path))
PAUSE_BEFORE(unlinkat, (int dir, const char *path, int flags), (dir, path, flags))
PAUSE_BEFORE(fsync, (int file), (file))
PAUSE_BEFORE(fdatasync, (int file), (file))

// SQLite commits without a sync. The header of a transaction's last frame in the write-ahead log has 24
// bytes, and only there the second field isn't zero.
static int is_commit(const void *bytes, size_t length) {
    return length == 24 && memcmp((const char *)bytes + 4, "\0\0\0\0", 4) != 0;
}

#define PAUSE_BEFORE_COMMIT(name, offset_type)                                                  \
    ssize_t name(int file, const void *bytes, size_t length, offset_type offset) {              \
        ssize_t (*original)(int, const void *, size_t, offset_type) = dlsym(RTLD_NEXT, #name);  \
        if (!is_commit(bytes, length)) {                                                        \
            return original(file, bytes, length, offset);                                       \
        }                                                                                       \
        int turn = wait_for_turn();                                                             \
        ssize_t result = original(file, bytes, length, offset);                                 \
        end_turn(turn);                                                                         \
        return result;                                                                          \
    }

PAUSE_BEFORE_COMMIT(pwrite, off_t)
PAUSE_BEFORE_COMMIT(pwrite64, off64_t)
