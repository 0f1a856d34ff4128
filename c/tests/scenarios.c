/* usage: scenarios NAME PATH */
#include "scenarios.h"

mneme_client *client;
mneme_table *words, *items;
uint64_t keys[KEYS];
static uint32_t path;

void check(int holds, const char *what, const char *file, int line) {
    if (holds) return;
    fprintf(stderr, "%s:%d: %s\nlast error: %s\n", file, line, what, mneme_error_message());
    _exit(1);
}

void open_all(void) {
    OK(mneme_connect(WITH(connect_options, .path = path), &client));
    OK(mneme_table_open(client, "words", &words));
    OK(mneme_table_open(client, "items", &items));
}

void close_all(void) {
    mneme_client_close(client);
    mneme_table_close(words);
    mneme_table_close(items);
    client = NULL;
    words = items = NULL;
}

int equals(const char *file, const void *data, size_t bytes) {
    FILE *in = fopen(file, "rb");
    void *expected = malloc(bytes);
    CHECK(in && fread(expected, 1, bytes, in) == bytes);
    int same = memcmp(expected, data, bytes) == 0;
    free(expected);
    fclose(in);
    return same;
}

int all_are(uint8_t value, const void *data, size_t bytes) {
    const uint8_t *first = data;
    return *first == value && memcmp(first, first + 1, bytes - 1) == 0;
}

void ask(const char *action) {
    puts(action);
    fflush(stdout);
    CHECK(getchar() == '\n');
}

uint32_t wait_for(uint32_t *word) {
    while (__atomic_load_n(word, __ATOMIC_ACQUIRE) == 0) usleep(100);
    return *word;
}

float item(uint64_t key) {
    float row[DIM];
    OK(mneme_pull_f32(items, &key, 1, row, DIM, NULL, NULL));
    return row[0];
}

void check_view(const mneme_view *view, const char *file) {
    mneme_view_info info = {.size = sizeof info};
    OK(mneme_view_get_info(view, &info));
    CHECK(info.rows == ROWS && info.shards == 4 && info.stride_bytes == 24);
    char rows[KEYS][ROW_BYTES];
    for (int i = 0; i < KEYS; i++) {
        uint64_t block = keys[i] / info.block_rows, shard_rows;
        uint64_t index = block / info.shards * info.block_rows + keys[i] % info.block_rows;
        const void *shard;
        OK(mneme_view_get_shard(view, block % info.shards, &shard, &shard_rows));
        CHECK(index < shard_rows);
        memcpy(rows[i], (const char *)shard + index * info.stride_bytes, ROW_BYTES);
    }
    CHECK(mneme_view_is_valid(view) && equals(file, rows, BYTES));
}

int main(int argc, char **argv) {
#define NAMED(run) {#run, run}
    static const struct { const char *name; void (*run)(void); } all[] = {
        NAMED(pulls), NAMED(shapes), NAMED(pushes), NAMED(engrams), NAMED(caches), NAMED(changes),
        NAMED(races), NAMED(callbacks), NAMED(silent_nodes), NAMED(signals), NAMED(forks),
        NAMED(close_at_exit), NAMED(panics), NAMED(allocations), NAMED(mistakes),
        NAMED(close_during_wait), NAMED(failures_at_exit), NAMED(stalled_table), NAMED(queued_push),
        NAMED(queued_pulls),
        NAMED(cold_push), NAMED(cold_client), NAMED(crowd), NAMED(small_stack), NAMED(bundles),
        NAMED(monitoring), NAMED(device_refusals), NAMED(device_pulls), NAMED(pushes_at_exit),
        NAMED(too_large), NAMED(overloads), NAMED(gpu_lookups), NAMED(gpu_refusals),
    };
    static const char *paths[] = {"default", "auto", "local", "tcp", "quic", "rdma"};
    CHECK(argc == 3);
    alarm(240); /* ends a deadlock */
    size_t at = 0;
    while (strcmp(all[at].name, argv[1])) CHECK(++at < sizeof all / sizeof *all);
    while (strcmp(paths[path], argv[2])) CHECK(++path <= MNEME_PATH_RDMA);
    for (uint64_t i = 0; i < KEYS; i++) keys[i] = i * i % ROWS;
    open_all();
    all[at].run();
    close_all();
    return 0;
}
