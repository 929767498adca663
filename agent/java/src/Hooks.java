package metaflow.java;

import java.nio.ByteBuffer;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.SSLEngineResult;

/**
 * The methods that patched code calls. They never throw: the first failure disables all of them, because the
 * state that it leaves could cause wrong links.
 */
public final class Hooks {
    static volatile boolean isEnabled;

    private Hooks() {}

    /** The running task hands off a task, which is to run once. */
    public static void submit(Object task) {
        if (isEnabled) try {
            Handoffs.put(task, Context.current().request);
        } catch (Throwable error) {
            stop(error);
        }
    }

    /** The running task creates a future's stage or a fork-join task, or starts a thread. */
    public static void create(Object task) {
        if (isEnabled) try {
            Request request = Context.current().request;
            if (request != null) Handoffs.bind(task, request);
        } catch (Throwable error) {
            stop(error);
        }
    }

    /** A pool's thread turns to its next task. */
    public static void begin(Object task) {
        if (isEnabled) try {
            Context.current().request = Handoffs.take(task);
        } catch (Throwable error) {
            stop(error);
        }
    }

    /** A task runs within another. Each call is followed by one of {@link #exit}. */
    public static void enter(Object task) {
        if (isEnabled) try {
            Context.current().enter(Handoffs.take(task));
        } catch (Throwable error) {
            stop(error);
        }
    }

    public static void exit() {
        if (isEnabled) try {
            Context.current().exit();
        } catch (Throwable error) {
            stop(error);
        }
    }

    public static void select() {
        if (isEnabled) try {
            Context context = Context.current();
            context.isEventLoop = true;
            context.hasWrappedHandshake = false;
            context.request = null;
        } catch (Throwable error) {
            stop(error);
        }
    }

    public static void lookUp() {
        if (isEnabled) try {
            Context context = Context.current();
            context.declare(context.request, Probes.IS_LOOKUP);
        } catch (Throwable error) {
            stop(error);
        }
    }

    public static void connect(Object descriptor) {
        if (isEnabled) try {
            Connection.onConnect(descriptor, Context.current().request, false);
        } catch (Throwable error) {
            stop(error);
        }
    }

    public static void finishConnect(Object descriptor) {
        if (isEnabled) try {
            Connection.of(descriptor).resume(Context.current());
        } catch (Throwable error) {
            stop(error);
        }
    }

    public static void beforeRead(Object descriptor) {
        if (isEnabled) try {
            Connection.of(descriptor).beforeRead();
        } catch (Throwable error) {
            stop(error);
        }
    }

    public static void afterRead(long length, Object descriptor) {
        if (isEnabled) try {
            Connection.of(descriptor).afterRead(Context.current(), length > 0);
        } catch (Throwable error) {
            stop(error);
        }
    }

    public static void beforeWrite(Object descriptor) {
        if (isEnabled) try {
            Connection.of(descriptor).beforeWrite(Context.current());
        } catch (Throwable error) {
            stop(error);
        }
    }

    public static void claimConnection(Object connection) {
        if (isEnabled) try {
            HttpClients.claim(connection, Context.current().request);
        } catch (Throwable error) {
            stop(error);
        }
    }

    /** Netty encrypts what it is given only after the handshake, and then for whoever completed that. */
    public static void claimEngine(Object engine) {
        if (isEnabled) try {
            Handoffs.bind(engine, Context.current().request);
        } catch (Throwable error) {
            stop(error);
        }
    }

    public static void afterTlsRead(long length, Object socket, Object bytes, int offset) {
        if (isEnabled) try {
            if (length > 0) Tls.onSocketRead(socket, (byte[]) bytes, offset, (int) length);
        } catch (Throwable error) {
            stop(error);
        }
    }

    public static void beforeTlsWrite(Object record, Object bytes, int offset, int length) {
        if (isEnabled) try {
            if (length > 0) Tls.onSocketWrite(record, (byte[]) bytes, offset, length);
        } catch (Throwable error) {
            stop(error);
        }
    }

    public static void beforeEngineCall(Object sources, Object outputs) {
        if (isEnabled) try {
            Tls.beforeEngineCall((ByteBuffer[]) sources, (ByteBuffer[]) outputs);
        } catch (Throwable error) {
            stop(error);
        }
    }

    public static void afterWrap(Object result, Object engine, Object sources, Object outputs) {
        if (isEnabled) try {
            boolean hasPlaintext = ((SSLEngineResult) result).bytesConsumed() > 0;
            if (((SSLEngineResult) result).bytesProduced() > 0 && ((SSLEngine) engine).getUseClientMode()) {
                Context.current().hasWrappedHandshake = !hasPlaintext;
            }
            Tls.afterWrap((SSLEngine) engine, hasPlaintext, (ByteBuffer[]) sources, (ByteBuffer[]) outputs);
        } catch (Throwable error) {
            stop(error);
        }
    }

    public static void afterUnwrap(Object result, Object engine, Object sources, Object outputs) {
        if (isEnabled) try {
            if (((SSLEngineResult) result).bytesProduced() > 0) {
                Tls.afterUnwrap((SSLEngine) engine, (ByteBuffer[]) sources, (ByteBuffer[]) outputs);
            } else if (((SSLEngineResult) result).bytesConsumed() > 0) {
                Tls.afterHandshakeRecord((SSLEngine) engine);
            }
        } catch (Throwable error) {
            stop(error);
        }
    }

    private static void stop(Throwable cause) {
        isEnabled = false;
        try {
            System.err.println("MetaFlow's Java agent has stopped: " + cause);
        } catch (Throwable again) {
            // The stack or the heap is still exhausted. The host's agent counts the TLS that it misses.
        }
    }
}
