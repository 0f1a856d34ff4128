/* A preloaded library that makes a small node behave like a large one.
 *
 * While the file SLOW_WHILE exists, each fdatasync takes SYNC_MS longer, and each large write to a
 * file takes WRITE_MS longer. LEFT_MAPPINGS takes all other mappings of the process.
 */
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static long number(const char *name) { return getenv(name) ? atol(getenv(name)) : 0; }

static void delay(const char *name) {
    const char *flag = getenv("SLOW_WHILE");
    for (long ms = 0; ms < number(name) && flag && access(flag, F_OK) == 0; ms += 20)
        usleep(20000);
}

int fdatasync(int file) {
    delay("SYNC_MS");
    return syscall(SYS_fdatasync, file);
}

ssize_t write(int file, const void *bytes, size_t count) {
    struct stat status;
    if (count > 65536 && fstat(file, &status) == 0 && S_ISREG(status.st_mode))
        delay("WRITE_MS");
    return syscall(SYS_write, file, bytes, count);
}

__attribute__((constructor)) static void take_mappings(void) {
    long left = number("LEFT_MAPPINGS"), page = sysconf(_SC_PAGESIZE), limit = 0;
    if (left == 0)
        return;
    FILE *setting = fopen("/proc/sys/vm/max_map_count", "r");
    if (!setting || fscanf(setting, "%ld", &limit) != 1)
        abort();
    fclose(setting);
    char *pages = mmap(0, (limit - left) * page, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    for (long at = 0; at < limit - left; at += 2)
        mprotect(pages + at * page, page, PROT_READ);
}
