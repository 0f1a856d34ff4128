/* The callers of ranking.py. They share one client of mneme, or each has a connection to every
 * server of a peer. Their number N is a power of two, and server KEY % N has a key.
 * usage: ranking mneme|valkey|memcached THREADS TABLES ROWS MILLISECONDS DEADLINE_US RATE [PORT...]
 *
 * With a RATE, calls are due on a schedule whether or not earlier ones have ended, and latencies
 * and deadlines count from then. The warm-up has the same rate. It prints the calls per second that
 * ended in time, the median and the 99th percentile of all calls in microseconds, and the number of
 * calls that succeeded, with those of the warm-up. */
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
static long threads, tables, rows, length_ms, deadline_us, rate;
static mneme_table *opened[TABLES_MAX];
static double begun_us, samples[SAMPLES_MAX];
static _Atomic long scheduled, succeeded, ended, in_time;

static void require(int holds) {
    if (holds) return;
    fprintf(stderr, "ranking: %m; %s\n", mneme_error_message());
    exit(1);
}

static double now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1e6 + now.tv_nsec / 1e3;
}

static int ask_mneme(const uint64_t *keys, char *out, double left_us) {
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
    uint64_t state = (uintptr_t)seed, *keys = malloc(tables * rows * sizeof *keys);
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
        for (long k = 0; k < tables * rows; k++) {
            state = state * 6364136223846793005u + 1442695040888963407u;
            keys[k] = (state >> 32) * key_count >> 32;
        }
        double now = now_us(), due = now;
        if (rate) due = begun_us - WARM_UP_US + scheduled++ * 1e6 / rate;
        if (due >= begun_us + length_ms * 1e3) return NULL;
        if (due > now) usleep(due - now);
        /* The first calls open the connections, and must not leave a backlog. */
        if (due < begun_us && now - due > deadline_us / 4) continue;
        double left_us = due < begun_us ? 5e6 : deadline_us - (due < now ? now - due : 0);
        int failed = left_us < 1;
        if (!failed) failed = servers ? ask_peer(links, keys, out) : ask_mneme(keys, out, left_us);
        succeeded += !failed;
        if (due < begun_us) continue;
        double took_us = samples[ended++ % SAMPLES_MAX] = now_us() - due;
        in_time += !failed && took_us <= deadline_us;
    }
}

static int ascending(const void *a, const void *b) {
    return (*(double *)a > *(double *)b) - (*(double *)a < *(double *)b);
}

int main(int argc, char **argv) {
    long *numbers[] = {&threads, &tables, &rows, &length_ms, &deadline_us, &rate};
    servers = argc - 8;
    require(servers >= 0 && servers <= SERVERS_MAX && !(servers & (servers - 1)));
    for (int i = 0; i < 6; i++) *numbers[i] = atol(argv[i + 2]);
    for (long s = 0; s < servers; s++) ports[s] = atol(argv[s + 8]);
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
    for (long i = 0; i < threads; i++) pthread_join(callers[i], NULL);
    long count = ended < SAMPLES_MAX ? ended : SAMPLES_MAX;
    qsort(samples, count, sizeof *samples, ascending);
    printf("%f %f %f %ld\n", in_time * 1e3 / length_ms, samples[count / 2],
           samples[count * 99 / 100], (long)succeeded);
}
