/* The functions that the eBPF programs probe (bpf/probes/src/java.rs), and their JNI entry points. They do
 * nothing themselves and use no C library, so one build works with every distribution. */

#include <jni.h>

/* A probe on a one-byte instruction that the kernel emulates costs one trap instead of two. */
#define PROBED JNIEXPORT __attribute__((noipa))
#define PROBE_POINT __asm__ volatile("nop" ::: "memory")

PROBED void metaflow_java_call(jlong descriptor, jlong flags) { PROBE_POINT; }

PROBED void metaflow_java_tls(jlong what, jlong subject, const char *bytes, jlong length) { PROBE_POINT; }

JNIEXPORT void Java_metaflow_java_Probes_call(JNIEnv *env, jclass type, jint descriptor, jint flags) {
    metaflow_java_call(descriptor, flags);
}

JNIEXPORT void Java_metaflow_java_Probes_array(
    JNIEnv *env, jclass type, jint what, jlong subject, jbyteArray array, jint offset, jint length) {
    char *bytes = (*env)->GetPrimitiveArrayCritical(env, array, 0);
    if (bytes) {
        metaflow_java_tls(what, subject, bytes + offset, length);
        (*env)->ReleasePrimitiveArrayCritical(env, array, bytes, JNI_ABORT);
    }
}

JNIEXPORT void Java_metaflow_java_Probes_direct(
    JNIEnv *env, jclass type, jint what, jlong subject, jobject buffer, jint offset, jint length) {
    const char *bytes = (*env)->GetDirectBufferAddress(env, buffer);
    if (bytes) metaflow_java_tls(what, subject, bytes + offset, length);
}
