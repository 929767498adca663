// Two CPU-bound functions, one using twice as much CPU time as the other. On any machine, each runs many
// times per second and for much longer than the sampling interval.
#include <time.h>
volatile unsigned long sum;
long used_ms(void) {
    struct timespec used;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &used);
    return used.tv_sec * 1000 + used.tv_nsec / 1000000;
}
void turn(long ms) {
    for (long end = used_ms() + ms; used_ms() < end;)
        for (unsigned long i = 0; i < 100000; i++) sum += i * i;
}
void compute_much(void) { turn(100); }
void compute_little(void) { turn(50); }
int main(void) { for (;;) { compute_much(); compute_little(); } }
