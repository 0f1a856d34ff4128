/* The library as a guest of its process: signals, forks, exit and the allocator. */
#include "scenarios.h"

#include <errno.h>
#include <math.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <time.h>

static volatile sig_atomic_t was_interrupted;

static void on_signal(int number) { was_interrupted = number; }

/* The handler has no SA_RESTART, so system calls fail with EINTR. */
void signals(void) {
    struct sigaction action = {.sa_handler = on_signal}, before[32];
    struct sigevent event = {.sigev_notify = SIGEV_SIGNAL, .sigev_signo = SIGUSR1};
    struct itimerspec often = {{0, 500000}, {0, 500000}};
    timer_t timer;
    sigaction(SIGUSR1, &action, NULL);
    for (int i = 1; i < 32; i++) sigaction(i, NULL, &before[i]);
    CHECK(!timer_create(CLOCK_MONOTONIC, &event, &timer) && !timer_settime(timer, 0, &often, NULL));
    pulls();
    pushes();
    timer_delete(timer);
    CHECK(was_interrupted && before[SIGPIPE].sa_handler == SIG_DFL);
    for (int i = 1; i < 32; i++) {
        CHECK(!sigaction(i, NULL, &action) && action.sa_handler == before[i].sa_handler);
    }
}

void forks(void) {
    uint64_t key = 300;
    float row[DIM] = {1};
    uint8_t rows[BYTES];
    mneme_view *view;
    mneme_job *job;
    OK(mneme_view_open(words, MNEME_VIEW_PARTIAL, &view));
    OK(mneme_push(items, MNEME_MODE_ASSIGN, &key, 1, row, sizeof row, NULL, NULL));
    pulls();
    OK(mneme_pull_async(words, keys, KEYS, rows, BYTES, NULL, NULL, NULL, &job));
    for (int child = 0; child < 3; child++) {
        if (fork() != 0) continue;
        alarm(240);
        FAILS(FORKED, "connect again", mneme_pull(words, keys, KEYS, rows, BYTES, NULL, NULL));
        FAILS(FORKED, "connect again", mneme_job_wait(job));
        OK(mneme_flush(client, NULL));
        check_view(view, "words.raw");
        mneme_view_close(view);
        mneme_job_close(job);
        close_all();
        open_all();
        pulls();
        /* Children with the same random session would be taken for one, and count once. */
        OK(mneme_push(items, MNEME_MODE_ADD, &key, 1, row, sizeof row, NULL, NULL));
        close_all();
        exit(0);
    }
    for (int child = 0, status; child < 3; child++) CHECK(wait(&status) > 0 && status == 0);
    OK(mneme_job_wait(job));
    mneme_job_close(job);
    CHECK(item(key) == 4);
    close_all();
    check_view(view, "words.raw");
    mneme_view_close(view);
}

/* As the destructor of a C++ global does, after the thread's locals are gone. */
static void flush_and_close(void) {
    OK(mneme_flush(client, NULL));
    close_all();
}

void close_at_exit(void) {
    pulls();
    atexit(flush_and_close);
    exit(0);
}

/* Children exit with background pushes: many that succeed, or one that fails. */
void pushes_at_exit(void) {
    uint64_t key = 301;
    float row[DIM] = {0};
    OK(mneme_push(items, MNEME_MODE_ASSIGN, &key, 1, row, sizeof row, NULL, NULL));
    for (int fails = 0, status; fails < 2; fails++) {
        if (fork() == 0) {
            open_all();
            row[0] = fails ? NAN : 1;
            close(STDERR_FILENO);
            for (int i = 0; i < (fails ? 1 : 50); i++)
                OK(mneme_push_async(items, MNEME_MODE_ADD, &key, 1, row, sizeof row, NULL));
            exit(0);
        }
        CHECK(wait(&status) > 0 && WIFEXITED(status) && WEXITSTATUS(status) == 120 * fails);
        CHECK(item(key) == 50);
    }
}

/* The buffers are never written, so they take no memory. */
void too_large(void) {
    size_t count = 1 << 28, bytes = count * DIM * sizeof(float);
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    uint64_t *many = mmap(NULL, count * sizeof *many, PROT_READ, flags, -1, 0);
    float *rows = mmap(NULL, bytes, PROT_READ | PROT_WRITE, flags, -1, 0);
    mneme_job *job;
    unsigned long pages;
    FILE *statm = fopen("/proc/self/statm", "r");
    CHECK(many != MAP_FAILED && rows != MAP_FAILED && fscanf(statm, "%lu", &pages) == 1);
    struct rlimit limit = {pages * getpagesize() + (1 << 30), RLIM_INFINITY};
    CHECK(!setrlimit(RLIMIT_AS, &limit));
    FAILS(LIMIT, "alloc", mneme_pull(items, many, count, rows, bytes, NULL, NULL));
    FAILS(LIMIT, "alloc", mneme_pull_f32(words, many, count, rows, count * DIM, NULL, NULL));
    FAILS(LIMIT, "alloc",
          mneme_pull_async(items, many, count, rows, bytes, NULL, NULL, NULL, &job));
    FAILS(LIMIT, "alloc", mneme_push(items, MNEME_MODE_ADD, many, count, rows, bytes, NULL, NULL));
    FAILS(LIMIT, "alloc", mneme_push_async(items, MNEME_MODE_ADD, many, count, rows, bytes, NULL));
    pulls();
}

/* tokio panics when it is entered there, which shows that the installed library can unwind. */
static void open_too_late(void) {
    mneme_table *table;
    close(STDERR_FILENO);
    FAILS(OTHER, "internal error", mneme_table_open(client, "words", &table));
    _exit(0);
}

void panics(void) {
    atexit(open_too_late);
    exit(1);
}

static __thread size_t allocated;

#ifndef __SANITIZE_ADDRESS__
void *__libc_malloc(size_t), *__libc_calloc(size_t, size_t);
void *__libc_realloc(void *, size_t), *__libc_memalign(size_t, size_t);

void *malloc(size_t bytes) { return allocated++, __libc_malloc(bytes); }
void *calloc(size_t count, size_t bytes) { return allocated++, __libc_calloc(count, bytes); }
void *realloc(void *old, size_t bytes) { return allocated++, __libc_realloc(old, bytes); }
int posix_memalign(void **out, size_t alignment, size_t bytes) {
    allocated++;
    return (*out = __libc_memalign(alignment, bytes)) ? 0 : ENOMEM;
}
#endif

/* Now and then a pull renews a lease or serves the links, so look for a long run without that. */
void allocations(void) {
    CHECK(allocated > 0); /* the library's allocations are counted */
    float rows[KEYS * DIM];
    uint8_t statuses[KEYS];
    for (int round = 0, run = 0; run < 20; round++) {
        CHECK(round < 5000);
        size_t before = allocated, count = round % 2 ? 48 : KEYS;
        OK(mneme_pull(words, keys, count, rows, sizeof rows, statuses, NULL));
        OK(mneme_pull_f32(words, keys, count, rows, KEYS * DIM, NULL, NULL));
        run = allocated == before ? run + 1 : 0;
    }
}
