package metaflow.java;

import java.util.List;

/**
 * A call of a hook that is added to a method.
 *
 * @param type the class. A leading {@code *} allows shaded copies, and a trailing one nested classes.
 * @param method the name and descriptor, with {@code L} for every reference type. Without a descriptor, it is
 *     every instance method of that name.
 * @param operands the hook's arguments: {@code result}, a local variable's index, or a field's name
 */
record Patch(String type, String method, At at, String hook, String... operands) {
    enum At {
        ENTRY,
        RETURN,
        /** At the entry, with {@link Hooks#exit} wherever the method ends. */
        AROUND,
    }

    private static final String CONCURRENT = "java/util/concurrent/";
    private static final String DISPATCHER = "sun/nio/ch/SocketDispatcher";
    private static final String SSL = "sun/security/ssl/";
    private static final String ENGINE_CALL = "(LIILII)L";
    private static final String NETTY = "*netty/util/concurrent/";
    private static final String TOMCAT = "org/apache/tomcat/util/threads/ThreadPoolExecutor";

    /** Every supported JDK has these methods. */
    static final List<Patch> REQUIRED = List.of(
            entry(DISPATCHER, "read(LJI)I", "beforeRead", "1"),
            entry(DISPATCHER, "readv(LJI)J", "beforeRead", "1"),
            exit(DISPATCHER, "read(LJI)I", "afterRead", "result", "1"),
            exit(DISPATCHER, "readv(LJI)J", "afterRead", "result", "1"),
            entry(DISPATCHER, "write(LJI)I", "beforeWrite", "1"),
            entry(DISPATCHER, "writev(LJI)J", "beforeWrite", "1"),
            entry("sun/nio/ch/Net", "static connect(LLLI)I", "connect", "1"),
            entry("sun/nio/ch/UnixDomainSockets", "static connect(LL)I", "connect", "0"),
            entry("sun/nio/ch/SocketChannelImpl", "finishConnect", "finishConnect", "fd"),
            entry("sun/nio/ch/SelectorImpl", "lockAndDoSelect", "select"),
            exit(SSL + "SSLSocketImpl$AppInputStream", "read(LII)I", "afterTlsRead",
                    "result", "this$0", "1", "2"),
            entry(SSL + "SSLSocketOutputRecord", "deliver(LII)V", "beforeTlsWrite", "0", "1", "2", "3"),
            entry(SSL + "SSLEngineImpl", "wrap" + ENGINE_CALL, "beforeEngineCall", "1", "4"),
            entry(SSL + "SSLEngineImpl", "unwrap" + ENGINE_CALL, "beforeEngineCall", "1", "4"),
            exit(SSL + "SSLEngineImpl", "wrap" + ENGINE_CALL, "afterWrap", "result", "0", "1", "4"),
            exit(SSL + "SSLEngineImpl", "unwrap" + ENGINE_CALL, "afterUnwrap", "result", "0", "1", "4"),
            entry("java/lang/Thread", "start", "create", "0"),
            entry(CONCURRENT + "ThreadPoolExecutor", "execute(L)V", "submit", "1"),
            entry(CONCURRENT + "ScheduledThreadPoolExecutor", "delayedExecute(L)V", "submit", "1"),
            // A running thread never leaves `runWorker`, so it would not see a patch there.
            exit(CONCURRENT + "ThreadPoolExecutor", "getTask()L", "begin", "result"),
            entry(CONCURRENT + "ThreadPoolExecutor$Worker", "run", "begin", "firstTask"),
            exit(CONCURRENT + "ForkJoinTask", "<init>", "create", "0"),
            around(CONCURRENT + "ForkJoinTask", "doExec", "0"));

    static final List<Patch> OPTIONAL = List.of(
            entry("java/net/InetAddress", "static getAddressesFromNameService(L)L", "lookUp"),
            entry("java/net/InetAddress", "static getAddressesFromNameService(LL)L", "lookUp"),
            entry("java/lang/VirtualThread", "start", "create", "0"),
            around(CONCURRENT + "CompletableFuture$*", "tryFire", "0"),
            around(CONCURRENT + "CompletableFuture$Async*", "run", "0"),
            entry("jdk/internal/net/http/Http1Exchange", "sendHeadersAsync", "claimConnection", "connection"),
            entry(TOMCAT, "execute(L)V", "submit", "1"),
            exit(TOMCAT, "getTask()L", "begin", "result"),
            entry(TOMCAT + "$Worker", "run", "begin", "firstTask"),
            entry(NETTY + "SingleThreadEventExecutor", "offerTask(L)Z", "submit", "1"),
            entry(NETTY + "AbstractScheduledEventExecutor", "schedule(L)L", "submit", "1"),
            around(NETTY + "AbstractEventExecutor", "static safeExecute(L)V", "0"),
            entry(NETTY + "DefaultPromise", "addListener0(L)V", "submit", "1"),
            around(NETTY + "DefaultPromise", "static notifyListener0(LL)V", "1"),
            entry("*netty/handler/ssl/SslHandler", "write", "claimEngine", "engine"));

    boolean isFor(String name) {
        int stem = type.length() - 1;
        if (type.charAt(0) == '*') return name.regionMatches(name.length() - stem, type, 1, stem);
        return type.charAt(stem) == '*' ? name.regionMatches(0, type, 0, stem) : name.equals(type);
    }

    private static Patch entry(String type, String method, String hook, String... operands) {
        return new Patch(type, method, At.ENTRY, hook, operands);
    }

    private static Patch exit(String type, String method, String hook, String... operands) {
        return new Patch(type, method, At.RETURN, hook, operands);
    }

    private static Patch around(String type, String method, String task) {
        return new Patch(type, method, At.AROUND, "enter", task);
    }
}
