# shellcheck shell=bash
# Single-node Kubernetes cluster on this host: API server, controllers, scheduler, kubelet and containerd run
# as children of ./dev. Sourced by ./dev; `start` and `alive` are defined in demo.sh.

KUBERNETES_VERSION=1.34.3
CLUSTER_PACKAGES=(
    iproute2 containerd runc containernetworking-plugins nftables conntrack busybox-static openssl
    dnsmasq-base
)
# Pod and service CIDRs.
POD_NETWORK=10.88.0.0/16
SERVICE_NETWORK=10.96.0.0/16

cluster_setup() {
    setup_packages "${CLUSTER_PACKAGES[@]}"
    conda_tool "kubernetes-server=$KUBERNETES_VERSION" "kubernetes-client=$KUBERNETES_VERSION" etcd
}

# until_true SECONDS WHAT COMMAND...
until_true() {
    local end=$((SECONDS + $1)) what=$2
    shift 2
    until "$@" >/dev/null 2>&1; do
        alive
        ((SECONDS < end)) || fail "timed out waiting for $what" "see the logs in $DEMO/log"
        sleep 0.3
    done
}

containers() { ctr -a "$CLUSTER/containerd.sock" -n k8s.io "$@"; }

cluster_configure() {
    mkdir -p "$CLUSTER/cni" "$CLUSTER/keys"
    # restrict_oom_score_adj avoids lowering the OOM score, which a sandbox may forbid.
    cat >"$CLUSTER/containerd.toml" <<END
version = 2
root = "$CLUSTER/containerd/root"
state = "$CLUSTER/containerd/state"
[grpc]
address = "$CLUSTER/containerd.sock"
[plugins."io.containerd.grpc.v1.cri"]
restrict_oom_score_adj = true
sandbox_image = "docker.io/local/pause:1"
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$CLUSTER/cni" }
containerd = { runtimes = { runc = { runtime_type = "io.containerd.runc.v2" } } }
END
    cat >"$CLUSTER/cni/pods.conflist" <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{
  "type": "bridge", "bridge": "cni0", "isGateway": true, "hairpinMode": true,
  "ipam": {"type": "host-local", "dataDir": "$CLUSTER/addresses", "subnet": "$POD_NETWORK",
           "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
    cat >"$CLUSTER/kubelet.yaml" <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix://$CLUSTER/containerd.sock
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []
evictionHard: {}
# Imported images cannot be pulled again.
imageGCHighThresholdPercent: 100
clusterDomain: cluster.local
clusterDNS: [${POD_NETWORK%.*}.1]
failCgroupV1: false
failSwapOn: false
makeIPTablesUtilChains: false
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
END
    openssl genrsa -out "$CLUSTER/keys/accounts" 2048 2>/dev/null
    echo 'test,admin,admin,system:masters' >"$CLUSTER/keys/tokens"
    export KUBECONFIG=$CLUSTER/kubeconfig
    cat >"$KUBECONFIG" <<END
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://127.0.0.1:$API_PORT", insecure-skip-tls-verify: true}}]
users: [{name: admin, user: {token: test}}]
contexts: [{name: test, context: {cluster: test, user: admin}}]
current-context: test
END
}

# cluster_image NAME FILE=/PATH...: builds a busybox image with these files and the entry point /run.
cluster_image() {
    local name=$1 dir layer pair
    shift
    dir=$(mktemp -d -p "$CLUSTER")
    layer=$dir/layer
    mkdir -p "$layer"/{bin,tmp,proc,sys,dev,etc}
    cp "$(command -v busybox)" "$layer/bin/busybox"
    busybox --list | grep -vx busybox | xargs -I{} ln -s busybox "$layer/bin/{}"
    for pair in "$@"; do install -D "${pair%%=*}" "$layer${pair#*=}"; done
    tar -C "$layer" -cf "$dir/layer.tar" .
    printf '{"architecture": "%s", "os": "linux", "config": {"Cmd": ["/run"], "Env": ["PATH=/bin"]},
        "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' "$(dpkg --print-architecture)" \
        "$(sha256sum "$dir/layer.tar" | cut -d' ' -f1)" >"$dir/config.json"
    printf '[{"Config": "config.json", "RepoTags": ["docker.io/local/%s:1"], "Layers": ["layer.tar"]}]' \
        "$name" >"$dir/manifest.json"
    tar -C "$dir" -cf "$dir/image.tar" manifest.json config.json layer.tar
    containers images import "$dir/image.tar" >/dev/null
    rm -r "$dir"
}

# Serves the DNS names of StatefulSets' pods, in place of CoreDNS.
cluster_dns() {
    local fields='{.status.podIP} {.spec.hostname}.{.spec.subdomain}.{.metadata.namespace}'
    mkdir "$CLUSTER/hosts"
    start dns dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file --user=root --bind-dynamic \
        --interface=cni0 --except-interface=lo --no-resolv --no-hosts --local=/local/ --local=/svc/ \
        --hostsdir="$CLUSTER/hosts"
    # The API server may end a watch at any time.
    # shellcheck disable=SC2016 # The inner shell expands them.
    start pod-names bash -c 'while sleep 1; do while read -r address name; do
            [[ -z $name || $name = .* ]] || echo "$address $name.svc.cluster.local" >"$0/$name"
        done < <(exec kubectl get pods --all-namespaces --watch -l app.kubernetes.io/instance -o "$1")
        done' \
        "$CLUSTER/hosts" "jsonpath=$fields{\"\\n\"}"
}

# Starts the cluster with its state in $CLUSTER, which must be a short path because it holds a Unix socket.
cluster_start() {
    API_PORT=$(free_port 16443)
    local etcd_port as=(--kubeconfig="$CLUSTER/kubeconfig") gateway=${POD_NETWORK%.*}.1
    etcd_port=$(free_port 23790)
    cluster_configure
    start containerd containerd -c "$CLUSTER/containerd.toml"
    until_true 60 "containerd to start" containers version
    printf '#!/bin/sh\nexec sleep 1000000000\n' >"$CLUSTER/pause"
    chmod +x "$CLUSTER/pause"
    # The runtime starts the pause image itself, without a shell.
    cluster_image pause "$CLUSTER/pause=/run"
    local peers=http://127.0.0.1:$((etcd_port + 1))
    start etcd etcd --data-dir "$CLUSTER/etcd" --initial-cluster "default=$peers" \
        --listen-peer-urls "$peers" --initial-advertise-peer-urls "$peers" \
        --listen-client-urls "http://127.0.0.1:$etcd_port" \
        --advertise-client-urls "http://127.0.0.1:$etcd_port"
    start apiserver kube-apiserver --etcd-servers="http://127.0.0.1:$etcd_port" --secure-port="$API_PORT" \
        --bind-address=0.0.0.0 --advertise-address="$gateway" --cert-dir="$CLUSTER/keys" \
        --service-account-issuer=https://kubernetes.default \
        --service-account-key-file="$CLUSTER/keys/accounts" \
        --service-account-signing-key-file="$CLUSTER/keys/accounts" --token-auth-file="$CLUSTER/keys/tokens" \
        --authorization-mode=RBAC --allow-privileged=true --service-cluster-ip-range="$SERVICE_NETWORK" \
        --kubelet-preferred-address-types=InternalIP
    until_true 90 "the API server to start" kubectl get --raw /readyz
    start controllers kube-controller-manager "${as[@]}" --secure-port=0 --leader-elect=false \
        --service-account-private-key-file="$CLUSTER/keys/accounts" \
        --root-ca-file="$CLUSTER/keys/apiserver.crt"
    start scheduler kube-scheduler "${as[@]}" --secure-port=0 --leader-elect=false
    start kubelet kubelet "${as[@]}" --config="$CLUSTER/kubelet.yaml" --root-dir="$CLUSTER/kubelet" \
        --hostname-override=machine
    start proxy kube-proxy "${as[@]}" --proxy-mode=nftables --hostname-override=machine \
        --cluster-cidr="$POD_NETWORK" --conntrack-max-per-core=0
    until_true 90 "the kubelet to start" sh -c "kubectl get node machine | grep -q ' Ready'"
    until_true 60 "the default service account" kubectl get serviceaccount default
    cluster_dns
    say "Kubernetes $KUBERNETES_VERSION: ready"
}

# Kills all pods and cleans up after them. demo_stop stops the Kubernetes components.
cluster_stop() {
    local task
    timeout 20 kubectl delete --all --all-namespaces --wait=false \
        deployments,daemonsets,statefulsets >/dev/null 2>&1 || true
    timeout 20 kubectl delete --all-namespaces --field-selector spec.nodeName=machine \
        --force --grace-period=0 pods >/dev/null 2>&1 || true
    for task in $(containers task ls -q 2>/dev/null); do
        containers task kill -s 9 "$task" 2>/dev/null || true
    done
    sleep 1
    for task in $(containers task ls -q 2>/dev/null); do
        containers task rm -f "$task" >/dev/null 2>&1 || true
    done
}

cluster_clean() {
    local mount
    awk -v dir="$CLUSTER/" 'index($2, dir) == 1 { print $2 }' /proc/mounts | sort -r |
        while read -r mount; do umount -l "$mount" || true; done
    nft delete table ip kube-proxy 2>/dev/null || true
    nft delete table ip6 kube-proxy 2>/dev/null || true
    ip link delete cni0 2>/dev/null || true
}
