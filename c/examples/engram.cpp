// Decodes a text token by token. Each token's Engram rows travel while earlier layers compute.
// build: c++ -std=c++17 engram.cpp $(pkg-config --cflags --libs mneme) -o engram
// usage: engram TABLE TOKEN...
#include <mneme.h>

#include <cstdio>
#include <cstdlib>
#include <vector>

static void check(int code) {
    if (code == MNEME_OK) return;
    std::fprintf(stderr, "%s\n", mneme_error_message());
    std::exit(1);
}

int main(int argc, char **argv) {
    if (argc < 3) {
        std::fputs("usage: engram TABLE TOKEN...\n", stderr);
        return 2;
    }
    mneme_client *client;
    mneme_table *table;
    mneme_engram *engram;
    check(mneme_connect(nullptr, &client));
    check(mneme_table_open(client, argv[1], &table));
    check(mneme_engram_open(table, nullptr, &engram));

    mneme_engram_info info{};
    info.size = sizeof info;
    check(mneme_engram_get_info(engram, &info));
    std::vector<uint8_t> rows(size_t{info.layers} * info.heads * info.row_bytes);

    std::vector<int64_t> ids;
    for (int i = 2; i < argc; i++) {
        ids.push_back(std::atoll(argv[i]));
        mneme_text text{ids.data(), ids.size(), ids.size() - 1};  // rows of the last token only
        mneme_job *job;
        check(mneme_engram_prefetch(engram, &text, 1, MNEME_ALL_LAYERS, rows.data(), rows.size(),
                                    nullptr, nullptr, &job));

        // The layers before the first Engram layer compute here.

        check(mneme_job_wait(job));
        mneme_job_close(job);
        for (uint8_t byte : rows) std::printf("%02x", byte);
        std::puts("");
    }
    mneme_engram_close(engram);
    mneme_table_close(table);
    mneme_client_close(client);
}
