# shellcheck shell=bash
# The part `pods` of ./dev kubernetes: sidecars, probes, jobs, host-network pods, pods in several services,
# and container logs. Each case has a port of its own. Sourced by tools/e2e/kubernetes.sh.

PODS_IMAGE='image: docker.io/local/shop:1, imagePullPolicy: Never'
# How long the results may take after the traffic has ended.
PODS_SECONDS_MAX=45

in_pods() { kubectl -n pods "$@"; }

# apply_object YAML: the comment keeps kubectl from reading it as JSON.
apply_object() { printf '#\n%s\n' "$1" | in_pods apply -f - >/dev/null; }

# deploy NAME CONTAINERS [MORE OF THE POD]
deploy() {
    apply_object "{apiVersion: apps/v1, kind: Deployment, metadata: {name: $1}, spec: {
        selector: {matchLabels: {app: $1}}, template: {metadata: {labels: {app: $1}},
        spec: {terminationGracePeriodSeconds: 1, ${3:-} containers: [$2]}}}}"
}

# expose SERVICE DEPLOYMENT PORT
expose() {
    apply_object "{apiVersion: v1, kind: Service, metadata: {name: $1},
        spec: {selector: {app: $2}, ports: [{port: $3}]}}"
}

# web PORT [MORE OF THE CONTAINER], shell NAME COMMAND: print a container.
web() { echo "{name: web, $PODS_IMAGE, ${2:-} command: [httpd, -f, -p, '$1', -h, /www]}"; }
shell() { echo "{name: $1, $PODS_IMAGE, command: [sh, -c, '$2']}"; }

url() { in_pods get service "$1" -o jsonpath='http://{.spec.clusterIP}:{.spec.ports[0].port}'; }

# requests COUNT URL: prints a command that sends them.
requests() { echo "for i in \$(seq $1); do /bin/wget -qO/dev/null $2; done 2>/dev/null; true"; }

# run_in DEPLOYMENT COMMAND
run_in() { in_pods exec "deployment/$1" -c web -- sh -c "$2"; }

make_sidecar_image() {
    local nginx files
    setup_servers nginx
    nginx=$(command -v nginx)
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=mesh \
        -keyout "$DEMO/key" -out "$DEMO/crt" 2>/dev/null
    sed 's/SCHEME/http/; s/SSL//; s/PORT/8081/' "$SHOP/sidecar.conf" >"$DEMO/8081.conf"
    sed 's/SCHEME/https/; s/SSL/ssl/; s/PORT/8082/' "$SHOP/sidecar.conf" >"$DEMO/8082.conf"
    mapfile -t files < <(ldd "$nginx" | grep -oP '\s\K/lib\S+' | sed 's/.*/&=&/')
    cluster_image sidecar "${files[@]}" "$nginx=/bin/"{nginx,envoy} "$DEMO/key=/key" "$DEMO/crt=/crt" \
        "$DEMO/8081.conf=/8081.conf" "$DEMO/8082.conf=/8082.conf"
}

# deploy_with_sidecar NAME PORT PROGRAM
deploy_with_sidecar() {
    deploy "$1" "$(web "$2"), {name: mesh, ${PODS_IMAGE/shop/sidecar}, securityContext: {runAsUser: 1337},
        volumeMounts: [{name: tmp, mountPath: /tmp}], command: [$3, -e, stderr, -c, /$2.conf]}" \
        'volumes: [{name: tmp, emptyDir: {}}],'
    expose "$1" "$1" "$2"
}

# redirect_to_sidecar DEPLOYMENT PORT: does what a mesh's init container does.
redirect_to_sidecar() {
    local id pid
    id=$(in_pods get pod -l "app=$1" -o jsonpath='{..containerStatuses[0].containerID}')
    pid=$(containers task ls | awk -v id="${id#*//}" '$1 == id { print $2 }')
    nsenter -n -t "$pid" nft -f - <<END
table ip mesh {
    chain outbound {
        type nat hook output priority -100; meta skuid != 1337 tcp dport $2 redirect to :15001
    }
    chain inbound {
        type nat hook prerouting priority -100; tcp dport $2 redirect to :15006
    }
}
END
}

start_pods() {
    local probe='{httpGet: {port: 8083, path: /cgi-bin/call}, periodSeconds: 2, timeoutSeconds: 10}' name
    make_sidecar_image
    kubectl create namespace pods >/dev/null
    for name in caller callee; do
        deploy_with_sidecar "$name" 8081 nginx
        deploy_with_sidecar "tls-$name" 8082 envoy
    done
    deploy quiet "$(web 8083 "readinessProbe: $probe,")"
    expose quiet quiet 8083
    deploy store "$(web 8084)"
    expose store store 8084
    expose admin store 8084
    deploy edge "$(web 28085)" 'hostNetwork: true,'
    deploy talker "$(web 8086), $(shell greeter 'seq -w 30 | sed "s/^/hello /"; exec sleep 1000000')"
    for name in $(in_pods get deployments -o name); do
        in_pods rollout status --timeout=120s "$name" >/dev/null || fail "$name does not run"
    done
    for name in caller callee; do
        redirect_to_sidecar "$name" 8081
        redirect_to_sidecar "tls-$name" 8082
    done
    # kube-proxy takes a moment, and the agent must be capturing before the requests that are counted.
    until_true 60 "the first probe" has_rows "l7_flow_log WHERE server_port = 8083 AND pod_group_1 = 'quiet'"
}

has_rows() { [[ $(query "SELECT count() FROM $1") == [1-9]* ]]; }

