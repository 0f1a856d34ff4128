/* Every kind of call gets the bits that Rust gets. */
#include "scenarios.h"

#include <math.h>

static void pull_words(const char *raw, const char *f32) {
    uint8_t rows[BYTES + 2], statuses[KEYS] = {0};
    float values[KEYS * DIM];
    /* Raw rows need no alignment, and spare room is left alone. */
    memset(rows, 7, sizeof rows);
    OK(mneme_pull(words, keys, KEYS, rows + 1, BYTES + 1, statuses, NULL));
    CHECK(equals(raw, rows + 1, BYTES) && rows[0] == 7 && rows[BYTES + 1] == 7);
    CHECK(all_are(MNEME_STATUS_FOUND, statuses, KEYS));
    memset(rows, 0, sizeof rows);
    memset(statuses, 0, KEYS);
    OK(mneme_pull(words, keys, 48, rows, BYTES, statuses, NULL));
    CHECK(equals(raw, rows, 48 * ROW_BYTES) && all_are(MNEME_STATUS_FOUND, statuses, 48));
    OK(mneme_pull_f32(words, keys, KEYS, values, KEYS * DIM, NULL, NULL));
    CHECK(equals(f32, values, sizeof values));

    uint32_t word = 99;
    memset(values, 0, sizeof values);
    OK(mneme_pull_async(words, keys, KEYS, values, sizeof values, NULL,
                        WITH(pull_options, .flags = MNEME_PULL_F32),
                        WITH(completion, .word = &word), NULL));
    CHECK(wait_for(&word) == MNEME_DONE);
    CHECK(equals(f32, values, sizeof values));
}

static void pull_quantized(void) {
    mneme_table *small;
    OK(mneme_table_open(client, "small", &small));
    mneme_table_info info = {.size = sizeof info};
    OK(mneme_table_get_info(small, &info));
    CHECK(info.dim == DIM && info.row_bytes == DIM / 2 + 4 && info.planes == 3);
    float values[KEYS * DIM];
    OK(mneme_pull_f32(small, keys, KEYS, values, KEYS * DIM, NULL, NULL));
    CHECK(equals("small.f32", values, sizeof values));
    mneme_table_close(small);
}

static void pull_from_any_copy(void) {
    mneme_table *any;
    uint8_t rows[BYTES];
    CHECK(mneme_table_with_max_staleness(words, 10, &any) == MNEME_ERROR_INVALID);
    OK(mneme_table_with_max_staleness(words, 10000000, &any));
    OK(mneme_pull(any, keys, KEYS, rows, BYTES, NULL, NULL));
    CHECK(equals("words.raw", rows, BYTES));
    mneme_table_close(any);
}

void pulls(void) {
    pull_from_any_copy();
    pull_quantized();
    for (int i = 0; i < 3; i++) pull_words("words.raw", "words.f32");
    OK(mneme_pull_f32(words, NULL, 0, NULL, 0, NULL, NULL));

    uint8_t rows[BYTES], statuses[KEYS], status;
    float values[KEYS * DIM], row[DIM], unused[DIM];
    uint64_t absent = ROWS;
    mneme_table_pull many[] = {
        {words, keys, KEYS, rows, BYTES, NULL, NULL},
        {words, &absent, 1, unused, sizeof unused, NULL, NULL},
        {NULL, NULL, 0, NULL, 0, NULL, NULL},
        {items, &absent, 1, row, sizeof row, &status, NULL},
        {words, keys, KEYS, values, sizeof values, NULL, WITH(pull_options, .flags = MNEME_PULL_F32)},
    };
    int codes[5], expected[5] = {MNEME_OK, MNEME_ERROR_OUT_OF_RANGE, MNEME_ERROR_INVALID};
    FAILS(OUT_OF_RANGE, "pulls[1]", mneme_pull_many(many, 5, codes));
    CHECK(memcmp(codes, expected, sizeof codes) == 0);
    CHECK(equals("words.raw", rows, BYTES) && equals("words.f32", values, sizeof values));
    CHECK(status == MNEME_STATUS_DEFAULT && row[0] == 9);

    memset(rows, 0, BYTES);
    OK(mneme_pull(words, keys, KEYS, rows, BYTES, statuses,
                  WITH(pull_options, .flags = MNEME_PULL_PARTIAL)));
    CHECK(equals("words.raw", rows, BYTES) && all_are(MNEME_STATUS_FOUND, statuses, KEYS));
}

