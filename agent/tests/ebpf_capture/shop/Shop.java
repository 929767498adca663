import io.netty.bootstrap.*;
import io.netty.channel.*;
import io.netty.channel.nio.NioEventLoopGroup;
import io.netty.channel.pool.*;
import io.netty.channel.socket.nio.*;
import io.netty.handler.codec.http.*;
import io.netty.handler.ssl.SslHandler;
import jakarta.servlet.http.*;
import java.io.*;
import java.net.*;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.security.KeyStore;
import java.util.concurrent.*;
import javax.net.ssl.*;
import org.apache.catalina.connector.Connector;
import org.apache.catalina.startup.Tomcat;
import org.apache.tomcat.util.net.SSLHostConfig;
import org.apache.tomcat.util.net.SSLHostConfigCertificate;

/** Servers that call a backend twice for each request: /CASE/N causes /CASE/N/a and /CASE/N/b. */
public class Shop {
    static final char[] PASSWORD = "secret".toCharArray();
    static final ExecutorService POOL = Executors.newFixedThreadPool(3);
    static final ScheduledExecutorService TIMER = Executors.newScheduledThreadPool(2);
    static final ForkJoinPool FORKS = new ForkJoinPool(3);
    static HttpClient client;

    public static void main(String[] arguments) throws Exception {
        KeyStore keys = KeyStore.getInstance(new File("server.p12"), PASSWORD);
        var keyManagers = KeyManagerFactory.getInstance("PKIX");
        keyManagers.init(keys, PASSWORD);
        var trustManagers = TrustManagerFactory.getInstance("PKIX");
        trustManagers.init(keys);
        SSLContext tls = SSLContext.getInstance("TLS");
        tls.init(keyManagers.getKeyManagers(), trustManagers.getTrustManagers(), null);
        SSLContext.setDefault(tls);
        client = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
        tomcat(keys);
        netty(7103, null);
        netty(7104, tls);
        netty(7106, tls);
        ServerSocket blocking = tls.getServerSocketFactory().createServerSocket(7105);
        System.out.println("ready");
        while (true) {
            Socket peer = blocking.accept();
            new Thread(() -> serve(peer)).start();
        }
    }

    static void work(String path) throws Exception {
        String name = path.split("/")[1];
        String base = (name.endsWith("tls") ? "https://localhost:7002" : "http://127.0.0.1:7001") + path;
        String a = base + "/a", b = base + "/b";
        switch (name.split("_")[0]) {
            case "executor" -> {
                Future<?> first = POOL.submit(() -> get(a));
                TIMER.schedule(() -> get(b), 1, TimeUnit.MILLISECONDS).get();
                first.get();
            }
            case "future" -> CompletableFuture.runAsync(() -> get(a), POOL)
                    .thenRunAsync(() -> get(b), FORKS).join();
            case "thread" -> {
                Thread thread = new Thread(() -> get(a));
                thread.start();
                get(b);
                thread.join();
            }
            case "client" -> {
                client.send(request(a), BodyHandlers.ofString());
                get(b);
            }
            case "async" -> client.sendAsync(request(a), BodyHandlers.ofString())
                    .thenCompose(first -> client.sendAsync(request(b), BodyHandlers.ofString())).join();
            case "dns" -> POOL.submit(() -> get(a.replace("127.0.0.1", path.split("/")[2] + ".test"))).get();
            case "idle" -> {}
            default -> {
                get(a);
                get(b);
            }
        }
        if (name.equals("dns")) get(b);
    }

    static HttpRequest request(String url) {
        return HttpRequest.newBuilder(URI.create(url)).build();
    }