send_to_pods() {
    local store number machine
    store=$(url store)/cgi-bin/call
    apply_object "{apiVersion: batch/v1, kind: CronJob, metadata: {name: nightly},
        spec: {schedule: '0 0 1 1 *', jobTemplate: {spec: {template: {spec: {restartPolicy: Never,
        containers: [$(shell report "$(requests 10 "$store"); echo done by \$HOSTNAME")]}}}}}}"
    for number in 1 2 3; do in_pods create job "nightly-$number" --from=cronjob/nightly >/dev/null; done
    run_in caller "$(requests 20 "$(url callee)/cgi-bin/call")"
    run_in tls-caller "$(requests 20 "$(url tls-callee)/cgi-bin/call")"
    machine=$(in_pods get pod -l app=edge -o jsonpath='{..status.hostIP}')
    run_in talker "$(requests 10 "$(url quiet)/missing"); $(requests 7 "$store")
        $(requests 5 "$(url admin)/cgi-bin/call"); $(requests 4 "http://$machine:28085/cgi-bin/call")"
    run_in edge "$(requests 6 "$store")"
    in_pods wait --for=condition=complete --timeout=90s jobs --all >/dev/null
}

# edges PORTS, services PORTS: the requests and errors on these ports.
edges() {
    query "SELECT auto_service_0, auto_service_1, Sum(request), Sum(error) FROM application_map
        WHERE server_port IN ($1) GROUP BY 1, 2" | sort
}
services() {
    query "SELECT auto_service, Sum(request), Sum(error) FROM application WHERE server_port IN ($1)
        GROUP BY 1" | sort
}

# Each case prints MetaFlow's result, and after a line `=` the right one.

case_sidecars_make_one_edge() {
    edges 8081,15001,15006
    services 8081,15001,15006
    query "SELECT pod_group_0, pod_group_1, Sum(request) FROM requests
        WHERE server_port IN (8081, 15001, 15006) GROUP BY 1, 2"
    printf '%s\n' = caller,callee,20,0 callee,20,0 caller,callee,20
}

case_the_trace_has_every_hop() {
    local id
    id=$(query "SELECT _id FROM l7_flow_log WHERE server_port = 15001 LIMIT 1")
    metaflow trace "$id" -o csv | tr -d '\r"' | awk -F, '$6 ~ /-p$/ { print $6, $7 }'
    printf '%s\n' = {c-p,s-p,c-p}" caller" {s-p,c-p,s-p}" callee"
}

case_unreadable_sidecars_make_one_edge() {
    edges 8082
    services 8082
    printf '%s\n' = tls-caller,tls-callee,20,0 tls-callee,20,0
}

case_probes_are_only_logged() {
    services 8083
    query "SELECT Enum(request_class), endpoint FROM requests WHERE server_port = 8083 GROUP BY 1, 2" |
        sort
    printf '%s\n' = quiet,10,10 probe,/cgi-bin/call regular,/missing
}

case_jobs_host_networks_and_services_have_their_names() {
    edges 8084,28085
    services 8084
    query "SELECT process_0, Sum(request) FROM requests WHERE server_port = 8084 GROUP BY 1"
    printf '%s\n' = edge,store,6,0 nightly,store,30,0 talker,admin,5,0 talker,edge,4,0 talker,store,7,0 \
        admin,5,0 store,43,0 wget,48
}

# lines PATTERN: the tags of these log lines, their number, and the number of distinct ones.
lines() {
    query "SELECT pod_group, pod, label.container_name, container, count(), uniq(body) FROM logs
        WHERE pod_ns = 'pods' AND body LIKE '$1' GROUP BY 1, 2, 3, 4" | sort
}

pods_named() { in_pods get pods -o name | sed -n "s|^pod/\($1-\)|\1|p"; }

case_log_lines_arrive_once_with_their_tags() {
    lines 'hello *'
    lines 'done by *'
    echo '='
    pods_named talker | sed "s|.*|talker,&,greeter,&/greeter,$GREETINGS,$GREETINGS|"
    pods_named nightly | sed 's|.*|nightly,&,report,&/report,1,1|'
}

# check_pod_cases CASE...: retries them until all are right.
check_pod_cases() {
    local name remaining=("$@") failed end=$((SECONDS + PODS_SECONDS_MAX))
    while :; do
        failed=()
        for name in "${remaining[@]}"; do
            "$name" 2>&1 | sed '/^note: /d' >"$DEMO/result" || true
            if diff <(sed '1,/^=$/d' <(echo && cat "$DEMO/result")) <(sed '/^=$/,$d' "$DEMO/result") \
                >"$DEMO/$name.diff"; then
                say "right: $(tr _ ' ' <<<"${name#case_}")"
            else
                failed+=("$name")
            fi
        done
        remaining=("${failed[@]}")
        ((${#failed[@]} > 0)) || return 0
        ((SECONDS < end)) || break
        sleep 2
    done
    for name in "${failed[@]}"; do echo "wrong: $name" && cat "$DEMO/$name.diff"; done >&2
    fail "${#failed[@]} cases of pods" "< is right, > is what MetaFlow says"
}

check_pods() {
    local cases
    GREETINGS=30
    start_pods
    send_to_pods
    mapfile -t cases < <(compgen -A function case_)
    check_pod_cases "${cases[@]}"
    # The agent continues where it stopped. This also gives any late duplicates the time to arrive.
    restart_agent
    in_pods exec deployment/talker -c greeter -- sh -c 'seq 31 60 | sed "s/^/hello /" >/proc/1/fd/1'
    GREETINGS=60
    check_pod_cases case_log_lines_arrive_once_with_their_tags
    check_pod_cases "${cases[@]}"
    in_pods delete deployments --all --wait=false >/dev/null
}
