package metaflow.java;

import java.nio.ByteBuffer;

/** Calls the native functions that the eBPF programs probe. The constants are those of `bpf_abi::java`. */
final class Probes {
    static final int NO_REQUEST = -1;
    static final int IS_INHERITED = 1;
    static final int IS_LOOKUP = 2;

    static final int RECEIVED = 0;
    static final int SENT = 1;
    static final int CIPHERTEXT = 2;
    /** The subject is the file descriptor of a socket rather than the ID of a session. */
    static final int ON_SOCKET = 4;

    /** The thread's next write is for the request that is pending on this file descriptor. */
    static native void call(int descriptor, int flags);

    static native void array(int what, long subject, byte[] array, int offset, int length);

    private static native void direct(int what, long subject, ByteBuffer buffer, int offset, int length);

    /** Reports the bytes from {@code start} up to the buffer's position. */
    static void buffer(int what, long subject, ByteBuffer buffer, int start) {
        int length = buffer.position() - start;
        if (length <= 0) return;
        if (buffer.isDirect()) {
            direct(what, subject, buffer, start, length);
        } else if (buffer.hasArray()) {
            array(what, subject, buffer.array(), buffer.arrayOffset() + start, length);
        } else {
            byte[] copy = new byte[length];
            buffer.get(start, copy);
            array(what, subject, copy, 0, length);
        }
    }
}
