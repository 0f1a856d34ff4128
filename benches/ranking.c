/* The callers of ranking.py. They share one client of mneme, or each has a connection to every
 * server of a peer. Their number N is a power of two, and server KEY % N has a key.
 * usage: ranking mneme|valkey|memcached THREADS TABLES ROWS MILLISECONDS DEADLINE_US RATE MIXED [PORT...]
 *
 * With a RATE, calls are due on a schedule whether or not earlier ones have ended, and latencies
 * and deadlines count from then. The warm-up has the same rate. It prints the calls per second that
 * ended in time, the median and the 99th percentile of all calls in microseconds, and the number of
 * calls that succeeded, with those of the warm-up. Then follow the share of the sent calls that
 * were late, and the processor time for each call in time.
 *
 * With MIXED, one call in eight has a deadline of 5 s, and another one a quarter of the tables and
 * eight times their rows. */
#include <arpa/inet.h>
#include <mneme.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { KEYS = 520000, ROW_BYTES = 264, TABLES_MAX = 26, THREADS_MAX = 256, SAMPLES_MAX = 1 << 22 };
enum { KEY_DIGITS = 6, WARM_UP_US = 500000, SERVERS_MAX = 16 };

static long is_valkey, servers, ports[SERVERS_MAX];
static long threads, tables, rows, length_ms, deadline_us, rate, mixed;
static mneme_table *opened[TABLES_MAX];
static double begun_us, samples[SAMPLES_MAX];
static _Atomic long scheduled, succeeded, ended, in_time, sent, late;

static void require(int holds) {
    if (holds) return;
    fprintf(stderr, "ranking: %m; %s\n", mneme_error_message());
    exit(1);
}

static double clock_us(clockid_t clock) {
    struct timespec now;
    clock_gettime(clock, &now);
    return now.tv_sec * 1e6 + now.tv_nsec / 1e3;
}

static double now_us(void) { return clock_us(CLOCK_MONOTONIC); }

static int ask_mneme(const uint64_t *keys, long tables, long rows, char *out, double left_us) {
    mneme_pull_options options = {.size = sizeof options, .deadline_us = left_us};
    mneme_table_pull pulls[TABLES_MAX];
    size_t bytes = rows * ROW_BYTES;
    if (tables == 1) return mneme_pull(*opened, keys, rows, out, bytes, NULL, &options);
    for (long t = 0; t < tables; t++, keys += rows, out += bytes) {
        pulls[t] = (mneme_table_pull){opened[t], keys, rows, out, bytes, NULL, &options};
    }
    return mneme_pull_many(pulls, tables, NULL);
}

static void send_get(int link, const uint64_t *keys, long count, char *buffer) {
    char *end = buffer + sprintf(buffer, is_valkey ? "*%ld\r\n$4\r\nMGET" : "get", count + 1);
    for (long k = 0; k < count; k++, end += KEY_DIGITS) {
        end = stpcpy(end, is_valkey ? "\r\n$6\r\n" : " ");
        for (long key = keys[k], at = KEY_DIGITS; at--; key /= 10) end[at] = '0' + key % 10;
    }
    end = stpcpy(end, "\r\n");
    require(write(link, buffer, end - buffer) == end - buffer);
}

/* Asks all servers first. Answers have known lengths and are not parsed, which favours the peer. */
static int ask_peer(const int *links, const uint64_t *keys, char *buffer) {
    long counts[SERVERS_MAX] = {0};
    uint64_t own_keys[servers][tables * rows];
    long each = ROW_BYTES + strlen(is_valkey ? "$264\r\n\r\n" : "VALUE 123456 0 264\r\n\r\n");
    for (long k = 0; k < tables * rows; k++) {
        long s = keys[k] & (servers - 1);
        own_keys[s][counts[s]++] = keys[k];
    }
    for (long s = 0; s < servers; s++) {
        if (counts[s]) send_get(links[s], own_keys[s], counts[s], buffer);
    }
    for (long s = 0; s < servers; s++) {
        if (!counts[s]) continue;
        long bytes = counts[s] * each;
        bytes += sprintf(buffer, is_valkey ? "*%ld\r\n" : "END\r\n", counts[s]);
        require(recv(links[s], buffer, bytes, MSG_WAITALL) == bytes && buffer[bytes - 1] == '\n');
    }
    return 0;
}

