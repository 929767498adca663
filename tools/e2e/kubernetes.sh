# shellcheck shell=bash
# ./dev kubernetes: the chart and images of ./dev package, in a real Kubernetes with a small shop. The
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

# Where catalogs find the pods of the stock: Services have no DNS names here.
tell_addresses_of_stock() {
    kubectl get pods -n shop -l app=stock -o jsonpath='{.items[0].status.podIP}' |
        sed 's|.*|http://&:8080/cgi-bin/call|' >"$DEMO/addresses/stock"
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

# Builds the chart and the images, and imports them along with one of a web server.
make_images() {
    local archive
    test_packages image chart
    conda_tool "$HELM"
    helm lint --strict --quiet --set image.registry=localhost "$DEMO"/share/*.tgz || fail "helm lint"
    for archive in "$DEMO"/share/*.oci.tar; do
        containers images import "$archive" >/dev/null
        rm "$archive"
    done
    printf '#!/bin/sh\nexec httpd -f -p 8080 -h /www\n' >"$DEMO/run"
    cluster_image shop "$DEMO/run=/run" "$SHOP/call.sh=/www/cgi-bin/call"
}

# install_chart NAMESPACE [OPTION...]: installs or upgrades, and exports the admin token.
install_chart() {
    # Services have no DNS names here, so this one gets a fixed address.
    helm upgrade --install metaflow "$DEMO"/share/*.tgz --namespace "$1" --create-namespace --wait \
        --timeout 180s --set image.registry=localhost,image.pullPolicy=Never \
        --set node.resources.requests.cpu=10m \
        --set "node.service.clusterIP=${SERVICE_NETWORK%.*}.10,agent.hostPath=$DEMO/agent-$1" "${@:2}" \
        >/dev/null || {
        kubectl logs -n "$1" -l app.kubernetes.io/instance=metaflow --prefix --tail=20 >&2 || true
        kubectl get events -n "$1" --field-selector type=Warning >&2
        fail "the chart's pods do not become ready"
    }
    METAFLOW_TOKEN=$(kubectl get secret -n "$1" metaflow -o jsonpath='{.data.admin-token}' | base64 -d)
    export METAFLOW_TOKEN
}

# The chart's defaults: one node with embedded ClickHouse on a claimed volume, and agents, with TLS.
start_trial() {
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
    # An excluded proxy is one with unreadable TLS.
    install_chart metaflow --set agent.config.logs.containers=true \
        --set 'agent.config.ebpf.excluded_processes={envoy}'
    start forward kubectl port-forward -n metaflow service/metaflow "$HTTP_PORT:20416"
    export METAFLOW_CA=$DEMO/ca.crt TRIAL_URL=https://127.0.0.1:$HTTP_PORT
    kubectl get secret -n metaflow metaflow-ca -o jsonpath='{.data.ca\.crt}' | base64 -d >"$METAFLOW_CA"
    until_true 60 "the start of the node" curl -fs --cacert "$METAFLOW_CA" "$TRIAL_URL/health/ready"
    check_login_link
    say "chart: one node and an agent run as pods"
}

# The command in the chart's notes prints a link that logs in, and that is not the token itself.
check_login_link() {
    local link
    link=$(helm get notes metaflow -n metaflow | grep -A2 'kubectl get secret' | sh -e)
    [[ $link = https://*'#login='* && $link != *"$METAFLOW_TOKEN"* ]] || fail "the notes print no login link"
    curl -fs --cacert "$METAFLOW_CA" --json "{\"token\":\"${link#*=}\"}" "$TRIAL_URL/v1/session" ||
        fail "the login link does not work"
}

in_node() {
    kubectl exec -n production "$1" -c node -- env METAFLOW_TOKEN="$METAFLOW_TOKEN" metaflow "${@:2}"
}

# names_pods_since POD TIME: that node has the shop's requests, with the pod's name.
names_pods_since() {
    in_node "$1" query "SELECT pod_1 FROM requests WHERE server_port = 8080 AND time > $2 GROUP BY 1" |
        grep -q stock-0
}

has_complete_stores() { (($(in_node metaflow-0 ctl store list | grep -c ' complete ') == 2)); }

# A server loses its disk, and gets the rows back while the other one is stopped in turn.
check_store_pods() {
    local count before
    count="SELECT count() FROM l7_flow_log WHERE time < $(($(date +%s) - 20))"
    before=$(in_node metaflow-1 query "$count" -o csv)
    in_node metaflow-0 ctl backup | grep -q 'is a full backup' || fail "the backup"
    mv "$DEMO/stores/metaflow-store-0/store" "$DEMO/stores/lost"
    kubectl delete pod -n production metaflow-store-0 >/dev/null
    until_true 120 "the start of an empty store server" test -e "$DEMO/stores/metaflow-store-0/store/password"
    until_true 180 "the repair of that server" has_complete_stores
    kubectl scale -n production statefulset/metaflow-store --replicas=1 >/dev/null
    kubectl wait -n production --for=delete pod/metaflow-store-1 --timeout=60s >/dev/null
    [ "$(in_node metaflow-1 query "$count" -o csv 2>&1)" = "$before" ] || fail "the new server lacks rows"
}

# Two nodes and two store servers, with host paths. An upgrade keeps the tokens and the chart's CA.
check_production_chart() {
    local first secrets days
    kubectl create namespace production >/dev/null
    install -d -o 10001 "$DEMO/backups"
    kubectl apply -n production -f - >/dev/null <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: backups}
spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteMany], hostPath: {path: $DEMO/backups}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: backups}
spec: {resources: {requests: {storage: 1Gi}}, accessModes: [ReadWriteMany], volumeName: backups}
END
    cat >"$DEMO/values.yaml" <<END
store:
  replicas: 2
  topologyKey: ""
  persistence: {hostPath: $DEMO/stores}
  resources: {requests: {cpu: 10m, memory: 1Gi}}
backups: {claim: backups}
node:
  replicas: 2
  persistence: {hostPath: $DEMO/nodes}
  config: {receivers: {series_max: 3000000}}
networkPolicy: {agentCIDRs: [${POD_NETWORK%.*}.1/32]}
END
    for days in 3 4; do
        install_chart production --values "$DEMO/values.yaml" --set "node.config.retention.logs=${days}d"
        secrets=$(kubectl get secret -n production metaflow metaflow-ca -o jsonpath='{.items[*].data}')
        [ "${first:=$secrets}" = "$secrets" ] || fail "an upgrade changed the tokens or the CA"
        until_true 90 "pod names at the second node" names_pods_since metaflow-1 "$(date +%s)"
        until_true 60 "a healthy cluster" in_node metaflow-0 ctl status
        (($(in_node metaflow-0 ctl member list | grep -c 'metaflow-[01] .*ready') == 2)) ||
            fail "the nodes did not form a cluster"
    done
    check_store_pods
    helm uninstall metaflow --namespace production --wait --cascade foreground >/dev/null
    say "right: two nodes and two store servers with TLS, through an upgrade, a backup and a lost disk"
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
    (($(query "SELECT agent FROM l7_flow_log GROUP BY agent" | wc -l) == 1)) ||
        fail "the agent has another identity after a restart"
}

# The map since a given time: its edges, each called pod, and the address that the buyer dials.
map_since() {
    local requests="FROM requests WHERE server_port = 8080 AND time > $1"
    query "SELECT auto_service_0, auto_service_1 $requests GROUP BY 1, 2" | sort
    query "SELECT pod_ns_1, pod_group_1, pod_service_1, auto_instance_1 $requests GROUP BY 1, 2, 3, 4" | sort
    query "SELECT attribute.server.address $requests AND auto_service_0 = 'buyer'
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
    diff <(printf '%s\n' "$@" | sort) <(query "$sql" | sort) >&2 ||
        fail "the answer to $sql" "< is right, > is what MetaFlow says"
}

# check_tags SINCE: labels, annotations and variables of pods are tags of both ends.
check_tags() {
    local requests="FROM requests WHERE server_port = 8080 AND time > $1"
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

knows_pods() { (($(query "SHOW TAG k8s.label.number VALUES LIMIT 20000" | wc -l) == $1)); }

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

cmd_kubernetes() {
    local part parts=${*:-shop pods}
    for part in "$@"; do
        [[ $part =~ ^(shop|pods)$ ]] || fail "unknown part '$part'" "$kubernetes_usage"
    done
    can_run_as_root kubernetes || return 0
    SHOP=$ROOT/cluster-tests/kubernetes
    cluster_setup
    build_quickly
    METAFLOW_BINARIES=${METAFLOW_BINARIES:-$CARGO_TARGET_DIR/debug}
    DEMO=$(mktemp -d /var/tmp/metaflow.XXXXXX)
    CLUSTER=$DEMO/k
    mkdir -p "$DEMO/log"
    trap kubernetes_stop EXIT
    trap 'exit 143' INT TERM HUP
    cluster_start
    make_images
    if [[ $parts = *shop* ]]; then
        start_shop
        check_production_chart
    fi
    start_trial
    # shellcheck source=/dev/null
    . "$SHOP/pods.sh"
    [[ $parts != *pods* ]] || check_pods
    [[ $parts != *shop* ]] || check_shop
}
