/*
 * Compares the code of SSL_write in memory with the file on disk until a line arrives on stdin. Prints
 * "changed" as soon as they differ, otherwise "same".
 *
 * Usage: guarded [port], where "port" makes it listen on a socket.
 *
 * -DLIBRARY builds only the functions; -DLINKED imports them from a library.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <poll.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#ifdef LINKED
int SSL_write(void *session, const void *bytes, int length);
int SSL_read(void *session, void *bytes, int length);
#else
int SSL_write(void *session, const void *bytes, int length) { return length + (session == bytes); }
int SSL_read(void *session, void *bytes, int length) { return length - (session == bytes); }
#endif

#ifndef LIBRARY
int main(int count, char **arguments) {
    char known[16];
    Dl_info place;
    void *code = dlsym(RTLD_DEFAULT, "SSL_write");
    if (!code || !dladdr(code, &place)) return 2;
    int file = open(place.dli_fname, O_RDONLY);
    if (pread(file, known, sizeof known, (char *)code - (char *)place.dli_fbase) != sizeof known) return 3;
    if (count > 1) {
        struct sockaddr_in any = {.sin_family = AF_INET};
        int listener = socket(AF_INET, SOCK_STREAM, 0);
        if (bind(listener, (struct sockaddr *)&any, sizeof any) || listen(listener, 1)) return 4;
    }
    puts("ready");
    fflush(stdout);
    struct pollfd input = {.fd = 0, .events = POLLIN};
    while (poll(&input, 1, 1) == 0) {
        if (memcmp(known, code, sizeof known)) {
            puts("changed");
            return 0;
        }
    }
    /* Read the whole line, so that a writer that sends it in pieces does not hit a closed pipe. */
    char line[16];
    if (!fgets(line, sizeof line, stdin)) return 5;
    puts("same");
    return 0;
}
#endif
