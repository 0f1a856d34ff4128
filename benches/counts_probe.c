/* Preloaded into a process that counts.py measures. A thread takes commands for callgrind from the
 * socket in COUNTS_SOCKET: `s` starts counting, and `d` writes each thread's counts to a file and
 * resets them. */
#include <pthread.h>
#include <stdlib.h>
#include <unistd.h>
#include <valgrind/callgrind.h>

static void *obey(void *number) {
    int socket = atoi(number);
    char command;
    while (read(socket, &command, 1) == 1) {
        if (command == 's') CALLGRIND_START_INSTRUMENTATION;
        /* CALLGRIND_DUMP_STATS would dump only this thread. */
        if (command == 'd') VALGRIND_MONITOR_COMMAND("dump");
        if (write(socket, &command, 1) != 1) break;
    }
    return NULL;
}

__attribute__((constructor)) static void on_load(void) {
    char *number = getenv("COUNTS_SOCKET");
    pthread_t thread;
    /* Valgrind's launcher loads the library too. */
    if (number && RUNNING_ON_VALGRIND && pthread_create(&thread, NULL, obey, number)) abort();
}
