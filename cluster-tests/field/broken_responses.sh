# shellcheck shell=bash
# A response truncated by the server is an error; one that the client stops reading is not.

traffic() {
    serve 28034
    curl -s -o /dev/null '127.0.0.1:28034/broken/size={100,5000,3000000}/sent=0.{0,5,9}' || true
    curl -s -o /dev/null --max-filesize 10 '127.0.0.1:28034/unread/size={100,5000,3000000}' || true
}

actual() {
    query "SELECT Sum(request), Sum(server_error), Sum(timeout) FROM application WHERE server_port = 28034"
}

expected() { echo 12,9,0; }
