/* What the scenarios share. conftest.py makes their tables, and files with what Rust has pulled. */
#define _DEFAULT_SOURCE
#include <mneme.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { ROWS = 5000, DIM = 10, ROW_BYTES = 2 * DIM, KEYS = 1024, BYTES = KEYS * ROW_BYTES };

#define CHECK(holds) check(holds, #holds, __FILE__, __LINE__)
#define OK(call) CHECK((call) == MNEME_OK)
#define FAILS(error, word, call) \
    CHECK((call) == MNEME_ERROR_##error && strstr(mneme_error_message(), word))
/* A pointer to a struct that has its size and the given fields. */
#define WITH(type, ...) (&(mneme_##type){.size = sizeof(mneme_##type), __VA_ARGS__})

extern mneme_client *client;
extern mneme_table *words; /* sealed, of f16 */
extern mneme_table *items; /* hashed, of f32, with sgd at 0.5 and the default 9 */
extern uint64_t keys[KEYS];

void check(int holds, const char *what, const char *file, int line);
void open_all(void);
void close_all(void);
/* Whether the file begins with these bytes. */
int equals(const char *file, const void *data, size_t bytes);
int all_are(uint8_t value, const void *data, size_t bytes);
/* Has the test do something to the cluster. */
void ask(const char *action);
uint32_t wait_for(uint32_t *word);
/* The first number of a row of `items`. */
float item(uint64_t key);
void check_view(const mneme_view *view, const char *file);

void pulls(void), shapes(void), pushes(void), engrams(void), caches(void), changes(void);
void races(void), callbacks(void), close_during_wait(void), silent_nodes(void);
void signals(void), forks(void), close_at_exit(void), panics(void), allocations(void);
void failures_at_exit(void), stalled_table(void), queued_push(void);
void pushes_at_exit(void), too_large(void), overloads(void), queued_pulls(void);
void cold_push(void), cold_client(void), crowd(void), small_stack(void);
void gpu_lookups(void), gpu_refusals(void);
void mistakes(void), bundles(void), monitoring(void), device_refusals(void), device_pulls(void);
