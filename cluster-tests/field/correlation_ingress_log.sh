# shellcheck shell=bash
# An ingress log with only request IDs is joined with an application log that has only trace IDs.

prepare() { setup_senders; }

traffic() {
    use_senders
    shop otel-py behind-ingress 28673
    proxy 28674 28673
    shop otel-js browser 28675 http://shop.test:28674
    order 28675 1 20
    python "$SENDER_SOURCES/send.py" loki ingress <"$DEMO/access-28674.log"
}

actual() { query "$(documented "Join an ingress log with the application's log")" | cut -d' ' -f2- | sort; }

expected() { printf '/order/%s 500,order %s\n' 10 10 20 20; }
