// Built without frame pointers. One thread sorts through the C library, another runs below a frame that is
// larger than the copy of its stack, and the first one sleeps.
#include <pthread.h>
#include <stdlib.h>
#include <unistd.h>
#define KEPT __attribute__((noipa))
volatile unsigned long sum;
KEPT int compare(const void *a, const void *b) {
    for (int i = 0; i < 1000; i++) sum += i;
    return *(const int *)a - *(const int *)b;
}
KEPT void sort_orders(void) {
    int numbers[64];
    for (int i = 0; i < 64; i++) numbers[i] = rand();
    qsort(numbers, 64, sizeof(int), compare);
    sum += numbers[0];
}
KEPT void *serve(void *unused) {
    for (;;) sort_orders();
}
KEPT void *hoard(void *unused) {
    volatile int large[16384] = {0};
    for (;;) large[sum % 16384] += compare((void *)large, (void *)large);
}
KEPT void rest(void) { sum += usleep(10000); }
int main(void) {
    pthread_t thread;
    pthread_create(&thread, 0, serve, 0);
    pthread_create(&thread, 0, hoard, 0);
    for (;;) rest();
}
