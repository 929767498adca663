# shellcheck shell=bash
# A response that the server breaks off is an error; one that the client does not read to its end is none.

traffic() {
    serve 28034
    curl -s -o /dev/null '127.0.0.1:28034/broken/size={100,5000,3000000}/sent=0.{0,5,9}' || true
    curl -s -o /dev/null --max-filesize 10 '127.0.0.1:28034/unread/size={100,5000,3000000}' || true
}

answer() {
    ask "SELECT Sum(request), Sum(server_error), Sum(timeout) FROM application WHERE server_port = 28034"
}

right() { echo 12,9,0; }
