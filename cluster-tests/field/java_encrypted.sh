# shellcheck shell=bash
# A service is visible even if its TLS traffic cannot be decoded.

traffic() {
    cat >Encrypted.java <<'END'
import com.sun.net.httpserver.*;
import java.io.File;
import java.net.*;
import java.security.KeyStore;
import javax.net.ssl.*;

class Encrypted {
    public static void main(String[] role) throws Exception {
        if (role[0].equals("client")) {
            for (int number = 0; number < 50; number++) {
                new URL("https://localhost:28026/" + number).openStream().readAllBytes();
            }
            return;
        }
        var secret = "secret".toCharArray();
        var keys = KeyManagerFactory.getInstance("PKIX");
        keys.init(KeyStore.getInstance(new File("keys"), secret), secret);
        var context = SSLContext.getInstance("TLS");
        context.init(keys.getKeyManagers(), null, null);
        var server = HttpsServer.create(new InetSocketAddress("127.0.0.1", 28026), 0);
        server.setHttpsConfigurator(new HttpsConfigurator(context));
        server.createContext("/", exchange -> {
            exchange.sendResponseHeaders(200, 2);
            exchange.getResponseBody().write("ok".getBytes());
            exchange.close();
        });
        server.start();
        new File("listening").createNewFile();
    }
}
END
    keytool -genkeypair -keyalg EC -dname CN=localhost -ext san=dns:localhost -keystore keys \
        -storepass secret -alias own 2>/dev/null
    background java Encrypted.java server
    # Probing the port would add refused connections, which belong to the host because no process has it yet.
    until_true 60 "the Java server" test -e listening
    java -Djavax.net.ssl.trustStore=keys -Djavax.net.ssl.trustStorePassword=secret Encrypted.java client
}

actual() {
    query "SELECT auto_service_1 FROM network_map WHERE server_port = 28026 GROUP BY auto_service_1"
    metaflow top --since 3600s --once | awk '/Encrypted/ { print $2; exit }'
}

expected() { printf 'Encrypted.java\nTLS\n'; }
