import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;

/** Shop PORT BACKEND TLS_URL */
class Shop {
    static volatile long total;

    static void priceBasket() {
        for (long number = 0; number < 100_000_000; number++) total += number % 7;
    }

    public static void main(String[] arguments) throws Exception {
        var client = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
        var server = HttpServer.create(new InetSocketAddress("127.0.0.1", Integer.parseInt(arguments[0])), 0);
        server.setExecutor(Executors.newFixedThreadPool(8));
        server.createContext("/", exchange -> {
            try (exchange) {
                var last = exchange.getRequestURI().getPath().replaceAll(".*/", "");
                var uri = URI.create(last.equals("tls") ? arguments[2] : arguments[1] + last);
                long delay = (long) (Math.random() * 20);
                var later = CompletableFuture.delayedExecutor(delay, TimeUnit.MILLISECONDS);
                if (last.equals("burn")) {
                    priceBasket();
                } else {
                    CompletableFuture.supplyAsync(() -> HttpRequest.newBuilder(uri).build(), later)
                            .thenCompose(request -> client.sendAsync(request, BodyHandlers.discarding()))
                            .join();
                }
                exchange.sendResponseHeaders(200, -1);
            }
        });
        server.start();
    }
}

/** The name that the agent's configuration selects. */
class AttachedShop extends Shop {}
