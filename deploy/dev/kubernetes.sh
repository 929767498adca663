# shellcheck shell=bash
# ./dev kubernetes: node and agent as deploy/kubernetes runs them, in a real Kubernetes with a small shop. The
# map has to say what kubectl says. Read by ./dev; cluster.sh starts the Kubernetes.

kubernetes_usage="usage: ./dev kubernetes [shop] [pods]  parts to run; see cluster-tests/kubernetes"

# How long the map may take to become right.
MAP_SECONDS_MAX=60
# How much more memory the node may take for 10,000 pods.
CROWD_MB_MAX=300

kubernetes_stop() {
    trap '' INT TERM
    cluster_stop
    # The programs are ended before their mounts go, and their files last.
    local files=$DEMO
    DEMO=$DEMO/none
    demo_stop
    cluster_clean
    rm -rf --one-file-system "$files"
}

# Where catalogs find the pods of the stock: there is no DNS here.
tell_addresses_of_stock() {
    kubectl get pods -n shop -l app=stock -o jsonpath='{.items[0].status.podIP}' |
        sed 's|.*|http://&:8080/cgi-bin/ask|' >"$DEMO/addresses/stock"
}

start_shop() {
    mkdir "$DEMO/addresses"
    sed "s|ADDRESSES|$DEMO/addresses|" "$SHOP/shop.yaml" | kubectl apply -f - >/dev/null
    wait_for_shop
}

wait_for_shop() {
    local name
    for name in deployment/{buyer,front,catalog,pay} statefulset/stock; do
        kubectl rollout status -n shop --timeout=90s "$name" >/dev/null || fail "$name does not run"
    done
    # Pods that are replaced end a second later.
    until_true 60 "the end of old pods" sh -c "! kubectl get pods -n shop | grep -q Terminating"
    tell_addresses_of_stock
}

# An image as deploy/kubernetes/Dockerfile makes it, and one with a web server.
make_image() {
    local name files=()
    for name in metaflow metaflow-agent; do
        strip -o "$DEMO/$name" "$CARGO_TARGET_DIR/debug/$name"
        files+=("$DEMO/$name=/bin/$name")
    done
    mapfile -t -O "${#files[@]}" files < <(ldd "$DEMO"/metaflow{,-agent} "$METAFLOW_ENGINE" |
        grep -oP '\s\K/lib\S+' | sort -u | sed 's/.*/&=&/')
    cluster_image metaflow "${files[@]}" "$METAFLOW_ENGINE=/bin/libchdb.so"
    rm "$DEMO"/metaflow{,-agent}
    printf '#!/bin/sh\nexec httpd -f -p 8080 -h /www\n' >"$DEMO/run"
    cluster_image shop "$DEMO/run=/run" "$SHOP/ask.sh=/www/cgi-bin/ask"
}

# apply_example FILE [SED'S ARGUMENTS...]: a file of deploy/kubernetes, with the image of this test.
apply_example() {
    local file=$ROOT/deploy/kubernetes/$1
    shift
    sed -e 's|^\( *\)image: .*|\1image: docker.io/local/metaflow:1\n\1imagePullPolicy: Never|' "$@" "$file" |
        kubectl apply -f - >/dev/null
}

# The secrets that deploy/kubernetes/README.md describes. Exports the token for `metaflow ctl`.
create_tokens() {
    local create=("$CARGO_TARGET_DIR/debug/metaflow" ctl token create --file "$DEMO/tokens.toml")
    "${create[@]}" --name agents --scope ingest >"$DEMO/agent-token"
    METAFLOW_TOKEN=$("${create[@]}" --name admin --scope admin)
    export METAFLOW_TOKEN
    local secret=(kubectl create secret generic -n metaflow)
    "${secret[@]}" metaflow-tokens --from-file="$DEMO/tokens.toml" >/dev/null
    "${secret[@]}" metaflow-agent-token --from-file=token="$DEMO/agent-token" >/dev/null
}

start_node_as_pod() {
    HTTP_PORT=$(free_port 20416)
    install -d -o 10001 "$DEMO/node"
    kubectl apply -f - >/dev/null <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: metaflow}
