# shellcheck shell=bash
# An asynchronous client does not cost the calls on a request's own thread their links, and gets no wrong one.

traffic() {
    serve 28430
    serve 28431
    cat >Mixed.java <<'END'
import com.sun.net.httpserver.HttpServer;
import java.net.*;
import java.net.http.*;
import java.util.concurrent.Executors;

class Mixed {
    public static void main(String[] none) throws Exception {
        var client = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
        var server = HttpServer.create(new InetSocketAddress("127.0.0.1", 28432), 0);
        server.setExecutor(Executors.newFixedThreadPool(8));
        server.createContext("/", exchange -> {
            try (exchange) {
                var path = "/wait=.05/" + exchange.getRequestURI().getPath().replaceAll(".*/", "");
                var request = HttpRequest.newBuilder(URI.create("http://shop.test:28431" + path)).build();
                client.send(request, HttpResponse.BodyHandlers.discarding());
                new URL("http://shop.test:28430" + path).openStream().readAllBytes();
                exchange.sendResponseHeaders(200, -1);
            } catch (InterruptedException error) {
                throw new RuntimeException(error);
            }
        });
        server.start();
    }
}
END
    background java Mixed.java
    wait_for_port 28432
    python3 "$FIELD/users.py" http://shop.test:28432 50 8
}

actual() {
    links 28430
    links 28431 | sed '/^wrong/!s/^/note: HttpClient: /'
}

expected() { echo right,50; }
