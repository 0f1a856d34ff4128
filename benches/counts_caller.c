/* The C client of counts.py. For each line `pull|push PREFIX TABLES ROWS CALLS` on stdin it makes
 * the calls to the tables PREFIX0, PREFIX1 and so on, and then writes one byte. */
#include <mneme.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { TABLES_MAX = 26, OPEN_MAX = 64, ROWS_MAX = 1024, ROW_BYTES = 16, KEYS = 2048, NAME = 32 };

static void check(int code) {
    if (code == MNEME_OK) return;
    fprintf(stderr, "%s\n", mneme_error_message());
    exit(1);
}

static mneme_table *open_once(mneme_client *client, const char *name) {
    static char names[OPEN_MAX][NAME];
    static mneme_table *tables[OPEN_MAX];
    for (int at = 0; at < OPEN_MAX; at++) {
        if (!tables[at]) check(mneme_table_open(client, strcpy(names[at], name), &tables[at]));
        if (strcmp(names[at], name) == 0) return tables[at];
    }
    abort();
}

int main(void) {
    static uint64_t keys[ROWS_MAX];
    static float zeros[ROWS_MAX * ROW_BYTES / sizeof(float)];
    static _Alignas(64) char pulled[TABLES_MAX][ROWS_MAX * ROW_BYTES];
    for (int at = 0; at < ROWS_MAX; at++) keys[at] = at * 1237 % KEYS;
    mneme_client *client;
    check(mneme_connect(NULL, &client));

    char verb[16], prefix[16], name[NAME];
    unsigned tables, rows, calls;
    while (scanf("%15s %15s %u %u %u", verb, prefix, &tables, &rows, &calls) == 5) {
        if (tables == 0 || tables > TABLES_MAX || rows > ROWS_MAX) return 2;
        size_t bytes = rows * ROW_BYTES;
        mneme_table_pull pulls[TABLES_MAX];
        for (unsigned at = 0; at < tables; at++) {
            snprintf(name, sizeof name, "%s%u", prefix, at);
            mneme_table *table = open_once(client, name);
            pulls[at] = (mneme_table_pull){table, keys, rows, pulled[at], bytes, NULL, NULL};
        }
        const mneme_table *first = pulls[0].table;
        int is_push = strcmp(verb, "push") == 0;
        while (calls--) {
            if (is_push)
                check(mneme_push(first, MNEME_MODE_GRADIENT, keys, rows, zeros, bytes, NULL, NULL));
            else if (tables == 1)
                check(mneme_pull(first, keys, rows, pulled[0], bytes, NULL, NULL));
            else
                check(mneme_pull_many(pulls, tables, NULL));
        }
        putchar('.');
        fflush(stdout);
    }
}