    static void get(String url) {
        try (InputStream body = URI.create(url).toURL().openStream()) {
            body.readAllBytes();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    static void serve(Socket peer) {
        try (peer; var lines = new BufferedReader(new InputStreamReader(peer.getInputStream()))) {
            for (String first; (first = lines.readLine()) != null; ) {
                while (!lines.readLine().isEmpty()) {}
                work(first.split(" ")[1]);
                peer.getOutputStream().write("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n".getBytes());
            }
        } catch (Exception closed) {
            // The client fails if it expected more.
        }
    }

    static void tomcat(KeyStore keys) throws Exception {
        Tomcat tomcat = new Tomcat();
        tomcat.setBaseDir("/tmp/tomcat");
        for (int port = 7100; port <= 7102; port++) {
            Connector connector = new Connector();
            connector.setPort(port);
            if (port == 7101) {
                var host = new SSLHostConfig();
                var certificate = new SSLHostConfigCertificate(host, SSLHostConfigCertificate.Type.UNDEFINED);
                certificate.setCertificateKeystore(keys);
                certificate.setCertificateKeystorePassword(new String(PASSWORD));
                host.addCertificate(certificate);
                connector.addSslHostConfig(host);
                connector.setProperty("SSLEnabled", "true");
            } else if (port == 7102 && Runtime.version().feature() >= 21) {
                Object virtual = Executors.class.getMethod("newVirtualThreadPerTaskExecutor").invoke(null);
                connector.getProtocolHandler().setExecutor((Executor) virtual);
            }
            tomcat.getService().addConnector(connector);
        }
        var context = tomcat.addContext("", null);
        Tomcat.addServlet(context, "shop", new HttpServlet() {
            protected void doGet(HttpServletRequest request, HttpServletResponse response) {
                String path = request.getRequestURI();
                try {
                    if (!path.startsWith("/servlet")) {
                        work(path);
                        return;
                    }
                } catch (Exception error) {
                    throw new IllegalStateException(error);
                }
                var later = request.startAsync();
                later.start(() -> {
                    for (String call : new String[] {"/a", "/b"}) get("http://127.0.0.1:7001" + path + call);
                    later.complete();
                });
            }
        }).setAsyncSupported(true);
        context.addServletMappingDecoded("/*", "shop");
        tomcat.start();
    }

    /** A gateway whose event loops share a pool with fewer connections than it has clients. */
    static void netty(int port, SSLContext tls) throws Exception {
        var loops = new NioEventLoopGroup(3);
        var backend = new Bootstrap().group(loops).channel(NioSocketChannel.class);
        backend.remoteAddress("127.0.0.1", tls == null ? 7001 : 7002);
        var pool = new FixedChannelPool(backend, new AbstractChannelPoolHandler() {
            public void channelCreated(Channel out) {
                encrypt(out, tls, true);
                out.pipeline().addLast(new HttpClientCodec(), new HttpObjectAggregator(1 << 20));
            }
        }, 5);
        var servers = new ServerBootstrap().group(loops).channel(NioServerSocketChannel.class);
        servers.childHandler(new ChannelInitializer<Channel>() {
            protected void initChannel(Channel in) {
                encrypt(in, tls, false);
                in.pipeline().addLast(new HttpServerCodec(), new HttpObjectAggregator(1 << 20));
                in.pipeline().addLast(new SimpleChannelInboundHandler<FullHttpRequest>() {
                    protected void channelRead0(ChannelHandlerContext context, FullHttpRequest request) {
                        if (request.uri().startsWith("/warm_up")) warmUp(pool, in);
                        else forward(pool, in, request.uri() + "/a");
                    }
                });
            }
        }).bind(port).sync();
    }

    static void encrypt(Channel channel, SSLContext tls, boolean isClient) {
        if (tls == null) return;
        SSLEngine engine = tls.createSSLEngine();
        engine.setUseClientMode(isClient);
        channel.pipeline().addLast(new SslHandler(engine));
    }

    /** Leaves a connection in the pool, whose first call is then for another request. */
    static void warmUp(ChannelPool pool, Channel in) {
        pool.acquire().addListener(acquired -> {
            Channel out = (Channel) acquired.getNow();
            out.pipeline().get(SslHandler.class).handshakeFuture().addListener(done -> {
                pool.release(out);
                var response = new DefaultFullHttpResponse(HttpVersion.HTTP_1_1, HttpResponseStatus.OK);
                HttpUtil.setContentLength(response, 0);
                in.writeAndFlush(response);
            });
        });
    }

    static void forward(ChannelPool pool, Channel in, String path) {
        pool.acquire().addListener(acquired -> {
            Channel out = (Channel) acquired.getNow();
            out.pipeline().addLast(new SimpleChannelInboundHandler<FullHttpResponse>() {
                protected void channelRead0(ChannelHandlerContext context, FullHttpResponse response) {
                    out.pipeline().remove(this);
                    pool.release(out);
                    if (path.endsWith("/a")) forward(pool, in, path.replaceAll("a$", "b"));
                    else in.writeAndFlush(response.retain());
                }
            });
            out.writeAndFlush(new DefaultFullHttpRequest(HttpVersion.HTTP_1_1, HttpMethod.GET, path));
        });
    }
}
