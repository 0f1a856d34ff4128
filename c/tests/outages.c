/* Background pushes while the nodes or the catalogue are silent. */
#include "scenarios.h"

#include <time.h>

enum { PUSHES_MAX = 64, BRIEF_US = 200000 };

static const uint64_t key = 400;

static int push(mneme_table *table, uint64_t deadline_us, mneme_failed_push **failed) {
    return mneme_push(table, MNEME_MODE_DELETE, &key, 1, NULL, 0,
                      WITH(push_options, .deadline_us = deadline_us), failed);
}

static int push_async(mneme_table *table, uint64_t deadline_us) {
    return mneme_push_async(table, MNEME_MODE_DELETE, &key, 1, NULL, 0,
                            WITH(push_options, .deadline_us = deadline_us));
}

static void warm_up(mneme_table *table) {
    OK(push_async(table, 0));
    OK(push(table, 0, NULL));
}

static mneme_failed_push *kept;

/* Gives failures up in every way. Two are left for the last close, so the status is 120. */
static void give_up(void) {
    mneme_failed_push_close(kept);
    CHECK(mneme_flush(client, NULL));
    CHECK(mneme_flush(client, &kept) && kept);
    mneme_failed_push_close(kept);
    close_all();
}

void failures_at_exit(void) {
    warm_up(items);
    ask("pause");
    for (int i = 0; i < 4; i++) OK(push_async(items, BRIEF_US));
    CHECK(push(items, BRIEF_US, &kept) && kept);
    ask("resume");
    atexit(give_up);
    exit(0);
}

void stalled_table(void) {
    mneme_table *other;
    OK(mneme_table_open(client, "planes", &other));
    warm_up(items);
    warm_up(other);
    ask("pause");
    for (int i = 0; i < PUSHES_MAX; i++) OK(push_async(items, 0));
    CHECK(push(other, BRIEF_US, NULL));
    OK(push_async(other, 0));
    ask("resume");
    OK(mneme_flush(client, NULL)); /* so neither call has waited for the end of those pushes */
    mneme_table_close(other);
}

static int64_t now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

/* The last push waits for room, and then has its whole deadline. */
void queued_push(void) {
    warm_up(items);
    ask("pause");
    int64_t start = now_us();
    for (int i = 0; i < PUSHES_MAX; i++) OK(push_async(items, BRIEF_US));
    /* On a slow machine all have failed by now, and a flush has to come first. */
    while (push_async(items, BRIEF_US)) CHECK(mneme_flush(client, NULL));
    while (mneme_flush(client, NULL)) CHECK(!!strstr(mneme_error_message(), "items"));
    CHECK(now_us() - start >= 2 * BRIEF_US);
    ask("resume");
}

/* The first background call needs no map of its own, so a silent catalogue does not refuse it. */
void cold_push(void) {
    ask("pause");
    OK(push_async(items, 0));
    ask("resume");
    OK(mneme_flush(client, NULL));
}

void cold_client(void) {
    mneme_client *hasty;
    mneme_table *table;
    ask("pause");
    int code = mneme_connect(WITH(connect_options, .config_file = "brief.toml"), &hasty);
    FAILS(UNAVAILABLE, "catalogue", code ? code : mneme_table_open(hasty, "items", &table));
    ask("resume");
    mneme_client_close(hasty);
}

/* A failed call is logged without its key, and counted. */
void monitoring(void) {
    const uint64_t absent = 987654321;
    float row[DIM];
    char line[1024] = "", json[8192];
    uint32_t level;
    size_t needed;
    CHECK(mneme_pull_f32(items, &absent, 1, row, DIM, NULL,
                         WITH(pull_options, .missing = MNEME_MISSING_ERROR)));
    while (!strstr(line, "a pull failed table=\"items\"")) {
        OK(mneme_log_next(&level, line, sizeof line));
        CHECK(level != MNEME_LOG_NONE);
    }
    CHECK(level == MNEME_LOG_INFO && strstr(line, "MissingKeys") && !strstr(line, "987654321"));
    while (level != MNEME_LOG_NONE) OK(mneme_log_next(&level, line, 1));
    CHECK(!*line);
    FAILS(BUFFER_TOO_SMALL, "json", mneme_client_stats(client, json, 8, &needed));
    OK(mneme_client_stats(client, json, sizeof json, NULL));
    CHECK(needed == strlen(json) + 1 && strstr(json, "\"missing_keys\":1,\"failures\":1"));
}

/* Pulls miss their deadline between others that are answered, until a call is refused as a whole. */
void overloads(void) {
    uint8_t rows[2][ROW_BYTES];
    const mneme_pull_options *hurried = WITH(pull_options, .deadline_us = 1);
    mneme_table_pull many[] = {{words, keys, 1, rows[0], ROW_BYTES, NULL, hurried},
                               {words, keys, 1, rows[1], ROW_BYTES, NULL, hurried}};
    for (int tries = 0; !strstr(mneme_error_message(), "is overloaded"); tries++) {
        CHECK(tries < 20000);
        if (tries % 4 == 0) OK(mneme_pull(words, keys, 1, rows[0], ROW_BYTES, NULL, NULL));
        int codes[2] = {0};
        CHECK(mneme_pull_many(many, 2, codes) == MNEME_ERROR_DEADLINE);
        CHECK(codes[0] == MNEME_ERROR_DEADLINE && codes[1] == MNEME_ERROR_DEADLINE);
    }
}
