package metaflow.java;

import java.util.Arrays;

/** The request that a thread, platform or virtual, is working on. */
final class Context {
    private static final ThreadLocal<Context> CURRENT = new ThreadLocal<>();
    private static final Request[] NONE = {};

    /** Null if there is none. */
    Request request;
    /** The request that this thread has read itself. */
    Request own;
    /** Whether the thread uses a selector, and so turns to whichever request a socket is ready for. */
    boolean isEventLoop;
    /** The positions of the buffers at the start of an {@code SSLEngine} call. */
    int[] positions;
    /** Whether the last record that the thread has encrypted as a client is unsent and has no plaintext. */
    boolean hasWrappedHandshake;

    /** The requests of the tasks within which the running one is nested. */
    private Request[] outer = NONE;
    private int depth;

    static Context current() {
        Context context = CURRENT.get();
        if (context == null) {
            context = new Context();
            context.request = Handoffs.take(Thread.currentThread());
            CURRENT.set(context);
        }
        return context;
    }

    void enter(Request inner) {
        if (depth == outer.length) outer = Arrays.copyOf(outer, 2 * depth + 2);
        outer[depth++] = request;
        request = inner;
    }

    /** A task may have begun before the hooks were enabled. Its thread then had no request. */
    void exit() {
        request = depth == 0 ? null : outer[--depth];
    }

    /** Reports that the thread's next write is for this request, or for none. */
    void declare(Request cause, int flags) {
        int descriptor = cause != null && cause.isCurrent() ? cause.connection.number : Probes.NO_REQUEST;
        Probes.call(descriptor, cause == own && !isEventLoop ? flags : flags | Probes.IS_INHERITED);
    }
}