void shapes(void) {
    mneme_table_info info = {.size = sizeof info};
    OK(mneme_table_get_info(words, &info));
    CHECK(info.dim == DIM && info.row_bytes == ROW_BYTES && info.rows == ROWS);
    CHECK(info.is_dense && info.is_sealed && info.generation == 1);

    mneme_table *table;
    mneme_plane_info plane = {.size = sizeof plane};
    OK(mneme_table_open(client, "planes", &table));
    OK(mneme_table_get_info(table, &info));
    CHECK(info.planes == 2 && info.dim == 5 && !info.is_dense && !info.is_sealed);
    OK(mneme_table_get_plane(table, 1, &plane));
    CHECK(plane.dtype == MNEME_DTYPE_U8 && plane.width == 3 && plane.offset_bytes == 4);
    CHECK(strcmp(plane.name, "b") == 0);
    uint8_t stored[] = {0x80, 0x3f, 0x00, 0x40, 3, 4, 5};
    float row[DIM];
    OK(mneme_push(table, MNEME_MODE_ASSIGN_RAW, keys, 1, stored, sizeof stored, NULL, NULL));
    OK(mneme_pull_f32(table, keys, 1, row, DIM, NULL, NULL));
    for (int i = 0; i < 5; i++) CHECK(row[i] == i + 1);
    mneme_table_close(table);

    uint64_t key;
    OK(mneme_table_open(client, "named", &table));
    OK(mneme_string_key("apples", 5, &key));
    OK(mneme_pull_f32(table, &key, 1, row, DIM, NULL, NULL));
    CHECK(row[0] == 3);
    FAILS(INVALID, "string", mneme_push(table, MNEME_MODE_ADD, &key, 1, row, sizeof row, NULL, NULL));
    FAILS(INVALID, "string", mneme_pull_f32(table, keys, 1, row, DIM, NULL,
                                            WITH(pull_options, .missing = MNEME_MISSING_INIT)));
    mneme_table_close(table);
}

void pushes(void) {
    uint64_t key = 100;
    float row[DIM] = {4};
    OK(mneme_push(items, MNEME_MODE_ASSIGN, &key, 1, row, sizeof row, NULL, NULL));
    OK(mneme_push(items, MNEME_MODE_ADD, &key, 1, row, sizeof row, NULL, NULL));
    OK(mneme_push(items, MNEME_MODE_GRADIENT, &key, 1, row, sizeof row, NULL, NULL));
    OK(mneme_push(items, MNEME_MODE_GRADIENT, &key, 1, row, sizeof row,
                  WITH(push_options, .flags = MNEME_PUSH_LR, .lr = 0.25), NULL));
    CHECK(item(key) == 4 + 4 - 2 - 1);

    /* More than fit in flight. They keep their order, and a blocking push comes after them. */
    for (row[0] = 1; row[0] < 80; row[0]++) {
        OK(mneme_push_async(items, MNEME_MODE_ASSIGN, &key, 1, row, sizeof row, NULL));
    }
    OK(mneme_push(items, MNEME_MODE_ADD, &key, 1, row, sizeof row, NULL, NULL));
    CHECK(item(key) == 79 + 80);

    /* Failures are not lost, and do not pile up without a bound. */
    int failures = 0;
    row[0] = NAN;
    while (!mneme_push_async(items, MNEME_MODE_ADD, &key, 1, row, sizeof row, NULL)) failures++;
    CHECK(failures >= 64 && strstr(mneme_error_message(), "mneme_flush"));
    FAILS(NOT_FINITE, "items", mneme_flush(client, NULL));
    while (--failures) FAILS(NOT_FINITE, "100", mneme_flush(client, NULL));
    OK(mneme_flush(client, NULL));

    /* Closing waits for a push. */
    OK(mneme_push_async(items, MNEME_MODE_DELETE, &key, 1, NULL, 0, NULL));
    close_all();
    open_all();
    mneme_pull_options *options = WITH(pull_options, .missing = MNEME_MISSING_ERROR);
    FAILS(MISSING_KEYS, "100", mneme_pull_f32(items, &key, 1, row, DIM, NULL, options));
    options->missing = MNEME_MISSING_INIT;
    OK(mneme_pull_f32(items, &key, 1, row, DIM, NULL, options));
    CHECK(item(key) == 0);
}

static void look_up(const char *name, const mneme_engram_options *options, const int64_t *tokens) {
    mneme_table *table;
    mneme_engram *engram;
    OK(mneme_table_open(client, name, &table));
    OK(mneme_engram_open(table, options, &engram));
    mneme_table_close(table);
    mneme_text texts[] = {{tokens, 2, 0}, {tokens, 3, 2}};
    uint64_t ids[2 * 3 * 4];
    float rows[2][3 * 4 * 8], layer[3 * 4 * 8];
    OK(mneme_engram_row_ids(engram, texts, 2, MNEME_ALL_LAYERS, ids, 24));
    OK(mneme_engram_lookup(engram, texts, 2, MNEME_ALL_LAYERS, rows, sizeof rows, NULL));
    CHECK(equals("memory.ids", ids, sizeof ids) && equals("memory.raw", rows, sizeof rows));
    mneme_job *job;
    OK(mneme_engram_prefetch(engram, texts, 2, 14, layer, sizeof layer, NULL, NULL, &job));
    mneme_engram_close(engram);
    OK(mneme_job_wait(job));
    mneme_job_close(job);
    CHECK(memcmp(layer, rows[1], sizeof layer) == 0);
}

