/* Null pointers, small buffers and unknown options give errors that name the argument. */
#include "scenarios.h"

#define INVALID(word, call) FAILS(INVALID, word, call)
#define TOO_SMALL(word, call) FAILS(BUFFER_TOO_SMALL, word, call)

static float out[KEYS];
static void *const odd = (char *)out + 1;

static void of_opening(void) {
    mneme_client *other = client;
    mneme_table *table = words;
    INVALID("`client`", mneme_connect(NULL, NULL));
    INVALID("`path`", mneme_connect(WITH(connect_options, .path = 6), &other));
    INVALID("not both", mneme_connect(WITH(connect_options, .config_file = "a", "b"), &other));
    FAILS(CONFIG, "no.toml", mneme_connect(WITH(connect_options, .config_file = "no.toml"), &other));
    FAILS(CONFIG, "hue", mneme_connect(WITH(connect_options, .config_text = "hue = 1"), &other));
    INVALID("`name`", mneme_table_open(client, NULL, &table));
    INVALID("UTF-8", mneme_table_open(client, "\xff", &table));
    INVALID("`table`", mneme_table_open(client, "words", NULL));
    FAILS(NO_TABLE, "tenant", mneme_table_open(client, "wrods", &table));
    INVALID("mneme_cache_open", mneme_table_open(client, "blocks", &table));
    CHECK(!other && !table);
    INVALID("`info`", mneme_table_get_info(words, NULL));
    INVALID("sizeof", mneme_table_get_info(words, &(mneme_table_info){0}));
    INVALID("plane 1", mneme_table_get_plane(words, 1, WITH(plane_info, .width = 0)));
    INVALID("`key`", mneme_string_key("a", 1, NULL));
}

static int pull_with(const mneme_pull_options *options) {
    return mneme_pull(words, keys, 1, out, sizeof out, NULL, options);
}

static int start_with(const mneme_completion *completion) {
    return mneme_pull_async(words, keys, 1, out, sizeof out, NULL, NULL, completion, NULL);
}

static void of_pulls(void) {
    INVALID("`keys`", mneme_pull(words, NULL, 1, out, sizeof out, NULL, NULL));
    INVALID("`rows`", mneme_pull(words, keys, 1, NULL, sizeof out, NULL, NULL));
    INVALID("aligned", mneme_pull(words, odd, 1, out + 8, 100, NULL, NULL));
    INVALID("aligned", mneme_pull_f32(words, keys, 1, odd, DIM, NULL, NULL));
    INVALID("aligned", mneme_pull(words, keys, 1, odd, 100, NULL,
                                  WITH(pull_options, .flags = MNEME_PULL_F32)));
    INVALID("count", mneme_pull(words, keys, SIZE_MAX, out, sizeof out, NULL, NULL));
    INVALID("count", mneme_pull(words, keys, SIZE_MAX / ROW_BYTES + 1, out, sizeof out, NULL, NULL));
    TOO_SMALL("40 B", mneme_pull(words, keys, 2, out, 39, NULL, NULL));
    TOO_SMALL("`values` has 9 elements", mneme_pull_f32(words, keys, 1, out, DIM - 1, NULL, NULL));
    INVALID("`flags`", pull_with(WITH(pull_options, .flags = 4)));
    INVALID("`missing`", pull_with(WITH(pull_options, .missing = 3)));
    INVALID("`reserved`", pull_with(WITH(pull_options, .reserved = 1)));
    INVALID("`statuses`", pull_with(WITH(pull_options, .flags = MNEME_PULL_PARTIAL)));
    INVALID("sizeof", pull_with(&(mneme_pull_options){0}));
    INVALID("sizeof", pull_with(&(mneme_pull_options){.size = UINT32_MAX}));
    INVALID("callback", start_with(NULL));
    INVALID("`word`", start_with(WITH(completion, .word = odd)));
    CHECK(all_are(0, out, sizeof out));
    OK(pull_with(WITH(pull_options, .deadline_us = UINT64_MAX)));

    /* The structs of a program that was built for a later release. */
    struct { mneme_pull_options known; uint64_t later; } options = {{.size = sizeof options}, 0};
    OK(pull_with(&options.known));
    options.later = 1;
    INVALID("upgrade", pull_with(&options.known));
    struct { mneme_table_info known; uint64_t later; } info = {{.size = sizeof info}, 1};
    OK(mneme_table_get_info(words, &info.known));
    CHECK(info.known.size == sizeof info && info.known.dim == DIM && info.later == 0);
}

