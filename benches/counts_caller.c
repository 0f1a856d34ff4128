/* The C client of counts.py. For each line `VERB PREFIX TABLES ROWS CALLS DEADLINE_US` on stdin it
 * makes the calls to the tables PREFIX0, PREFIX1 and so on, and then writes one byte.
 *
 * VERB is `push`, `pull`, `expired` for a pull that must miss its deadline in every table, or
 * `refused` for one that an overload must refuse. */
#include <mneme.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <valgrind/callgrind.h>

enum { TABLES_MAX = 26, PREFIXES_MAX = 4, ROWS_MAX = 1024, ROW_BYTES = 16, NAME = 32 };
/* The keys of a dense table, and the first of them, which pushes give a row in a hashed one. */
enum { KEYS = 2048, PUSHED_KEYS = 48 };
/* The values in a row of the tables with the prefix `dense`, which only get pushes. */
enum { DENSE_DIM = 32 };

/* The tables with one prefix. */
struct family {
    char prefix[NAME];
    mneme_table *tables[TABLES_MAX];
    unsigned open;
    /* The keys that have rows, repeated, so that a pull may begin at any of the first `period`. */
    uint64_t keys[KEYS + TABLES_MAX + ROWS_MAX];
    unsigned period, next;
};

static void check(int code) {
    if (code == MNEME_OK) return;
    fprintf(stderr, "%s\n", mneme_error_message());
    exit(1);
}

static struct family *open_once(mneme_client *client, const char *prefix, unsigned tables) {
    static struct family all[PREFIXES_MAX];
    struct family *own = all;
    while (own->open && strcmp(own->prefix, prefix) != 0)
        if (++own == all + PREFIXES_MAX) abort();
    if (!own->open) {
        strcpy(own->prefix, prefix);
        own->period = strcmp(prefix, "hashed") == 0 ? PUSHED_KEYS : KEYS;
        for (unsigned at = 0; at < sizeof own->keys / sizeof *own->keys; at++)
            own->keys[at] = at % own->period * 1237 % KEYS;
    }
    for (; own->open < tables; own->open++) {
        char name[NAME];
        snprintf(name, sizeof name, "%s%u", prefix, own->open);
        check(mneme_table_open(client, name, &own->tables[own->open]));
    }
    return own;
}

static void push(const struct family *own, unsigned tables, unsigned rows) {
    static float zeros[ROWS_MAX * ROW_BYTES / sizeof(float)];
    for (unsigned at = 0; at < tables; at++)
        check(mneme_push(own->tables[at], MNEME_MODE_GRADIENT, own->keys, rows, zeros,
                         rows * ROW_BYTES, NULL, NULL));
}

static void expire(const mneme_table_pull *pulls, unsigned tables) {
    int codes[TABLES_MAX];
    mneme_pull_many(pulls, tables, codes);
    for (unsigned at = 0; at < tables; at++) {
        if (codes[at] == MNEME_ERROR_DEADLINE) continue;
        fprintf(stderr, "table %u has the code %d, not that of a deadline\n", at, codes[at]);
        exit(1);
    }
}

/* Lets pulls miss their deadline between others that are answered, until `calls` in a row are
 * refused. Only those are counted. */
static void be_refused(const mneme_table_pull *pulls, unsigned tables, unsigned calls) {
    static int is_counting = 1;
    if (is_counting) CALLGRIND_TOGGLE_COLLECT;
    is_counting = 0;
    mneme_table_pull patient[TABLES_MAX];
    for (unsigned at = 0; at < tables; at++) patient[at] = pulls[at], patient[at].options = NULL;
    for (unsigned tries = 0, refused = 0; refused < calls; tries++) {
        if (tries == 10000) fputs("no overload has begun\n", stderr), exit(1);
        for (int late = 0; late < 4; late++) expire(pulls, tables);
        CALLGRIND_ZERO_STATS;
        check(mneme_pull_many(patient, tables, NULL));
        for (refused = 0; refused < calls; refused++) {
            int codes[TABLES_MAX];
            CALLGRIND_TOGGLE_COLLECT;
            mneme_pull_many(pulls, tables, codes);
            CALLGRIND_TOGGLE_COLLECT;
            if (!strstr(mneme_error_message(), "overloaded")) break;
        }
    }
}

int main(void) {
    static _Alignas(64) char pulled[TABLES_MAX][ROWS_MAX * ROW_BYTES];
    static float gradients[ROWS_MAX * DENSE_DIM];
    for (int at = 0; at < ROWS_MAX * DENSE_DIM; at++) gradients[at] = (at % 200 - 99.5f) / 1000;
    mneme_client *client;
    check(mneme_connect(NULL, &client));

    char verb[16], prefix[16];
    unsigned tables, rows, calls, us;
    while (scanf("%15s %15s %u %u %u %u", verb, prefix, &tables, &rows, &calls, &us) == 6) {
        if (tables == 0 || tables > TABLES_MAX || rows > ROWS_MAX) return 2;
        struct family *own = open_once(client, prefix, tables);
        int is_push = strcmp(verb, "push") == 0, is_expired = strcmp(verb, "expired") == 0;
        int is_dense = strcmp(prefix, "dense") == 0;
        size_t bytes = rows * ROW_BYTES;
        mneme_pull_options timed = {.size = sizeof timed, .deadline_us = us};
        const mneme_pull_options *options = us ? &timed : NULL;
        mneme_table_pull pulls[TABLES_MAX];
        for (unsigned at = 0; at < tables; at++)
            pulls[at] =
                (mneme_table_pull){own->tables[at], NULL, rows, pulled[at], bytes, NULL, options};
        while (calls--) {
            /* Each pull begins one key later than the last, and each table one later again. */
            own->next = (own->next + 1) % own->period;
            const uint64_t *keys = own->keys + own->next;
            for (unsigned at = 0; at < tables; at++) pulls[at].keys = keys + at;
            if (is_push && is_dense)
                check(mneme_push(own->tables[0], MNEME_MODE_GRADIENT, keys, rows, gradients,
                                 rows * DENSE_DIM * sizeof(float), NULL, NULL));
            else if (is_push)
                push(own, tables, rows);
            else if (is_expired)
                expire(pulls, tables);
            else if (strcmp(verb, "refused") == 0)
                be_refused(pulls, tables, calls + 1), calls = 0;
            else if (tables == 1)
                check(mneme_pull(own->tables[0], keys, rows, pulled[0], bytes, NULL, options));
            else
                check(mneme_pull_many(pulls, tables, NULL));
        }
        putchar('.');
        fflush(stdout);
    }
}
