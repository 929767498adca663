// Go test programs: a shop that queries a database and a stock service ("store") for each order, that
// service, and clients.
//
// Usage: shop serve CERTIFICATE KEY STORE DSN | shop store | shop buy URL CUSTOMERS ORDERS
// | shop crowd URL ORDERS | shop twice URL TIMES
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"database/sql"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"os"
	"reflect"
	"strconv"
	"strings"
	"sync"

	_ "github.com/lib/pq"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func listen() net.Listener {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	fmt.Println(listener.Addr().(*net.TCPAddr).Port)
	return listener
}

func get(client *http.Client, url string) {
	getWithContext(context.Background(), client, url)
}

func getWithContext(ctx context.Context, client *http.Client, url string) {
	request, err := http.NewRequestWithContext(ctx, "GET", url, nil)
	check(err)
	response, err := client.Do(request)
	check(err)
	body, err := io.ReadAll(response.Body)
	check(err)
	response.Body.Close()
	if response.StatusCode != 200 || len(body) == 0 {
		panic(response.Status)
	}
}

// Returns a client whose pool is large enough that no connection is closed.
func pooled(connections int) *http.Client {
	return &http.Client{Transport: &http.Transport{
		MaxIdleConns:        connections,
		MaxIdleConnsPerHost: connections,
		TLSClientConfig:     &tls.Config{InsecureSkipVerify: true},
	}}
}

// Per order, two goroutines query the database and one calls the store; then the handler runs its own query.
func serve(certificate, key, store, dsn string) {
	var database *sql.DB
	if dsn != "" {
		var err error
		database, err = sql.Open("postgres", dsn)
		check(err)
		database.SetMaxOpenConns(8)
		database.SetMaxIdleConns(8)
	}
	client := pooled(64)
	query := func(order, part string) {
		var one int
		check(database.QueryRow("SELECT 1 AS order_" + order + "_" + part).Scan(&one))
	}
	http.HandleFunc("/order/", func(writer http.ResponseWriter, request *http.Request) {
		order := strings.TrimPrefix(request.URL.Path, "/order/")
		var parts sync.WaitGroup
		work := []func(){func() { get(client, store+"/stock/"+order) }}
		if database != nil {
			work = append(work, func() { query(order, "a") }, func() { query(order, "b") })
		}
		parts.Add(len(work))
		for _, part := range work {
			part := part
			go func() {
				defer parts.Done()
				part()
			}()
		}
		parts.Wait()
		if database != nil {
			query(order, "c")
		}
		fmt.Fprint(writer, strings.Repeat("x", 30000))
	})
	http.HandleFunc("/ready/", func(writer http.ResponseWriter, request *http.Request) {
		fmt.Fprint(writer, "yes")
	})
	// Keeps running after the client has canceled, until /free/ is requested.
	free := make(chan struct{})
	http.HandleFunc("/hold/", func(writer http.ResponseWriter, request *http.Request) {
		writer.(http.Flusher).Flush()
		<-free
	})
	http.HandleFunc("/free/", func(writer http.ResponseWriter, request *http.Request) {
		close(free)
		fmt.Fprint(writer, "yes")
	})
	if certificate == "" {
		check(http.Serve(listen(), nil))
	}
	// Disable HTTP/2 unless it was requested.
	server := &http.Server{}
	if os.Getenv("SHOP_HTTP2") == "" {
		server.TLSNextProto = map[string]func(*http.Server, *tls.Conn, http.Handler){}
	}
	// Available since Go 1.24.
	if config := reflect.ValueOf(server).Elem().FieldByName("HTTP2"); config.IsValid() {
		config.Set(reflect.New(config.Type().Elem()))
		config.Elem().FieldByName("MaxConcurrentStreams").SetInt(maxStreams)
	}
	check(server.ServeTLS(listen(), certificate, key))
}

func buy(url string, customers, orders int) {
	client := pooled(customers)
	if os.Getenv("SHOP_HTTP2") != "" {
		client.Transport.(*http.Transport).ForceAttemptHTTP2 = true
	}
	var all sync.WaitGroup
	all.Add(customers)
	for customer := 0; customer < customers; customer++ {
		customer := customer
		go func() {
			defer all.Done()
			for order := 0; order < orders; order++ {
				get(client, fmt.Sprintf("%s/order/%d_%d", url, customer, order))
			}
		}()
	}
	all.Wait()
}

// Maximum concurrent streams per HTTP/2 connection. Even with the queued requests, this is fewer than the
// agent can track.
const maxStreams = 60

// Fills all stream slots of a connection with canceled requests, so that later orders queue in the server.
// Prints a line once all are sent, and frees the slots after reading a line from stdin.
func crowd(url string, orders int) {
	client := pooled(1)
	client.Transport.(*http.Transport).ForceAttemptHTTP2 = true
	get(client, url+"/ready/")
	ctx, cancel := context.WithCancel(context.Background())
	var held, sent, bought sync.WaitGroup
	held.Add(maxStreams)
	for slot := 0; slot < maxStreams; slot++ {
		go func() {
			request, err := http.NewRequestWithContext(ctx, "GET", url+"/hold/", nil)
			check(err)
			_, err = client.Do(request)
			check(err)
			held.Done()
		}()
	}
	held.Wait()
	cancel()
	sent.Add(orders)
	bought.Add(orders)
	for order := 0; order < orders; order++ {
		order := order
		go func() {
			defer bought.Done()
			var once sync.Once
			trace := &httptrace.ClientTrace{WroteRequest: func(httptrace.WroteRequestInfo) { once.Do(sent.Done) }}
			traced := httptrace.WithClientTrace(context.Background(), trace)
			getWithContext(traced, client, fmt.Sprintf("%s/order/crowd_%d", url, order))
		}()
	}
	sent.Wait()
	fmt.Println("sent")
	bufio.NewReader(os.Stdin).ReadString('\n')
	get(pooled(1), url+"/free/")
	bought.Wait()
}

// Sends the same request repeatedly over one HTTP/2 connection, in two rounds. After each round, prints a
// line and waits for one on stdin.
func twice(url string, times int) {
	client := pooled(1)
	client.Transport.(*http.Transport).ForceAttemptHTTP2 = true
	lines := bufio.NewReader(os.Stdin)
	for part := 0; part < 2; part++ {
		for time := 0; time < times; time++ {
			get(client, url+"/ready/")
		}
		fmt.Println("requested")
		lines.ReadString('\n')
	}
}

func main() {
	// Exit when the parent closes stdin.
	if os.Args[1] == "serve" || os.Args[1] == "store" {
		go func() {
			io.Copy(io.Discard, os.Stdin)
			os.Exit(0)
		}()
	}
	switch os.Args[1] {
	case "serve":
		serve(os.Args[2], os.Args[3], os.Args[4], os.Args[5])
	case "store":
		http.HandleFunc("/stock/", func(writer http.ResponseWriter, request *http.Request) {
			fmt.Fprint(writer, "much")
		})
		check(http.Serve(listen(), nil))
	case "buy":
		customers, err := strconv.Atoi(os.Args[3])
		check(err)
		orders, err := strconv.Atoi(os.Args[4])
		check(err)
		buy(os.Args[2], customers, orders)
	case "twice":
		times, err := strconv.Atoi(os.Args[3])
		check(err)
		twice(os.Args[2], times)
	case "crowd":
		orders, err := strconv.Atoi(os.Args[3])
		check(err)
		crowd(os.Args[2], orders)
	}
}
