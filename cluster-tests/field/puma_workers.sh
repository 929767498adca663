# shellcheck shell=bash
# If one thread reads a request and another responds, the latter's calls are linked to the request.

prepare() { setup_packages puma; }

traffic() {
    serve 28230
    cat >config.ru <<'END'
require "net/http"
run ->(env) do
  Net::HTTP.get(URI("http://127.0.0.1:28230/wait=.02/#{env["PATH_INFO"][/\d+/]}"))
  [200, {}, ["ok"]]
end
END
    background puma -q -t 5:5 -b tcp://127.0.0.1:28231 config.ru
    wait_for_port 28231
    python3 "$FIELD/users.py" http://127.0.0.1:28231 200 8
}

actual() { mostly_linked 28230 200; }

expected() { echo linked; }
