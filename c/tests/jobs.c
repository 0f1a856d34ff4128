/* The ends of background pulls: cancels, callbacks and deadlines. */
#include "scenarios.h"

#include <sys/mman.h>
#include <time.h>

/* The sanitizer does not see the library's own stores, so a page fault has to. */
typedef struct {
    uint32_t word;
    uint8_t rows[BYTES], statuses[KEYS];
} guarded;

static guarded *map_guarded(void) {
    return mmap(NULL, sizeof(guarded), PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
}

static void forbid(guarded *memory) { CHECK(mprotect(memory, sizeof *memory, PROT_NONE) == 0); }

static void add_code(void *sum, int code) {
    CHECK(code != MNEME_ERROR_CANCELLED || strstr(mneme_error_message(), "cancelled"));
    *(int *)sum += 100 + code;
}

static void *race(void *unused) {
    /* The delay settles where half of the cancels come too late. */
    int succeeded = 0, delay_us = 0;
    for (int round = 0; round < 40 || !succeeded; round++) {
        guarded *out = map_guarded();
        mneme_job *job;
        int sum = 0;
        OK(mneme_pull_async(words, keys, 48, out->rows, BYTES, out->statuses, NULL,
                            WITH(completion, .word = &out->word, add_code, &sum), &job));
        if (delay_us) usleep(delay_us);
        int code = mneme_job_cancel(job);
        CHECK(out->word == (uint32_t)(MNEME_DONE + code));
        CHECK(code ? code == MNEME_ERROR_CANCELLED : equals("words.raw", out->rows, 48 * ROW_BYTES));
        forbid(out);
        CHECK(mneme_job_wait(job) == code && sum == 100 + code);
        mneme_job_close(job);
        succeeded += code == MNEME_OK;
        delay_us = code ? 2 * delay_us + 10 : delay_us / 2;
    }
    return unused;
}

void races(void) {
    pthread_t threads[3];
    for (int i = 0; i < 3; i++) CHECK(pthread_create(&threads[i], NULL, race, NULL) == 0);
    for (int i = 0; i < 3; i++) pthread_join(threads[i], NULL);
}

static mneme_job *own_job;

static void do_nothing(void *context, int code) { CHECK(!context && code == MNEME_OK); }

static void call_everything(void *returned, int code) {
    OK(code);
    OK(mneme_job_wait(own_job));
    mneme_job_close(own_job);
    pulls();
    uint8_t row[ROW_BYTES];
    OK(mneme_pull_async(words, keys, 1, row, sizeof row, NULL, NULL,
                        WITH(completion, .callback = do_nothing), &own_job));
    OK(mneme_flush(client, NULL));
    close_all();
    OK(mneme_job_wait(own_job));
    mneme_job_close(own_job); /* the last handle */
    __atomic_store_n((uint32_t *)returned, 1, __ATOMIC_RELEASE);
}

void callbacks(void) {
    uint8_t rows[BYTES];
    uint32_t returned = 0;
    OK(mneme_pull_async(words, keys, KEYS, rows, BYTES, NULL, NULL,
                        WITH(completion, .callback = call_everything, &returned), &own_job));
    wait_for(&returned);

    /* The last close waits for a job without a handle, and for its callback. */
    int sum = 0;
    open_all();
    OK(mneme_pull_async(words, keys, KEYS, rows, BYTES, NULL, NULL,
                        WITH(completion, .callback = add_code, &sum), NULL));
    close_all();
    CHECK(sum == 100);
}

static int main_thread_sleeps(void) {
    char state = 0;
    FILE *in = fopen("/proc/self/stat", "r");
    CHECK(in && fscanf(in, "%*d %*s %c", &state) == 1);
    fclose(in);
    return state == 'S';
}

static void close_own_job(void *will_wait, int code) {
    OK(code);
    wait_for(will_wait);
    while (!main_thread_sleeps()) usleep(100);
    mneme_job_close(own_job);
}

void close_during_wait(void) {
    for (int round = 0; round < 50; round++) {
        uint8_t row[ROW_BYTES];
        uint32_t will_wait = 0;
        OK(mneme_pull_async(words, keys, 1, row, sizeof row, NULL, NULL,
                            WITH(completion, .callback = close_own_job, &will_wait), &own_job));
        __atomic_store_n(&will_wait, 1, __ATOMIC_RELEASE);
        OK(mneme_job_wait(own_job));
    }
}

/* A pull spends its deadline also while it waits for earlier ones. */
void queued_pulls(void) {
    enum { JOBS = 30, MANY = 60000 };
    static uint64_t many[MANY];
    static uint8_t rows[JOBS + 1][MANY * ROW_BYTES];
    mneme_job *jobs[JOBS + 1];
    struct timespec began, ended;
    for (int i = 0; i < MANY; i++) many[i] = i % ROWS;
    pulls();
    for (int i = 0; i <= JOBS; i++) {
        size_t count = i < JOBS ? MANY : 1;
        clock_gettime(CLOCK_MONOTONIC, &began);
        OK(mneme_pull_async(words, many, count, rows[i], count * ROW_BYTES, NULL,
                            WITH(pull_options, .deadline_us = i < JOBS ? 120000000 : 100000), NULL,
                            &jobs[i]));
    }
    int code = mneme_job_wait(jobs[JOBS]);
    clock_gettime(CLOCK_MONOTONIC, &ended);
    double took_s = ended.tv_sec - began.tv_sec + (ended.tv_nsec - began.tv_nsec) / 1e9;
    CHECK(code ? code == MNEME_ERROR_DEADLINE : took_s < 0.4);
    for (int i = 0; i < JOBS; i++) OK(mneme_job_wait(jobs[i]));
    for (int i = 0; i <= JOBS; i++) mneme_job_close(jobs[i]);
}

void silent_nodes(void) {
    uint64_t key = 200;
    float row[DIM] = {1};
    pulls();
    OK(mneme_push_async(items, MNEME_MODE_ASSIGN, &key, 1, row, sizeof row, NULL));
    OK(mneme_push(items, MNEME_MODE_ASSIGN, &key, 1, row, sizeof row, NULL, NULL));
    ask("pause");

    guarded *cancelled = map_guarded(), *late = map_guarded();
    mneme_job *job;
    mneme_pull_options *soon = WITH(pull_options, .deadline_us = 50000);
    OK(mneme_pull_async(words, keys, KEYS, cancelled->rows, BYTES, NULL, NULL,
                        WITH(completion, .word = &cancelled->word), &job));
    OK(mneme_pull_async(words, keys, KEYS, late->rows, BYTES, NULL, soon,
                        WITH(completion, .word = &late->word), NULL));
    CHECK(wait_for(&late->word) == MNEME_DONE + MNEME_ERROR_DEADLINE);
    mneme_job_close(job);
    CHECK(cancelled->word == MNEME_DONE + MNEME_ERROR_CANCELLED);
    forbid(cancelled);
    soon->flags = MNEME_PULL_PARTIAL;
    memset(late->rows, 7, BYTES);
    OK(mneme_pull(words, keys, KEYS, late->rows, BYTES, late->statuses, soon));
    CHECK(all_are(MNEME_STATUS_UNAVAILABLE, late->statuses, KEYS) && all_are(0, late->rows, BYTES));
    forbid(late);

    mneme_failed_push *failed[2];
    mneme_push_options *brief = WITH(push_options, .deadline_us = 100000);
    OK(mneme_push_async(items, MNEME_MODE_ADD, &key, 1, row, sizeof row, brief));
    CHECK(mneme_flush(client, &failed[0]) && failed[0]);
    CHECK(mneme_push(items, MNEME_MODE_ADD, &key, 1, row, sizeof row, brief, &failed[1]) && failed[1]);
    ask("resume");
    for (int i = 0; i < 4; i++) OK(mneme_resume(failed[i % 2], 0));
    for (int i = 0; i < 2; i++) mneme_failed_push_close(failed[i]);
    CHECK(item(key) == 3);
    pulls();
}
