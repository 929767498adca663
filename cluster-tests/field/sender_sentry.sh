# shellcheck shell=bash
# Sentry's SDKs for Python and Node.js deliver every error, as one problem, and every span.

prepare() { setup_senders; }

send() {
    use_senders
    python "$SENDER_SOURCES/send.py" sentry "sentry-py-$1"
    node "$SENDER_SOURCES/send.js" sentry "sentry-js-$1"
}

stored() {
    query "SELECT app_service, Count(row), Uniq(attribute.exception.message),
        Uniq(attribute.sentry.fingerprint)
        FROM logs WHERE app_service LIKE 'sentry-__-$1' AND level = 'error' GROUP BY 1 ORDER BY 1"
    query "SELECT app_service, Count(row) FROM spans WHERE app_service LIKE 'sentry-__-$1'
        AND trace_id IN (SELECT trace_id FROM logs WHERE app_service LIKE 'sentry-__-$1')
        GROUP BY 1 ORDER BY 1"
}

sent() { printf '%s\n' "sentry-js-$1,50,50,1" "sentry-py-$1,50,50,1" "sentry-js-$1,50" "sentry-py-$1,50"; }

traffic() { send 0; }
actual() { stored 0; }
expected() { sent 0; }