void engrams(void) {
    int64_t tokens[] = {5, 9, 7}, unmapped[] = {994, 990, 992}, map[1000];
    for (int i = 0; i < 1000; i++) map[i] = 999 - i;
    look_up("memory", NULL, tokens);
    look_up("mapped", WITH(engram_options, .flags = MNEME_ENGRAM_COMPRESSED), tokens);
    look_up("mapped", WITH(engram_options, .vocabulary_map = map, .vocabulary_count = 1000), unmapped);
}

void caches(void) {
    static uint8_t value[200000], back[2][sizeof value];
    for (size_t i = 0; i < sizeof value; i++) value[i] = i % 251;
    mneme_cache *cache;
    OK(mneme_cache_open(client, "blocks", "{}", &cache));
    close_all();
    mneme_bytes names[] = {{"a\0a", 3}, {"a\0b", 3}};
    mneme_bytes parts[] = {{value, 7}, {value + 7, sizeof value - 7}};
    mneme_buffer buffers[] = {{back[0], sizeof value}, {back[1], sizeof value}};
    uint8_t found[2];
    int64_t lengths[2];
    CHECK(!mneme_cache_put(cache, names, 1, parts, 2, found, 0) && found[0]);
    OK(mneme_cache_get(cache, names, 2, buffers, 1, lengths, 0));
    CHECK(lengths[0] == sizeof value && lengths[1] == -1 && !memcmp(back, value, sizeof value));
    buffers[0].length--;
    CHECK(!mneme_cache_get(cache, names, 1, buffers, 1, lengths, 0) && lengths[0] == -1);
    CHECK(!mneme_cache_exists(cache, names, 2, found, 0) && found[0] && !found[1]);
    CHECK(!mneme_cache_touch(cache, names, 2, found, 0) && found[0] && !found[1]);
    CHECK(!mneme_cache_delete(cache, names, 2, found, 0) && found[0] && !found[1]);
    CHECK(!mneme_cache_exists(cache, names, 1, found, 0) && !found[0]);
    mneme_cache_close(cache);
}

/* Every pull has one whole version. */
static void *pull_until_published(void *unused) {
    for (uint8_t rows[BYTES];; usleep(10000)) {
        OK(mneme_pull(words, keys, KEYS, rows, BYTES, NULL, NULL));
        if (equals("next.raw", rows, BYTES)) return unused;
        CHECK(equals("words.raw", rows, BYTES));
    }
}

void changes(void) {
    mneme_view *view = NULL;
    OK(mneme_view_open(words, 0, &view));
    pull_words("words.raw", "words.f32");
    pthread_t reader;
    CHECK(pthread_create(&reader, NULL, pull_until_published, NULL) == 0);
    ask("publish");
    pthread_join(reader, NULL);
    pull_words("next.raw", "next.f32");
    check_view(view, "words.raw");
    mneme_view_close(view);

    float ones[48 * DIM];
    for (int i = 0; i < 48 * DIM; i++) ones[i] = 1;
    for (int round = 0; round < 10; round++) {
        OK(mneme_push_async(items, MNEME_MODE_ADD, keys, 48, ones, sizeof ones, NULL));
        if (round == 5) ask("kill");
        pull_words("next.raw", "next.f32");
        OK(mneme_push(items, MNEME_MODE_ADD, keys, 48, ones, sizeof ones, NULL, NULL));
    }
    OK(mneme_flush(client, NULL));
}

/* Pulls the table "words" of the current version, and returns that version's number. */
static uint64_t pull_version(const mneme_bundle *bundle) {
    mneme_bundle_version *version;
    mneme_bundle_version_info info = {.size = sizeof info};
    mneme_table *table;
    uint8_t rows[BYTES];
    OK(mneme_bundle_current(bundle, &version));
    OK(mneme_bundle_version_get_info(version, &info));
    CHECK(info.tables == 1 && !strcmp(info.note, info.number == 1 ? "first" : ""));
    FAILS(NO_TABLE, "it has words", mneme_bundle_version_table(version, "wrods", &table));
    OK(mneme_bundle_version_table(version, "words", &table));
    mneme_bundle_version_close(version);
    OK(mneme_pull(table, keys, KEYS, rows, BYTES, NULL, NULL));
    CHECK(equals(info.number == 1 ? "ranker.1.words.raw" : "ranker.2.words.raw", rows, BYTES));
    mneme_table_close(table);
    return info.number;
}

void bundles(void) {
    mneme_bundle *live, *pinned;
    FAILS(NO_TABLE, "canary", mneme_bundle_open(client, "ranker@canary", &live));
    OK(mneme_bundle_open(client, "ranker@live", &live));
    OK(mneme_bundle_open(client, "ranker@1", &pinned));
    close_all();
    CHECK(pull_version(live) == 1);
    ask("label");
    while (pull_version(live) != 2) usleep(10000);
    CHECK(pull_version(pinned) == 1);
    mneme_bundle_close(live);
    mneme_bundle_close(pinned);
}
