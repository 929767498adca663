package metaflow.java;

import java.lang.reflect.Field;
import java.lang.reflect.Method;
import java.net.Socket;
import java.nio.ByteBuffer;
import javax.net.ssl.SSLEngine;

/**
 * Reports plaintext. An {@code SSLSocket} names its socket. An {@code SSLEngine} has none, so its ciphertext
 * is reported too, which the host's agent recognizes when it is sent.
 */
final class Tls {
    private static final Field RECORD_CONTEXT = Members.field("sun.security.ssl.OutputRecord", "tc");
    private static final Field TRANSPORT = Members.field("sun.security.ssl.TransportContext", "transport");
    private static final Field ENGINE_CONTEXT = Members.field("sun.security.ssl.SSLEngineImpl", "conContext");
    private static final Field UNDERLYING = Members.field("sun.security.ssl.BaseSSLSocketImpl", "self");
    private static final Field IMPLEMENTATION = Members.field("java.net.Socket", "impl");
    private static final Method DESCRIPTOR = Members.method("java.net.SocketImpl", "getFileDescriptor");
    static final Field CHANNEL_DESCRIPTOR = Members.field("sun.nio.ch.SocketChannelImpl", "fd");

    static void onSocketRead(Object socket, byte[] bytes, int offset, int length) throws Exception {
        Connection connection = connection(socket);
        if (connection == null) return;
        Probes.array(Probes.RECEIVED | Probes.ON_SOCKET, connection.number, bytes, offset, length);
    }

    static void onSocketWrite(Object record, byte[] bytes, int offset, int length) throws Exception {
        Connection connection = connection(TRANSPORT.get(RECORD_CONTEXT.get(record)));
        if (connection == null) return;
        Context context = Context.current();
        if (connection.isClient) context.declare(context.request, 0);
        Probes.array(Probes.SENT | Probes.ON_SOCKET, connection.number, bytes, offset, length);
    }

    /** Null if the socket is layered over something other than a socket of the JDK. */
    private static Connection connection(Object encrypted) throws Exception {
        Socket socket = (Socket) UNDERLYING.get(encrypted);
        Object descriptor = null;
        if (socket == encrypted || socket.getClass() == Socket.class) {
            Object implementation = IMPLEMENTATION.get(socket);
            if (implementation != null) descriptor = DESCRIPTOR.invoke(implementation);
        } else if (socket.getClass().getName().equals("sun.nio.ch.SocketAdaptor")) {
            descriptor = CHANNEL_DESCRIPTOR.get(socket.getChannel());
        }
        return descriptor == null ? null : Connection.of(descriptor);
    }

    /** Notes the positions of all sources and destinations. The engine rejects arguments that are invalid. */
    static void beforeEngineCall(ByteBuffer[] sources, ByteBuffer[] destinations) {
        if (sources == null || destinations == null) return;
        Context context = Context.current();
        int count = sources.length + destinations.length;
        if (context.positions == null || context.positions.length < count) context.positions = new int[count];
        for (int at = 0; at < count; at++) {
            ByteBuffer buffer = at < sources.length ? sources[at] : destinations[at - sources.length];
            context.positions[at] = buffer == null ? 0 : buffer.position();
        }
    }

    static void afterWrap(SSLEngine engine, boolean hasPlaintext, ByteBuffer[] sources, ByteBuffer[] outputs)
            throws Exception {
        Context context = Context.current();
        // The hooks were enabled during the call.
        if (context.positions == null) return;
        if (hasPlaintext && engine.getUseClientMode()) {
            Handoffs.Entry claim = Handoffs.find(engine);
            if (claim != null && context.isEventLoop) context.request = claim.request;
            context.declare(claim == null ? context.request : claim.request, 0);
        }
        long session = session(engine);
        if (hasPlaintext) report(Probes.SENT, session, sources, context.positions, 0);
        report(Probes.CIPHERTEXT, session, outputs, context.positions, sources.length);
    }

    /** A server may read a request with the end of the handshake, and decrypt it on another thread. */
    static void afterHandshakeRecord(SSLEngine engine) throws Exception {
        Context context = Context.current();
        if (context.request == null || context.request != context.own || engine.getUseClientMode()) return;
        Handoffs.bind(ENGINE_CONTEXT.get(engine), context.request);
    }

    static void afterUnwrap(SSLEngine engine, ByteBuffer[] sources, ByteBuffer[] outputs) throws Exception {
        Context context = Context.current();
        if (context.request == null) context.request = Handoffs.take(ENGINE_CONTEXT.get(engine));
        if (context.positions == null) return;
        report(Probes.RECEIVED, session(engine), outputs, context.positions, sources.length);
    }

    private static void report(int what, long session, ByteBuffer[] buffers, int[] positions, int first) {
        for (int at = 0; at < buffers.length; at++) {
            if (buffers[at] != null) Probes.buffer(what, session, buffers[at], positions[first + at]);
        }
    }

    /** Two hashes of 31 bits are unique enough. The high bits keep the ID apart from those of sockets. */
    private static long session(SSLEngine engine) throws Exception {
        long high = System.identityHashCode(engine);
        return 1L << 62 | high << 31 | System.identityHashCode(ENGINE_CONTEXT.get(engine));
    }
}
