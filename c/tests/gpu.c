/* Lookups on the stand-in for CUDA's driver, whose device memory is any memory of the host. */
#include "scenarios.h"

#include <dlfcn.h>
#include <math.h>

static void *driver;

/* Calls a function of the driver that takes up to three words. */
static void cu(const char *name, void *a, void *b, void *c) {
    int (*function)(void *, void *, void *);
    *(void **)&function = dlsym(driver, name);
    check(function && function(a, b, c) == 0, name, __FILE__, __LINE__);
}

static void *new_stream(void) {
    void *context, *stream;
    CHECK((driver = dlopen("libcuda.so.1", RTLD_NOW)) != NULL);
    cu("cuInit", 0, 0, 0);
    cu("cuDevicePrimaryCtxRetain", &context, 0, 0);
    cu("cuCtxPushCurrent_v2", context, 0, 0);
    cu("cuStreamCreate", &stream, 0, 0);
    return stream;
}

static uint32_t way_of(const mneme_gpu_lookup *lookup, uint32_t source) {
    uint32_t way;
    OK(mneme_gpu_lookup_get_way(lookup, source, &way));
    return way;
}

static void two_tables_in_a_graph(void *stream) {
    static uint8_t stored[BYTES];
    static float values[KEYS * DIM], spaced[2][2 * DIM];
    int64_t padding = -1;
    int32_t few[] = {-7, -1}, entries = KEYS;
    mneme_gpu_source sources[] = {{.table = words, .max_ids = KEYS},
                                  {.table = items, .max_ids = 2, .padding_id = &padding}};
    mneme_gpu_ids ids[] = {{.ids = keys, .entries = KEYS, .id_bytes = 8},
                           {.ids = few, .entries = 2, .id_bytes = 4}};
    mneme_gpu_out outs[] = {{.rows = stored},
                            {.rows = values, .form = MNEME_GPU_FORM_F32},
                            {.rows = spaced, .outer_stride = sizeof *spaced, .source = 1}};
    mneme_gpu_lookup *lookup;
    OK(mneme_gpu_lookup_open(sources, 2, WITH(gpu_options, .flags = MNEME_GPU_CHECKED), &lookup));
    CHECK(way_of(lookup, 0) == MNEME_GPU_WAY_DIRECT && way_of(lookup, 1) == MNEME_GPU_WAY_ORDERED);

    mneme_gpu_out overlapping = {.rows = spaced, .outer_stride = sizeof(float), .source = 1};
    FAILS(INVALID, "overlap", mneme_gpu_lookup_run(lookup, stream, ids, NULL, &overlapping, 1));

    void *graph, *replay;
    cu("cuStreamBeginCapture_v2", stream, 0, 0);
    OK(mneme_gpu_lookup_begin(lookup, stream, ids, &entries));
    FAILS(INVALID, "pending", mneme_gpu_lookup_run(lookup, stream, ids, NULL, outs, 3));
    OK(mneme_gpu_lookup_finish(lookup, stream, outs, 3));
    FAILS(INVALID, "begun", mneme_gpu_lookup_finish(lookup, stream, outs, 3));
    cu("cuStreamEndCapture", stream, &graph, 0);
    cu("cuGraphInstantiateWithFlags", &replay, graph, 0);
    cu("cuGraphLaunch", replay, stream, 0);
    cu("cuStreamSynchronize", stream, 0, 0);
    OK(mneme_gpu_lookup_check(lookup));
    CHECK(equals("words.raw", stored, BYTES) && equals("words.f32", values, sizeof values));
    CHECK(spaced[0][DIM - 1] == 9 && spaced[0][DIM] == 0 && spaced[1][0] == 0);

    keys[1] = ROWS;
    cu("cuGraphLaunch", replay, stream, 0);
    cu("cuStreamSynchronize", stream, 0, 0);
    FAILS(OUT_OF_RANGE, "5000", mneme_gpu_lookup_check(lookup));
    CHECK(isnan(values[0]) && isnan(spaced[0][0]));

    entries = 1;
    mneme_gpu_lookup_close(lookup);
    cu("cuGraphLaunch", replay, stream, 0);
    cu("cuStreamSynchronize", stream, 0, 0);
    CHECK(equals("words.raw", stored, ROW_BYTES) && all_are(0, stored + ROW_BYTES, BYTES - ROW_BYTES));
}

static void engram_layers(void *stream) {
    enum { TOKEN_BYTES = 4 * 32 };
    static uint8_t rows[2][3][TOKEN_BYTES], last[TOKEN_BYTES];
    int64_t tokens[] = {5, 9, 7};
    mneme_table *table;
    mneme_engram *engram;
    mneme_gpu_lookup *lookup;
    OK(mneme_table_open(client, "memory", &table));
    OK(mneme_engram_open(table, NULL, &engram));
    mneme_gpu_source sources[] = {{.engram = engram, .max_ids = 3, .layer = 1},
                                  {.engram = engram, .max_ids = 3, .layer = 14}};
    OK(mneme_gpu_lookup_open(sources, 2, WITH(gpu_options, .way = MNEME_GPU_WAY_HOST), &lookup));
    mneme_engram_close(engram);
    mneme_table_close(table);
    mneme_gpu_ids text = {.ids = tokens, .entries = 1, .length = 3, .id_bytes = 8}, ids[] = {text, text};
    mneme_gpu_out outs[] = {{.rows = rows[0]}, {.rows = rows[1], .source = 1}, {.rows = last}};
    OK(mneme_gpu_lookup_run(lookup, stream, ids, NULL, outs, 2));
    ids[0].context = 2;
    ids[1].entries = 0;
    OK(mneme_gpu_lookup_run(lookup, stream, ids, NULL, outs + 2, 1));
    cu("cuStreamSynchronize", stream, 0, 0);
    CHECK(equals("memory.raw", rows, sizeof rows) && !memcmp(last, rows[0][2], sizeof last));

    ids[0].entries = 4;
    FAILS(INVALID, "max_ids", mneme_gpu_lookup_run(lookup, stream, ids, NULL, outs, 1));
    ids[0].id_bytes = 2;
    FAILS(INVALID, "`id_bytes`", mneme_gpu_lookup_run(lookup, stream, ids, NULL, outs, 1));
    mneme_gpu_lookup_close(lookup);
}

void gpu_lookups(void) {
    void *stream = new_stream();
    engram_layers(stream);
    two_tables_in_a_graph(stream);
}

void gpu_refusals(void) {
    mneme_gpu_lookup *lookup;
    mneme_gpu_source source = {.max_ids = 1};
    FAILS(INVALID, "`table`", mneme_gpu_lookup_open(&source, 1, NULL, &lookup));
    FAILS(INVALID, "`sources`", mneme_gpu_lookup_open(&source, 0, NULL, &lookup));
    source.table = words;
    FAILS(INVALID, "`way`", mneme_gpu_lookup_open(&source, 1, WITH(gpu_options, .way = 3), &lookup));
    FAILS(NO_GPU, "NO_DEVICE", mneme_gpu_lookup_open(&source, 1, NULL, &lookup));
    CHECK(!lookup);
}
