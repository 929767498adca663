# shellcheck shell=bash
# Work done in a thread pool is linked to the request that submitted it.

traffic() {
    serve 28022
    cat >Workers.java <<'END'
import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;
import java.net.URL;
import java.util.concurrent.Executors;

class Workers {
    public static void main(String[] none) throws Exception {
        var workers = Executors.newFixedThreadPool(4);
        var server = HttpServer.create(new InetSocketAddress("127.0.0.1", 28023), 0);
        server.setExecutor(Executors.newFixedThreadPool(8));
        server.createContext("/", exchange -> {
            try {
                var number = exchange.getRequestURI().getPath().replaceAll(".*/", "");
                var url = new URL("http://shop.test:28022/wait=.02/" + number);
                workers.submit(() -> url.openStream().readAllBytes()).get();
                exchange.sendResponseHeaders(200, -1);
                exchange.close();
            } catch (Exception error) {
                throw new RuntimeException(error);
            }
        });
        server.start();
    }
}
END
    background java Workers.java
    work_for_pool 28023
}

actual() { links 28022 | awk -F, '$1 == "wrong" || ($1 == "right" && $2 > 40) { print $1 }'; }

expected() { echo right; }