static void *keep_calling(void *seed) {
    uint64_t state = (uintptr_t)seed, *keys = calloc(2 * tables * rows, sizeof *keys);
    uint64_t key_count = servers ? KEYS : KEYS / tables;
    char *out = malloc(tables * rows * 2 * ROW_BYTES);
    int links[SERVERS_MAX];
    for (long s = 0; s < servers; s++) {
        struct sockaddr_in peer = {AF_INET, htons(ports[s]), {htonl(INADDR_LOOPBACK)}, {0}};
        links[s] = socket(AF_INET, SOCK_STREAM, 0);
        require(!setsockopt(links[s], IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int)) &&
                !connect(links[s], (struct sockaddr *)&peer, sizeof peer));
    }
    for (;;) {
        int kind = mixed ? state >> 61 : -1, is_patient = kind == 0, is_large = kind == 1;
        long own_tables = is_large ? tables / 4 : tables, own_rows = is_large ? 8 * rows : rows;
        for (long k = 0; k < own_tables * own_rows; k++) {
            state = state * 6364136223846793005u + 1442695040888963407u;
            keys[k] = (state >> 32) * key_count >> 32;
        }
        double now = now_us(), due = now;
        if (rate) due = begun_us - WARM_UP_US + scheduled++ * 1e6 / rate;
        if (due >= begun_us + length_ms * 1e3) return NULL;
        if (due > now) usleep(due - now), now = now_us();
        /* The first calls open the connections, and must not leave a backlog. */
        if (due < begun_us && now - due > deadline_us / 4) continue;
        double allowed_us = is_patient || due < begun_us ? 5e6 : deadline_us;
        double left_us = allowed_us - (now - due);
        int failed = left_us < 1, is_sent = !failed;
        if (is_sent && servers) failed = ask_peer(links, keys, out);
        if (is_sent && !servers) failed = ask_mneme(keys, own_tables, own_rows, out, left_us);
        succeeded += !failed;
        if (due < begun_us) continue;
        double took_us = samples[ended++ % SAMPLES_MAX] = now_us() - due;
        int is_late = took_us > allowed_us;
        if (is_sent && failed) is_sent = is_late && !strstr(mneme_error_message(), "not sent");
        in_time += !failed && !is_late;
        sent += is_sent;
        late += is_sent && is_late;
    }
}

static int ascending(const void *a, const void *b) {
    return (*(double *)a > *(double *)b) - (*(double *)a < *(double *)b);
}

int main(int argc, char **argv) {
    long *numbers[] = {&threads, &tables, &rows, &length_ms, &deadline_us, &rate, &mixed};
    servers = argc - 9;
    require(servers >= 0 && servers <= SERVERS_MAX && !(servers & (servers - 1)));
    for (int i = 0; i < 7; i++) *numbers[i] = atol(argv[i + 2]);
    for (long s = 0; s < servers; s++) ports[s] = atol(argv[s + 9]);
    require(threads <= THREADS_MAX && tables <= TABLES_MAX);
    is_valkey = !strcmp(argv[1], "valkey");
    mneme_client *client;
    require(servers || !mneme_connect(NULL, &client));
    for (long t = 0; t < tables && !servers; t++) {
        char name[32];
        sprintf(name, tables > 1 ? "t%ld" : "all", t);
        require(!mneme_table_open(client, name, &opened[t]));
    }
    pthread_t callers[THREADS_MAX];
    begun_us = now_us() + WARM_UP_US;
    for (long i = 0; i < threads; i++) {
        require(!pthread_create(&callers[i], NULL, keep_calling, (void *)i));
    }
    usleep(WARM_UP_US);
    double processor_us = -clock_us(CLOCK_PROCESS_CPUTIME_ID);
    for (long i = 0; i < threads; i++) pthread_join(callers[i], NULL);
    processor_us += clock_us(CLOCK_PROCESS_CPUTIME_ID);
    long count = ended < SAMPLES_MAX ? ended : SAMPLES_MAX;
    qsort(samples, count, sizeof *samples, ascending);
    printf("%f %f %f %ld %f %f\n", in_time * 1e3 / length_ms, samples[count / 2],
           samples[count * 99 / 100], (long)succeeded, (double)late / sent,
           processor_us / in_time);
}
