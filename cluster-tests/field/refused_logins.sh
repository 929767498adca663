# shellcheck shell=bash
# A PostgreSQL login that is refused after authentication is an error.

traffic() {
    local psql=(psql -h shop.test -p "$POSTGRES")
    "${psql[@]}" -U postgres -c 'CREATE ROLE refused LOGIN CONNECTION LIMIT 0' -c 'CREATE ROLE lost LOGIN'
    for _ in {1..5}; do
        "${psql[@]}" -U refused postgres -c '' || true
        "${psql[@]}" -U lost nowhere -c '' || true
        "${psql[@]}" -U lost postgres -c ''
    done
}

actual() {
    query "SELECT Sum(request), Sum(client_error), Sum(server_error) FROM application
        WHERE server_port = $POSTGRES AND match(endpoint, '(?i)^login.* (refused|lost)')"
}

expected() { echo 15,5,5; }
