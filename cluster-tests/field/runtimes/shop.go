// shop PORT BACKEND TLS_URL
package main

import (
	"crypto/tls"
	"io"
	"math/rand"
	"net/http"
	"os"
	"path"
	"time"
)

//go:noinline
func priceBasket() (total int) {
	for number := 0; number < 5e8; number++ {
		total += number * number % 7
	}
	return
}

func call(url string, done chan error) {
	time.Sleep(time.Duration(rand.Intn(20)) * time.Millisecond)
	response, err := http.Get(url)
	if err == nil {
		_, err = io.Copy(io.Discard, response.Body)
		response.Body.Close()
	}
	done <- err
}

func handle(_ http.ResponseWriter, request *http.Request) {
	url, done := os.Args[2]+path.Base(request.URL.Path), make(chan error)
	switch request.URL.Path {
	case "/burn":
		priceBasket()
		return
	case "/tls":
		url = os.Args[3]
	}
	go call(url, done)
	if err := <-done; err != nil {
		panic(err)
	}
}

func main() {
	http.DefaultTransport.(*http.Transport).TLSClientConfig = &tls.Config{InsecureSkipVerify: true}
	panic(http.ListenAndServe("127.0.0.1:"+os.Args[1], http.HandlerFunc(handle)))
}
