// HTTP server with one goroutine per connection. Each request runs three database queries over pooled
// connections: two concurrently in new goroutines, then one in its own. Arguments: PORT DSN, plus a
// certificate and key for TLS.
package main

import (
	"database/sql"
	"fmt"
	"net/http"
	"os"
	"strings"
	"sync"

	_ "github.com/lib/pq"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	database, err := sql.Open("postgres", os.Args[2])
	check(err)
	// Fewer connections than concurrent requests, so that some goroutines must wait for a free one.
	database.SetMaxOpenConns(16)
	database.SetMaxIdleConns(16)
	query := func(number, part string) {
		var one int
		check(database.QueryRow("SELECT 1 AS t" + number + "_" + part).Scan(&one))
	}
	http.HandleFunc("/t/", func(writer http.ResponseWriter, request *http.Request) {
		number := strings.TrimPrefix(request.URL.Path, "/t/")
		var parts sync.WaitGroup
		parts.Add(2)
		for _, part := range []string{"a", "b"} {
			part := part
			go func() {
				defer parts.Done()
				query(number, part)
			}()
		}
		parts.Wait()
		query(number, "c")
		fmt.Fprint(writer, "ok")
	})
	address := "127.0.0.1:" + os.Args[1]
	if len(os.Args) > 4 {
		check(http.ListenAndServeTLS(address, os.Args[3], os.Args[4], nil))
	}
	check(http.ListenAndServe(address, nil))
}
