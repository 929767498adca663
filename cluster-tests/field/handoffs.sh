# shellcheck shell=bash
# Calls that wait for another thread, a channel, a timer or a connection have no wrong link.

# Each gateway listens on 28700 plus its index, and calls the server on 28710 plus its index.
GATEWAYS=(java-http-client go-channel node-timer node-connection-limit go-growing-pool go-spawning-pool)

start_java() {
    cat >Handoffs.java <<'END'
import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.util.concurrent.Executors;

class Handoffs {
    public static void main(String[] none) throws Exception {
        var client = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
        var server = HttpServer.create(new InetSocketAddress("127.0.0.1", 28700), 0);
        server.setExecutor(Executors.newFixedThreadPool(8));
        server.createContext("/", exchange -> {
            try {
                var number = exchange.getRequestURI().getPath().replaceAll(".*/", "");
                var uri = URI.create("http://shop.test:28710/wait=.02/" + number);
                client.send(HttpRequest.newBuilder(uri).build(), BodyHandlers.discarding());
                exchange.sendResponseHeaders(200, -1);
                exchange.close();
            } catch (InterruptedException error) {
                throw new RuntimeException(error);
            }
        });
        server.start();
    }
}
END
    background java Handoffs.java
}

start_go() {
    cat >handoffs.go <<'END'
package main

import (
    "io"
    "log"
    "net/http"
    "path"
    "time"
)

type job struct {
    url  string
    done chan struct{}
}

func (job job) run() {
    response, err := http.Get(job.url)
    if err != nil {
        log.Fatal(err)
    }
    io.Copy(io.Discard, response.Body)
    response.Body.Close()
    close(job.done)
}

func (job job) spawn() {
    go job.run()
    <-job.done
}

func work(jobs chan job, run func(job)) {
    for job := range jobs {
        run(job)
    }
}

// Starts a worker whenever none is idle, and keeps working on the request after its job is done.
func growingPool(url string, run func(job)) http.HandlerFunc {
    jobs := make(chan job)
    return func(_ http.ResponseWriter, request *http.Request) {
        next := job{url + path.Base(request.URL.Path), make(chan struct{})}
        select {
        case jobs <- next:
        default:
            go func() {
                run(next)
                work(jobs, run)
            }()
        }
        <-next.done
        time.Sleep(300 * time.Millisecond)
    }
}

func main() {
    go http.ListenAndServe("127.0.0.1:28704", growingPool("http://shop.test:28714/wait=.02/", job.run))
    go http.ListenAndServe("127.0.0.1:28705", growingPool("http://shop.test:28715/wait=.02/", job.spawn))
    jobs := make(chan job, 100)
    for worker := 0; worker < 4; worker++ {
        go work(jobs, job.run)
    }
    http.HandleFunc("/", func(_ http.ResponseWriter, request *http.Request) {
        done := make(chan struct{})
        jobs <- job{"http://shop.test:28711/wait=.02/" + path.Base(request.URL.Path), done}
        <-done
    })
    log.Fatal(http.ListenAndServe("127.0.0.1:28701", nil))
}
END
    go build -o handoffs handoffs.go
    background ./handoffs
}

start_node_gateways() {
    cat >handoffs.js <<'END'
const http = require("http");
const [port, delay, maxSockets] = process.argv.slice(2).map(Number);
const agent = new http.Agent({ keepAlive: true, maxSockets });
http.createServer((request, response) => {
  const path = "/wait=.02/" + request.url.split("/").pop();
  const target = { host: "shop.test", port: port + 10, path, agent };
  const call = () => http.get(target, (result) => result.resume().on("end", () => response.end()));
  if (delay) setTimeout(call, Math.random() * delay);
  else call();
}).listen(port, "127.0.0.1");
END
    background node handoffs.js 28702 40 Infinity
    background node handoffs.js 28703 0 2
}

traffic() {
    local at
    for at in "${!GATEWAYS[@]}"; do serve $((28710 + at)); done
    start_java
    start_go
    start_node_gateways
    for at in "${!GATEWAYS[@]}"; do work_for_pool $((28700 + at)); done
}

# Without the gateway's own requests, no link could be wrong, so they are counted too.
actual() {
    local at served
    for at in "${!GATEWAYS[@]}"; do
        served=$(query "SELECT Sum(request) FROM application WHERE server_port = $((28700 + at))")
        links $((28710 + at)) | awk -F, -v name="${GATEWAYS[at]}" -v served="$served" '
            { count[$3 ? $3 : $1] = $2; calls += $2 }
            END {
                # Nothing shows that a goroutine has taken another job from a channel.
                wrong = count["wrong"] + (name ~ /^go-.*-pool/ ? 0 : count["heuristic"])
                printf "%s: %d requests, %d calls, %d wrong\n", name, served, calls, wrong
                printf "note: %s: %d linked, %d unlinked, %d wrong but marked as heuristic\n",
                    name, count["right"], count["alone"], count["heuristic"]
            }'
    done
}

expected() { printf '%s: 50 requests, 50 calls, 0 wrong\n' "${GATEWAYS[@]}"; }
