package metaflow.java;

import java.io.FileDescriptor;
import java.io.IOException;
import java.lang.reflect.Field;
import java.lang.reflect.Method;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.BitSet;
import java.util.concurrent.atomic.AtomicReferenceArray;
import java.util.stream.Stream;

/** A stream socket: its role, and the request that it serves or was last used for. */
final class Connection {
    /** Requests on sockets with a higher file descriptor are not followed. */
    private static final int DESCRIPTORS_MAX = 1 << 16;
    private static final AtomicReferenceArray<Connection> ALL = new AtomicReferenceArray<>(DESCRIPTORS_MAX);
    private static final Field NUMBER = Members.field("java.io.FileDescriptor", "fd");
    private static final Method LOCAL_PORT =
            Members.method("sun.nio.ch.Net", "localPort", FileDescriptor.class);
    private static final String LISTENING = "0A";

    /** The local ports of the connections that were opened before this agent started. */
    private static final BitSet CLIENT_PORTS = new BitSet();
    /** The file descriptors that were open then, and have not been used since. */
    private static final boolean[] IS_OLD = new boolean[DESCRIPTORS_MAX];

    final int number;
    final boolean isClient;
    private final FileDescriptor descriptor;
    private volatile Request request;
    private volatile boolean hasWritten = true;
    private volatile boolean isReading;
    /** Whether a client library has named the request, whichever thread then writes. */
    private volatile boolean isClaimed;
    /** Whether it has written more than a TLS handshake, which a pool may have begun for another request. */
    private volatile boolean hasCalled;
    /** Whether it has carried calls for several requests at once, so that a response can be for any. */
    private volatile boolean isShared;

    private Connection(FileDescriptor descriptor, int number, boolean isClient) {
        this.descriptor = descriptor;
        this.number = number;
        this.isClient = isClient;
    }

    /** A socket that was not seen connecting was accepted, unless it is older than this agent. */
    static Connection of(Object descriptor) throws ReflectiveOperationException {
        int number = NUMBER.getInt(descriptor);
        if (number < 0 || number >= DESCRIPTORS_MAX) return new Connection(null, number, false);
        Connection known = ALL.get(number);
        if (known != null && known.descriptor == descriptor) return known;
        boolean isClient = IS_OLD[number] && CLIENT_PORTS.get(localPort(descriptor));
        Connection added = new Connection((FileDescriptor) descriptor, number, isClient);
        IS_OLD[number] = false;
        return ALL.compareAndSet(number, known, added) ? added : ALL.get(number);
    }

    /** Handles a socket that connects, or that a client library takes from its pool. */
    static void onConnect(Object descriptor, Request cause, boolean isClaimed)
            throws ReflectiveOperationException {
        int number = NUMBER.getInt(descriptor);
        if (number < 0 || number >= DESCRIPTORS_MAX) return;
        Connection known = ALL.get(number);
        // A new connection is claimed before it connects.
        if (!isClaimed && known != null && known.descriptor == descriptor && known.isClaimed) return;
        Connection added = new Connection((FileDescriptor) descriptor, number, true);
        added.request = cause;
        added.isClaimed = isClaimed;
        added.hasWritten = false;
        ALL.set(number, added);
    }

    /** Notes the connections that exist already. Those without a listener at their local port are clients. */
    static void findClients() throws IOException {
        BitSet listening = new BitSet();
        for (Path table : new Path[] {Path.of("/proc/net/tcp"), Path.of("/proc/net/tcp6")}) {
            if (!Files.exists(table)) continue;
            try (Stream<String> lines = Files.lines(table)) {
                lines.skip(1).map(line -> line.trim().split(" +")).forEach(fields -> {
                    int port = Integer.parseInt(fields[1].substring(fields[1].indexOf(':') + 1), 16);
                    (fields[3].equals(LISTENING) ? listening : CLIENT_PORTS).set(port);
                });
            }
        }
        CLIENT_PORTS.andNot(listening);
        // A Unix socket has no port. As a client, it starts no request.
        CLIENT_PORTS.set(0);
        try (Stream<Path> open = Files.list(Path.of("/proc/self/fd"))) {
            open.mapToInt(path -> Integer.parseInt(path.getFileName().toString()))
                    .filter(number -> number < DESCRIPTORS_MAX)
                    .forEach(number -> IS_OLD[number] = true);
        }
    }

    private static int localPort(Object descriptor) {
        try {
            return (Integer) LOCAL_PORT.invoke(null, descriptor);
        } catch (ReflectiveOperationException closed) {
            return 0;
        }
    }

    boolean isServing(Request which) {
        // The kernel may already have delivered the next request to a read that has not returned yet.
        if (isReading && hasWritten) return false;
        return descriptor != null && request == which && ALL.get(number) == this;
    }

    void beforeRead() {
        isReading = true;
    }

    void afterRead(Context context, boolean hasBytes) {
        if (hasBytes) {
            if (isClient) {
                resume(context);
            } else {
                if (hasWritten) request = new Request(this);
                context.request = context.own = request;
            }
            hasWritten = false;
        }
        isReading = false;
    }

    /** Makes an event loop continue with the request that a client socket was last used for. */
    void resume(Context context) {
        if (context.isEventLoop) context.request = isShared ? null : request;
    }

    void beforeWrite(Context context) {
        if (isClient && !isClaimed) {
            if (hasCalled && hasWritten && request != null && request != context.request) isShared = true;
            if (!context.hasWrappedHandshake) hasCalled = true;
            request = context.request;
        }
        if (isClient) context.hasWrappedHandshake = false;
        if (isClient) context.declare(isClaimed ? request : context.request, 0);
        hasWritten = true;
    }
}
