package metaflow.java;

import java.lang.reflect.Field;
import java.lang.reflect.Method;

/** The JDK's {@code HttpClient} writes on any of its threads, so each exchange claims its connection. */
final class HttpClients {
    private static final String PACKAGE = "jdk.internal.net.http.";
    private static final boolean IS_PRESENT = ModuleLayer.boot().findModule("java.net.http").isPresent();
    private static final Method CHANNEL =
            IS_PRESENT ? Members.method(PACKAGE + "HttpConnection", "channel") : null;
    private static final Field ENGINE =
            IS_PRESENT ? Members.field(PACKAGE + "AbstractAsyncSSLConnection", "engine") : null;

    static void claim(Object connection, Request request) throws ReflectiveOperationException {
        if (ENGINE.getDeclaringClass().isInstance(connection)) {
            Handoffs.bind(ENGINE.get(connection), request);
        } else {
            Connection.onConnect(Tls.CHANNEL_DESCRIPTOR.get(CHANNEL.invoke(connection)), request, true);
        }
    }
}