static void of_pushes(void) {
    const uint32_t add = MNEME_MODE_ADD;
    const float row[DIM] = {0};
    INVALID("`mode`", mneme_push(items, 0, keys, 1, row, 40, NULL, NULL));
    INVALID("`values`", mneme_push(items, add, keys, 1, NULL, 40, NULL, NULL));
    INVALID("1 x 40 B", mneme_push_async(items, add, keys, 1, row, DIM, NULL));
    INVALID("`flags`", mneme_push_async(items, add, keys, 1, row, 40, WITH(push_options, .flags = 2)));
    INVALID("`lr`", mneme_push_async(items, add, keys, 1, row, 40, WITH(push_options, .lr = 1)));
    FAILS(TABLE_STATE, "sealed", mneme_push(words, add, keys, 1, row, 40, NULL, NULL));
    memset(out, 0, sizeof out);
    OK(mneme_push(items, add, keys, 1, odd, 40, WITH(push_options, .deadline_us = UINT64_MAX), NULL));
}

static void of_engrams(void) {
    mneme_table *table;
    mneme_engram *engram;
    int64_t ids[] = {5, 1000};
    mneme_text good = {ids, 1, 0}, beyond = {ids, 2, 0}, reversed = {ids, 1, 2}, null = {NULL, 1, 0};
    OK(mneme_table_open(client, "memory", &table));
    INVALID("mneme engram", mneme_engram_open(words, NULL, &engram));
    INVALID("`flags`", mneme_engram_open(table, WITH(engram_options, .flags = 2), &engram));
    OK(mneme_engram_open(table, NULL, &engram));
    INVALID("`texts`", mneme_engram_lookup(engram, NULL, 1, 1, out, sizeof out, NULL));
    INVALID("`ids`", mneme_engram_lookup(engram, &null, 1, 1, out, sizeof out, NULL));
    INVALID("1000", mneme_engram_lookup(engram, &beyond, 1, 1, out, sizeof out, NULL));
    INVALID("`context`", mneme_engram_lookup(engram, &reversed, 1, 1, out, sizeof out, NULL));
    INVALID("layer 2", mneme_engram_lookup(engram, &good, 1, 2, out, sizeof out, NULL));
    TOO_SMALL("128 B", mneme_engram_lookup(engram, &good, 1, 1, out, 127, NULL));
    TOO_SMALL("`row_ids`", mneme_engram_row_ids(engram, &good, 1, 1, keys, 3));
    mneme_table_close(table);
    mneme_engram_close(engram);
}

static void of_views_and_caches(void) {
    mneme_view *view;
    INVALID("hashed", mneme_view_open(items, 0, &view));
    INVALID("`flags`", mneme_view_open(words, 2, &view));
    OK(mneme_view_open(words, 0, &view));
    INVALID("shard 4", mneme_view_get_shard(view, 4, NULL, NULL));
    INVALID("`address`", mneme_view_get_shard(view, 0, NULL, NULL));
    mneme_view_close(view);

    mneme_cache *cache;
    mneme_bytes name = {"a", 1}, null = {NULL, 1};
    uint8_t found;
    int64_t length;
    FAILS(NO_TABLE, "mneme cache list", mneme_cache_open(client, "bolcks", NULL, &cache));
    INVALID("model", mneme_cache_open(client, "blocks", "{\"model\": 1}", &cache));
    OK(mneme_cache_open(client, "blocks", NULL, &cache));
    INVALID("names", mneme_cache_exists(cache, &null, 1, &found, 0));
    INVALID("`stored`", mneme_cache_put(cache, &name, 1, &name, 1, NULL, 0));
    INVALID("`parts`", mneme_cache_put(cache, &name, 1, &name, 0, &found, 0));
    INVALID("`parts`", mneme_cache_put(cache, &name, 1, &name, SIZE_MAX, &found, 0));
    INVALID("`data`", mneme_cache_get(cache, &name, 1, &(mneme_buffer){NULL, 1}, 1, &length, 0));
    mneme_cache_close(cache);
}

void mistakes(void) {
    of_opening();
    of_pulls();
    of_pushes();
    of_engrams();
    of_views_and_caches();
}
