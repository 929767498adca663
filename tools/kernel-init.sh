#!/bin/busybox sh
# shellcheck shell=busybox
# Init process of the VM that `./dev kernels` boots. Runs the agent and its tests on the kernel under test,
# and prints the verdict as the last console line.

/bin/busybox --install -s /bin
export PATH=/bin:/usr/bin LC_ALL=C.UTF-8 PYTHONDONTWRITEBYTECODE=1
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mount -t tmpfs tmp /tmp
mount -t tracefs tracing /sys/kernel/tracing
mount -t cgroup2 cgroup /sys/fs/cgroup
echo +memory >/sys/fs/cgroup/cgroup.subtree_control
ip link set lo up
echo "127.0.0.1 localhost" >/etc/hosts
echo "root:x:0:0:root:/root:/bin/sh" >/etc/passwd

FAILED=0
# check WHAT COMMAND...
check() {
    local what=$1
    shift
    if "$@"; then echo "ok: $what"; else echo "FAILED: $what"; FAILED=1; fi
}

# await COMMAND...: retries a command for up to two minutes, which is enough on a busy host.
await() {
    local left=600
    until "$@"; do
        left=$((left - 1))
        [ $left -gt 0 ] || return 1
        sleep 0.2
    done
}

has() { grep -qsF -- "$1" "$2"; }
has_not() { ! has "$1" "$2"; }

CONFIG=/etc/agent.toml
# agent NAME OPTIONS...: runs an agent with its own data directory and no reachable node.
agent() {
    local name=$1
    shift
    exec metaflow-agent --config "$CONFIG" --data-dir "/tmp/$name" --machine-id "$name" "$@" \
        >"/tmp/$name.out" 2>"/tmp/$name.err"
}

# The emulated CPU is 20 times slower, so raise the CPU limit accordingly; otherwise the agent would stop
# capturing.
cat >/etc/agent.toml <<'END'
servers = ["127.0.0.1:9"]
[ebpf]
enabled = "required"
[limits]
disk_free_min = "1 MiB"
cpu_percent_max = 2000
END

echo "--- capabilities"
# With only the unit's capabilities and limits, because Debian's kernels require more than others.
if grep -qx LimitMEMLOCK=infinity /etc/metaflow-agent.service; then ulimit -l unlimited; fi
granted=-all$(grep -v '^#' /etc/metaflow-agent.service | grep -o 'CAP_[A-Z_]*' | sort -u | sed 's/CAP_/,+/' |
    tr -d '\n' | tr '[:upper:]' '[:lower:]')
/usr/bin/setpriv --reuid 65534 --inh-caps "$granted" --ambient-caps "$granted" metaflow-agent capabilities |
    tee /tmp/capabilities
if python3 -c '
import sys
sys.exit(b"\0btf_trace_sock_send_length\0" not in open("/sys/kernel/btf/vmlinux", "rb").read())'; then
    STEP="socket tracepoints"
    SKIP=
else
    STEP="system call exit"
    SKIP="--skip socket_layer --skip sampled::"
    step="eBPF, socket tracepoints (sock_send_length, sock_recv_length)"
    check "the unavailable capture method is reported with a reason" \
        has "$step: no (this kernel has no tracepoint sock_send_length)" /tmp/capabilities
fi
check "the best capture method for this kernel is used" \
    has "eBPF: requests are observed in processes, using $STEP" /tmp/capabilities
goroutines="goroutine tracking from process start (uprobe cookies)"
case $(uname -r) in
    5.10.*)
        check "missing BPF cookie support is reported" \
            has "$goroutines: no (BPF cookies require Linux 5.15)" /tmp/capabilities ;;
    *) check "all goroutines are tracked" has "$goroutines: yes" /tmp/capabilities ;;
esac
for ability in "packet capture: yes" "TLS libraries (uprobes): yes" \
    "goroutines and TLS in Go 1.17 to 1.27 (uprobes): yes" \
    "thread exit and exec (sched_process_exit, sched_process_exec): yes" \
    "on-CPU profiling (perf_event: cpu-clock): yes" "off-CPU profiling (sched_switch): yes" \
    "(sched_process_fork, sched_process_exec, sched_process_exit, signal_generate): yes" \
    "OOM kills (mark_victim): yes" "slow file operations (sys_enter, sys_exit): yes"; do
    check "$ability" has "$ability" /tmp/capabilities
done

echo "--- concurrent and killed agents"
(agent one) &
first=$!
check "the agent starts" await has "eBPF: observing requests in processes" /tmp/one.err
(agent two)
check "a second agent refuses to start" test $? = 1
check "and names the first" \
    has "another agent (process $first) is tracing this host's processes" /tmp/two.err
metaflow-agent capabilities >/tmp/capabilities
check "capabilities reports it too" has "another agent (process $first)" /tmp/capabilities
sed 's/"required"/"auto"/' /etc/agent.toml >/etc/patient.toml
(CONFIG=/etc/patient.toml agent patient) &
patient=$!
check "an agent in auto mode falls back to packet capture" \
    await has "only captures packets until the other one exits" /tmp/patient.err
kill -9 "$first"
check "and takes over when the first one is killed" \
    await has "eBPF: observing requests in processes" /tmp/patient.err
kill -9 "$patient"
gone() { metaflow-agent capabilities >/tmp/capabilities && has_not "another agent" /tmp/capabilities; }
check "a killed agent leaves nothing behind" await gone
remains() { cat /proc/[0-9]*/fdinfo/* 2>/dev/null | grep -q '^prog_id:'; }
check "no process holds a program" eval '! remains'

echo "--- requests"
(agent three --status-json) &
third=$!
check "the next agent starts" await has "eBPF: observing requests in processes" /tmp/three.err
# Under emulation, verifying the profiler's programs takes longer than a shutdown may.
check "and loads all its programs" await has "eBPF: process lifecycle events" /tmp/three.err
check "an HTTP server and its client" python3 -c '
import http.client, http.server, threading
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        self.send_response(204)
        self.end_headers()
    def log_message(self, *arguments):
        pass
server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
threading.Thread(target=server.serve_forever, daemon=True).start()
client = http.client.HTTPConnection("127.0.0.1", server.server_port)
for number in range(20):
    client.request("GET", f"/{number}")
    assert client.getresponse().read() == b""
'
kill -TERM "$third"
check "the agent shuts down cleanly" await has '"sessions":' /tmp/three.out
# Each of the 20 requests is observed at the client, at the server and on the wire.
check "all requests are captured at every observation point" python3 -c '
import json, sys
sys.exit(json.load(open("/tmp/three.out"))["sessions"] < 60)'

echo "--- tests"
[ -z "$SKIP" ] || echo "skipped: the tests that need socket tracepoints"
export METAFLOW_TEST_PROGRAMS=/usr/bin
# shellcheck disable=SC2046,SC2086 # one argument per word
ebpf-capture --test-threads=1 $SKIP $(cat /etc/tests)
check "request capture tests" test $? = 0
# The image has neither Java nor the tools to start a container.
host-events --test-threads=1 --skip jvm --skip in_a_container
check "profiling, file I/O and process tests" test $? = 0

if [ $FAILED = 0 ]; then echo "verdict: good"; else
    tail -n 20 /tmp/*.err
    echo "verdict: bad"
fi
poweroff -f