spec:
  capacity: {storage: 50Gi}
  accessModes: [ReadWriteOnce]
  hostPath: {path: $DEMO/node}
END
    kubectl create namespace metaflow --save-config >/dev/null
    create_tokens
    apply_example node.yaml
    kubectl rollout status -n metaflow --timeout=90s statefulset/metaflow >/dev/null ||
        fail "the node does not run as a pod"
    start forward kubectl port-forward -n metaflow metaflow-0 "$HTTP_PORT:20416"
    until_true 60 "the start of the node" curl -fs "http://127.0.0.1:$HTTP_PORT/health/ready"
    say "node: runs as a pod"
}

start_agent_as_pod() {
    # There is no DNS here.
    local node
    node=$(kubectl get service -n metaflow metaflow -o jsonpath='{.spec.clusterIP}')
    # Logs are enabled as docs/receivers/host.md describes. An excluded proxy is one with unreadable TLS.
    apply_example agent.yaml -e "s|metaflow.metaflow:|$node:|" \
        -e '/^    insecure = true/a\    logs.containers = true\n    ebpf.excluded_processes = ["envoy"]' \
        -e '/^ *volumeMounts:/a\            - {name: logs, mountPath: /var/log, readOnly: true}' \
        -e '/^ *volumes:/a\        - {name: logs, hostPath: {path: /var/log}}' \
        -e "s|path: /var/lib/metaflow-agent|path: $DEMO/agent|"
    kubectl rollout status -n metaflow --timeout=60s daemonset/metaflow-agent >/dev/null ||
        fail "the agent does not run as a pod"
    say "agent: runs as a pod"
}

restart_agent() {
    kubectl rollout restart -n metaflow daemonset/metaflow-agent >/dev/null
    kubectl rollout status -n metaflow --timeout=90s daemonset/metaflow-agent >/dev/null ||
        fail "the agent does not run after a restart"
}

# A new pod of the agent finds the key of the old one, so the node still knows only one agent.
check_agent_restart() {
    restart_agent
    check_map "after a restart of the agent"
    (($(ask "SELECT agent FROM l7_flow_log GROUP BY agent" | wc -l) == 1)) ||
        fail "the agent has another identity after a restart"
}

# The map since a moment: who asks whom, each pod that is asked, and the address that the buyer asks for.
map_since() {
    local requests="FROM l7_flow_log WHERE server_port = 8080 AND time > $1"
    ask "SELECT auto_service_0, auto_service_1 $requests GROUP BY 1, 2" | sort
    ask "SELECT pod_ns_1, pod_group_1, pod_service_1, auto_instance_1 $requests GROUP BY 1, 2, 3, 4" | sort
    ask "SELECT attribute.server.address $requests AND auto_service_0 = 'buyer'
        AND exist(attribute.server.address) GROUP BY 1"
}

right_map() {
    printf '%s\n' buyer,front catalog,stock front,catalog front,pay
    kubectl get pods -n shop -l 'app in (front, catalog, pay, stock)' --no-headers \
        -o custom-columns=A:.metadata.labels.app,B:.metadata.name |
        awk '{ print "shop," $1 "," $1 "," $2 }' | sort
    kubectl get service -n shop front -o jsonpath='{.spec.clusterIP}{"\n"}'
}

# check_map WHAT: sets MAP_SINCE, the moment since which the map is right.
check_map() {
    local since started=$SECONDS
    since=$(date +%s)
    right_map >"$DEMO/right"
    until map_since "$since" >"$DEMO/map" && cmp -s "$DEMO/right" "$DEMO/map"; do
        alive
        if ((SECONDS - started > MAP_SECONDS_MAX)); then
            diff "$DEMO/right" "$DEMO/map" >&2 || true
            kubectl logs -n metaflow daemonset/metaflow-agent --tail=20 >&2 || true
            fail "the map $1 is wrong" "< is what kubectl says, > is what MetaFlow says"
        fi
        sleep 1
        # A pod that was replaced may end only now: from then on, the right map is another one.
        right_map >"$DEMO/right.now"
        if ! cmp -s "$DEMO/right" "$DEMO/right.now"; then
            mv "$DEMO/right.now" "$DEMO/right"
            since=$(date +%s)
        fi
    done
    MAP_SINCE=$since
    say "right: the map $1"
}

