# shellcheck shell=bash
# One trace connects SkyWalking and OpenTelemetry across nginx, and fills their gaps; requests count once.

prepare() { setup_senders; }

traffic() {
    use_senders
    serve 28660
    STOCK_PORT=28660 shop otel-py cart 28661
    proxy 28662 28661
    shop sky-py front 28663 http://shop.test:28662
    warm_up 28661 cart
    warm_up 28663 front
    order 28663 1 20
}

# The same tree must be found from either tracer's trace ID, apart from DNS lookups.
# Packets repeat what the processes show, and
# which evidence links nginx's two requests depends on how they interleave with others.
actual() {
    local service table
    for service in front cart; do
        metaflow trace "$(trace_id "$service" /order/7)" -o csv | tr -d '\r"' |
            awk -F, 'NR > 1 && $6 != "local" && $7 != "curl" && !/ DNS / { print $6, $7, $8 }' |
            sed -E 's/^(c-p nginx) (syscall|event_loop|span_id)$/\1/'
    done
    for table in application.1s application.1m requests; do
        query "SELECT auto_service_1, Sum(request) FROM $table WHERE time > now() - 7200
            AND endpoint LIKE '/order/%' AND auto_service_1 REGEXP 'front|cart' GROUP BY 1 ORDER BY 1" | xargs
    done
    query "SELECT DISTINCT auto_service FROM logs WHERE app_service IN ('front', 'cart')
        AND body LIKE '%order 7%' ORDER BY 1" | xargs
}

expected() {
    local front="front.py" cart="cart.py"
    printf "s-p $front tcp_seq
s-app $front connection
c-app $front parent_span_id
c-p $front span_id
s-p nginx tcp_seq
c-p nginx
s-p $cart tcp_seq
s-app $cart connection
c-p $cart syscall
s-p field/server.py tcp_seq\n%.0s" 1 2
    printf "$cart,20 $front,20\n%.0s" 1 2 3
    echo "$cart $front"
}
