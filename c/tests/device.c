/* Pulls into memory that stands in for a GPU's: shared pages, at an address that the CPU cannot use. */
#include "scenarios.h"

#include <sys/mman.h>

enum { OFFSET = 6, ALL = OFFSET + BYTES };

void device_refusals(void) {
    mneme_device_buffer *buffer;
    FAILS(INVALID, "`address`", mneme_device_register(client, NULL, ALL, &buffer));
    FAILS(INVALID, "`fd`", mneme_device_register_dma_buf(client, -1, 0, ALL, &buffer));
    FAILS(INVALID, "`fd`", mneme_device_register_dma_buf(client, 1 << 20, 0, ALL, &buffer));
    FAILS(NOT_DIRECT, "RDMA", mneme_device_register_dma_buf(client, STDIN_FILENO, 0, ALL, &buffer));
    CHECK(!buffer);
    FAILS(INVALID, "`buffer`", mneme_device_buffer_set_gpu(NULL, "0000:3b:00.0"));
}

/* It needs RDMA. */
void device_pulls(void) {
    int file = fileno(tmpfile());
    CHECK(!ftruncate(file, ALL));
    char *device = mmap(NULL, ALL, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    const char *seen = mmap(NULL, ALL, PROT_READ, MAP_SHARED, file, 0);
    mneme_device_buffer *buffer;
    OK(mneme_device_register(client, device, ALL, &buffer));
    CHECK(!mprotect(device, ALL, PROT_NONE));

    FAILS(NOT_DIRECT, "sealed", mneme_pull_to_device(items, keys, 1, buffer, 0, NULL));
    FAILS(NOT_DIRECT, "conversion", mneme_pull_to_device(words, keys, 1, buffer, 0,
                                                         WITH(pull_options, .flags = MNEME_PULL_F32)));
    FAILS(BUFFER_TOO_SMALL, "end", mneme_pull_to_device(words, keys, KEYS, buffer, OFFSET + 1, NULL));
    CHECK(all_are(0, seen, ALL));
    OK(mneme_pull_to_device(words, keys, KEYS, buffer, OFFSET, NULL));
    CHECK(all_are(0, seen, OFFSET) && equals("words.raw", seen + OFFSET, BYTES));
    mneme_device_buffer_close(buffer);
}
