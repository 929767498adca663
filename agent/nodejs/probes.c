/* The native part of the Node.js agent: the function that the eBPF programs probe (bpf/probes/src/nodejs.rs),
 * and a writer of perf maps. Its imports are unversioned, so one build works with every C library. */

#include <stddef.h>
#include <stdint.h>

#define EXPORTED __attribute__((visibility("default")))
/* The agent reads this much of a perf map. */
#define MAP_BYTES_MAX (16 << 20)
#define NAME_BYTES_MAX 400

struct buffer { const char *bytes; size_t length; };
long writev(int descriptor, const struct buffer *buffers, int count);
int ftruncate(int descriptor, long length);

/* Node-API, whose ABI is stable. */
typedef void *(*callback)(void *env, void *info);
int napi_get_cb_info(void *env, void *info, size_t *count, void **values, void **self, void **data);
int napi_get_value_int32(void *env, void *value, int32_t *result);
int napi_create_function(void *env, const char *name, size_t length, callback call, void *data, void **made);
int napi_set_named_property(void *env, void *object, const char *name, void *value);

/* v8::JitCodeEvent. Node.js cannot turn on --perf-basic-prof once it runs, but it exports these functions. */
enum { CODE_ADDED, CODE_MOVED };
enum { MACHINE_CODE = 1, ENUMERATE_EXISTING = 1 };
struct event {
    int type, code_type;
    uintptr_t start;
    size_t size;
    void *script, *user_data, *wasm_source;
    union {
        struct buffer name;
        uintptr_t new_start;
    };
};
__attribute__((weak)) void *current_isolate(void) __asm__("_ZN2v87Isolate10GetCurrentEv");
__attribute__((weak)) void set_handler(void *isolate, int options, void (*handler)(const struct event *))
    __asm__("_ZN2v87Isolate22SetJitCodeEventHandlerENS_19JitCodeEventOptionsEPFvPKNS_12JitCodeEventEE");

static int map;
static size_t map_bytes;

/* A probe on a one-byte instruction that the kernel emulates costs one trap instead of two. */
EXPORTED __attribute__((noipa)) void metaflow_nodejs_call(long served, long written) {
    __asm__ volatile("nop" ::: "memory");
}

static char *hexadecimal(char *to, uint64_t number) {
    for (int shift = (63 - __builtin_clzll(number | 1)) & ~3; shift >= 0; shift -= 4) {
        *to++ = "0123456789abcdef"[number >> shift & 15];
    }
    return to;
}

/* V8 holds a lock during these calls. Moved code gets the name `=ADDRESS`, with its previous address. Only
 * the kernel reads a name, so if V8 changes the event's layout, the write fails and nothing crashes. */
static void on_code(const struct event *event) {
    if (event->type > CODE_MOVED || event->code_type != MACHINE_CODE || map_bytes > MAP_BYTES_MAX) return;
    int is_moved = event->type == CODE_MOVED;
    char numbers[3 * 18];
    char *end = hexadecimal(numbers, is_moved ? event->new_start : event->start);
    *end++ = ' ';
    end = hexadecimal(end, event->size);
    *end++ = ' ';
    struct buffer name = {numbers, 0};
    if (is_moved) {
        *end++ = '=';
        end = hexadecimal(end, event->start);
    } else {
        name = event->name;
        if (name.length > NAME_BYTES_MAX) name.length = NAME_BYTES_MAX;
    }
    struct buffer line[] = {{numbers, end - numbers}, name, {"\n", 1}};
    long length = line[0].length + name.length + 1;
    map_bytes += length;
    /* An incomplete map would give new code the names of old code. */
    if (map_bytes > MAP_BYTES_MAX || writev(map, line, 3) != length) {
        map_bytes = MAP_BYTES_MAX + 1;
        ftruncate(map, 0);
    }
}

static void numbers(void *env, void *info, int32_t result[2]) {
    void *values[2];
    size_t count = 2;
    result[0] = result[1] = -1;
    if (napi_get_cb_info(env, info, &count, values, NULL, NULL) != 0) return;
    for (size_t at = 0; at < 2 && at < count; at++) napi_get_value_int32(env, values[at], &result[at]);
}

static void *call(void *env, void *info) {
    int32_t descriptors[2];
    numbers(env, info, descriptors);
    metaflow_nodejs_call(descriptors[0], descriptors[1]);
    return NULL;
}

static void *list(void *env, void *info) {
    int32_t descriptors[2];
    numbers(env, info, descriptors);
    map = descriptors[0];
    if (current_isolate && set_handler) set_handler(current_isolate(), ENUMERATE_EXISTING, on_code);
    return NULL;
}

static void export(void *env, void *exports, const char *name, callback function) {
    void *made;
    if (napi_create_function(env, name, SIZE_MAX, function, NULL, &made) == 0) {
        napi_set_named_property(env, exports, name, made);
    }
}

EXPORTED void *napi_register_module_v1(void *env, void *exports) {
    export(env, exports, "call", call);
    export(env, exports, "list", list);
    return exports;
}
