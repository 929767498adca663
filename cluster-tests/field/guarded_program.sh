# shellcheck shell=bash
# A program that verifies its code against its binary keeps running, as does an excluded one.

traffic() {
    cat >guarded.c <<'END'
#include <fcntl.h>
#include <string.h>
#include <unistd.h>

extern char __executable_start[];
int SSL_write(void *session, const void *bytes, int length) { return length + (session == bytes); }
int SSL_read(void *session, void *bytes, int length) { return length - (session == bytes); }

int main(void) {
    char file[16];
    int own = open("/proc/self/exe", O_RDONLY);
    for (int tenths = 0; tenths < 150; tenths++) {
        pread(own, file, sizeof file, (char *)SSL_write - __executable_start);
        if (memcmp(file, (char *)SSL_write, sizeof file)) return 1;
        usleep(100000);
    }
    return 0;
}
END
    gcc -O1 -rdynamic guarded.c -o guarded
    ./guarded && echo fine >guarded.first
    ./guarded && echo fine >guarded.again
}

actual() { cat "$DEMO/guarded.first" "$DEMO/guarded.again"; }

expected() { printf 'fine\nfine\n'; }