# expect SQL LINE...: the answer has these lines, in any order.
expect() {
    local sql=$1
    shift
    diff <(printf '%s\n' "$@" | sort) <(ask "$sql" | sort) >&2 ||
        fail "the answer to $sql" "< is right, > is what MetaFlow says"
}

# check_tags SINCE: labels, annotations and variables of pods are tags of both ends.
check_tags() {
    local requests="FROM l7_flow_log WHERE server_port = 8080 AND time > $1"
    expect "SELECT k8s.label.app_0, k8s.label.app_1 $requests GROUP BY 1, 2" \
        buyer,front catalog,stock front,catalog front,pay
    expect "SELECT service.name_1, k8s.annotation.owner_1, k8s.env.STAGE_1 $requests
        AND exist(k8s.annotation.owner_1) GROUP BY 1, 2, 3" pay,money,live
    expect "SELECT k8s.pod.name_1 $requests AND k8s.label.app_0 LIKE 'cat%'
        AND k8s.label.app_1 REGEXP '^st' GROUP BY 1" stock-0
    expect "SELECT count() $requests AND k8s.env.BANK_PASSWORD_1 = 'sesame'" 0
    say "right: labels, annotations and variables"
}

# The memory of the node's process, in MB. That of its engine is not part of it.
node_megabytes() {
    local container pid
    container=$(kubectl get pod -n metaflow metaflow-0 -o jsonpath='{..containerStatuses[0].containerID}')
    pid=$(containers task ls | awk -v id="${container#*//}" '$1 == id { print $2 }')
    awk '$1 == "RssAnon:" { print int($2 / 1000) }' "/proc/$pid/status"
}

knows_pods() { (($(ask "SHOW TAG k8s.label.number VALUES LIMIT 20000" | wc -l) == $1)); }

# 10,000 pods, of which 50 a second are replaced for a minute.
check_crowd() {
    local before rate more
    before=$(node_megabytes)
    rate=$(python3 "$SHOP/crowd.py" "$API_PORT" 10000 60)
    until_true 30 "the arrival of all pods at the node" knows_pods 13000
    more=$(($(node_megabytes) - before))
    ((more <= CROWD_MB_MAX)) || fail "10,000 pods take $more MB of the node, more than $CROWD_MB_MAX"
    say "right: 10,000 pods, $rate replaced a second; the node takes $more MB more"
}

check_shop() {
    check_map "of a running shop"
    kubectl rollout restart -n shop deployment/{front,catalog,pay} >/dev/null
    kubectl delete pod -n shop stock-0 >/dev/null
    wait_for_shop
    check_map "after new versions and a restart"
    check_tags "$MAP_SINCE"
    check_agent_restart
    check_crowd
    kubectl rollout restart -n shop deployment/pay >/dev/null
    wait_for_shop
    check_map "beside 10,000 pods"
}

verb_kubernetes() {
    local problem part parts=${*:-shop pods}
    for part in "$@"; do
        [[ $part =~ ^(shop|pods)$ ]] || fail "unknown part '$part'" "$kubernetes_usage"
    done
    problem=$(cluster_problem)
    if [ -n "$problem" ]; then
        say "kubernetes: left out, because $problem"
        return
    fi
    SHOP=$ROOT/cluster-tests/kubernetes
    setup_to_run
    cluster_setup
    build_quickly
    DEMO=$(mktemp -d /var/tmp/metaflow.XXXXXX)
    CLUSTER=$DEMO/k
    mkdir -p "$DEMO/log"
    trap kubernetes_stop EXIT
    trap 'exit 143' INT TERM HUP
    cluster_start
    make_image
    start_node_as_pod
    [[ $parts != *shop* ]] || start_shop
    start_agent_as_pod
    # shellcheck source=/dev/null
    . "$SHOP/pods.sh"
    [[ $parts != *pods* ]] || check_pods
    [[ $parts != *shop* ]] || check_shop
}
