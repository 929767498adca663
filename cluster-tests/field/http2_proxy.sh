# shellcheck shell=bash
# Traces are not mixed up by a proxy that multiplexes many streams on one connection.

traffic() {
    serve 28024
    cat >proxy.conf <<END
daemon off; worker_processes 1; pid $DEMO/proxy.pid; error_log $DEMO/log/proxy; user root;
events {}
http {
    $(nginx_temp_paths "$DEMO/nginx-temp")
    access_log off;
    upstream behind { server shop.test:28024; keepalive 8; }
    server {
        listen 127.0.0.1:28025 http2;
        location /work/ {
            proxy_pass http://behind/wait=.05/; proxy_http_version 1.1; proxy_set_header Connection "";
        }
    }
}
END
    background nginx -c "$DEMO/proxy.conf" -e "$DEMO/log/proxy"
    wait_for_port 28025
    seq -f 'http://shop.test:28025/work/%g' 60 >addresses
    h2load -n60 -c1 -m20 -i addresses | grep -q '60 2xx'
}

actual() { links 28024 | grep -v alone | awk -F, '{ print $1 }'; }

expected() { echo right; }
