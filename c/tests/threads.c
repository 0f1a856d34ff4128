/* Threads that share one client, as those of a ranking server do. */
#include "scenarios.h"

#include <signal.h>

enum { THREADS = 16, COUNT = 48, CALLS_BETWEEN_EVENTS = 600 };

static uint8_t versions[2][KEYS][ROW_BYTES];
static uint32_t served, is_over;

/* All rows are those of their keys, and of one version. */
static void check_rows(const void *rows, size_t first, size_t count) {
    CHECK(!memcmp(rows, versions[0][first], count * ROW_BYTES) ||
          !memcmp(rows, versions[1][first], count * ROW_BYTES));
}

static void *keep_calling(void *argument) {
    unsigned seed = (uintptr_t)argument;
    uint8_t rows[3][COUNT * ROW_BYTES], *abandoned = rows[2];
    memset(rows, 0x5a, sizeof rows);
    while (!__atomic_load_n(&is_over, __ATOMIC_RELAXED)) {
        size_t first = rand_r(&seed) % (KEYS - COUNT), count = 1 + rand_r(&seed) % COUNT;
        mneme_pull_options *hasty = WITH(pull_options, .deadline_us = 1 + rand_r(&seed) % 20000);
        mneme_table_pull both[] = {{words, keys + first, count, rows[0], sizeof *rows, NULL, NULL},
                                   {words, keys + first, 1, rows[1], sizeof *rows, NULL, NULL}};
        OK(mneme_pull_many(both, 2, NULL));
        check_rows(rows[0], first, count);
        check_rows(rows[1], first, 1);
        __atomic_add_fetch(&served, 1, __ATOMIC_RELAXED);

        /* No answer has reached the buffer of a pull that timed out or was cancelled. */
        CHECK(all_are(0x5a, abandoned, sizeof *rows));
        mneme_job *job = NULL;
        int code;
        if (rand_r(&seed) % 2) {
            code = mneme_pull(words, keys + first, count, abandoned, sizeof *rows, NULL, hasty);
        } else {
            OK(mneme_pull_async(words, keys + first, count, abandoned, sizeof *rows, NULL, NULL,
                                NULL, &job));
            usleep(hasty->deadline_us / 8);
            code = mneme_job_cancel(job);
        }
        mneme_job_close(job);
        if (code == MNEME_OK) check_rows(abandoned, first, count);
        memset(abandoned, 0x5a, sizeof *rows);
    }
    return NULL;
}

static void ignore(int number) { (void)number; }

void crowd(void) {
    for (int i = 0; i < 2; i++) {
        FILE *in = fopen(i ? "next.raw" : "words.raw", "rb");
        CHECK(in && fread(versions[i], BYTES, 1, in) == 1 && !fclose(in));
    }
    sigaction(SIGUSR1, &(struct sigaction){.sa_handler = ignore}, NULL);
    pthread_t threads[THREADS];
    for (uintptr_t i = 0; i < THREADS; i++) {
        CHECK(!pthread_create(&threads[i], NULL, keep_calling, (void *)i));
    }
    const char *events[] = {"publish", "rollback", "publish", "kill", "restart", "kill", NULL};
    for (size_t at = 0; at < sizeof events / sizeof *events; at++) {
        __atomic_store_n(&served, 0, __ATOMIC_RELAXED);
        for (int i = 0; __atomic_load_n(&served, __ATOMIC_RELAXED) < CALLS_BETWEEN_EVENTS; i++) {
            pthread_kill(threads[i % THREADS], SIGUSR1);
            usleep(200);
        }
        if (events[at]) ask(events[at]);
    }
    __atomic_store_n(&is_over, 1, __ATOMIC_RELAXED);
    for (int i = 0; i < THREADS; i++) pthread_join(threads[i], NULL);
}

static void *pull_and_push(void *unused) {
    static uint8_t rows[BYTES];
    uint64_t key = 4242;
    float row[DIM] = {7};
    for (int round = 0; round < 3; round++) {
        mneme_table_pull pull = {words, keys, KEYS, rows, BYTES, NULL, NULL};
        OK(mneme_pull_many(&pull, 1, NULL));
        OK(mneme_push(items, MNEME_MODE_ASSIGN, &key, 1, row, sizeof row, NULL, NULL));
        CHECK(item(key) == 7 && equals("words.raw", rows, BYTES));
    }
    return unused;
}

/* The first calls also connect to the nodes. */
void small_stack(void) {
    pthread_attr_t small;
    pthread_t thread;
    size_t bytes = strtoul(getenv("STACK_KIB"), NULL, 10) << 10;
    CHECK(!pthread_attr_init(&small) && !pthread_attr_setstacksize(&small, bytes));
    CHECK(!pthread_create(&thread, &small, pull_and_push, NULL) && !pthread_join(thread, NULL));
}
