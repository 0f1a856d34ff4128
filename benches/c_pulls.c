/* The C side of src/bin/c_pulls.rs. For each number on stdin, it pulls for that many milliseconds
 * and prints its rows per second.
 * usage: c_pulls local|tcp BATCH */
#include <mneme.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

enum { ROWS = 1 << 18, ROW_BYTES = 264, PULLS_PER_CLOCK = 16, PAGE_BYTES = 4096 };

static void check(int code) {
    if (code == MNEME_OK) return;
    fprintf(stderr, "%s\n", mneme_error_message());
    exit(1);
}

static double now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1e3 + now.tv_nsec / 1e6;
}

static double rows_per_second(const mneme_table *table, size_t batch, double turn_ms) {
    static uint64_t keys[ROWS];
    for (uint64_t at = 0; at < ROWS; at++) keys[at] = at * 2654435761u % ROWS;
    uint8_t *rows = aligned_alloc(PAGE_BYTES, batch * ROW_BYTES), *statuses = malloc(batch);
    size_t pulls = 0, at = 0;
    double begun = now_ms();
    for (; now_ms() - begun < turn_ms; pulls += PULLS_PER_CLOCK) {
        for (int i = 0; i < PULLS_PER_CLOCK; i++, at += batch) {
            if (at + batch > ROWS) at = 0;
            check(mneme_pull(table, keys + at, batch, rows, batch * ROW_BYTES, statuses, NULL));
        }
    }
    double rate = pulls * batch * 1e3 / (now_ms() - begun);
    free(rows);
    free(statuses);
    return rate;
}

int main(int argc, char **argv) {
    if (argc != 3) return 2;
    mneme_connect_options options = {.size = sizeof options};
    options.path = strcmp(argv[1], "tcp") == 0 ? MNEME_PATH_TCP : MNEME_PATH_LOCAL;
    mneme_client *client;
    mneme_table *table;
    check(mneme_connect(&options, &client));
    check(mneme_table_open(client, "rows", &table));
    for (double turn_ms; scanf("%lf", &turn_ms) == 1; fflush(stdout)) {
        printf("%f\n", rows_per_second(table, atoi(argv[2]), turn_ms));
    }
    mneme_table_close(table);
    mneme_client_close(client);
}
