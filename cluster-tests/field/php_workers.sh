# shellcheck shell=bash
# The calls of concurrent PHP-FPM workers are linked to their requests.

# shellcheck source=/dev/null
. "$FIELD/protocol_fastcgi.sh"

traffic() {
    serve 28425
    mkdir php && cd php || return
    cat >index.php <<'END'
<?php echo file_get_contents('http://127.0.0.1:28425/wait=.02/' . basename($_SERVER['REQUEST_URI']));
END
    printf '%s\n' error_log=/dev/null '[shop]' user=root listen=127.0.0.1:28426 pm=static pm.max_children=4 \
        >php.conf
    cat >nginx.conf <<END
daemon off; user root; pid pid; events {}
http {
    access_log off; $(printf '%s_temp_path tmp; ' client_body proxy fastcgi scgi uwsgi)
    fastcgi_param SCRIPT_FILENAME $PWD/index.php;
    fastcgi_param REQUEST_METHOD GET;
    fastcgi_param REQUEST_URI \$request_uri;
    server { listen 127.0.0.1:28427; location / { fastcgi_pass 127.0.0.1:28426; } }
}
END
    local root=$PEERS/root
    background env LD_LIBRARY_PATH="$root/usr/lib/$(uname -m)-linux-gnu" \
        "$(find {"$root",}/usr/sbin -name 'php-fpm?.*' -print -quit)" -n -F -R -y php.conf
    background nginx -p "$PWD" -c nginx.conf -e stderr
    wait_for_port 28426 28427
    python3 "$FIELD/users.py" http://127.0.0.1:28427 50 8
}

actual() { links 28425; }

expected() { echo right,50; }
