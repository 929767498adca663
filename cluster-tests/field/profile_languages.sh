# shellcheck shell=bash
# Profiles name the functions of Python and stripped Go, and of Node.js and Java after following the hint.

# Each program computes until it has used three seconds of CPU time.
traffic() {
    cat >pyburn.py <<'END'
import time
def price_basket():
    total = 0
    for number in range(100_000): total += number * number % 7
def handle_order(): price_basket()
while time.process_time() < 3: handle_order()
END
    cat >burn.go <<'END'
package main

import "syscall"

//go:noinline
func priceBasket() (total int) {
	for number := 0; number < 1e7; number++ {
		total += number * number % 7
	}
	return
}

func main() {
	for usage := (syscall.Rusage{}); usage.Utime.Sec < 3; syscall.Getrusage(0, &usage) {
		priceBasket()
	}
}
END
    cat >plain.js <<'END'
function priceBasket() { let sum = 0; for (let n = 0; n < 1e7; n++) sum = (sum + n % 7) | 0; return sum; }
while (process.cpuUsage().user < 3e6) globalThis.total = priceBasket();
END
    # A perf map can only be read while its process runs, and a busy agent is some seconds behind.
    { cat plain.js && echo 'setTimeout(() => {}, 10_000);'; } >flagged.js
    cat >Burn.java <<'END'
class Burn {
    static volatile long total;
    static void priceBasket() { for (long number = 0; number < 100_000; number++) total += number % 7; }
    public static void main(String[] arguments) throws Exception {
        var threads = java.lang.management.ManagementFactory.getThreadMXBean();
        while (threads.getCurrentThreadCpuTime() < 3e9) priceBasket();
        var pid = "" + ProcessHandle.current().pid();
        new ProcessBuilder("jcmd", pid, "Compiler.perfmap").start().waitFor();
        while (threads.getCurrentThreadCpuTime() < 5e9) priceBasket();
        new java.io.File("/tmp/perf-" + pid + ".map").delete();
    }
}
END
    GO111MODULE=off go build -ldflags='-s -w' -o gostripped burn.go
    javac Burn.java
    python3 pyburn.py
    ./gostripped
    node plain.js
    node --perf-basic-prof --no-turbo-inlining flagged.js &
    wait "$!"
    rm -f "/tmp/perf-$!.map"
    java -XX:-Inline Burn
}

profile() { metaflow profile --since 2h "$@"; }

hottest() { profile "$1" -o csv 2>/dev/null | sed -n 2p | cut -d, -f3- | tr -d '\r"'; }

actual() {
    profile pyburn.py --folded 2>/dev/null | grep -o '<module>.*price_basket (.*)' | sort -u
    hottest pyburn.py
    hottest gostripped
    hottest plain.js
    profile plain.js 2>&1 | grep -o 'node --perf-basic-prof'
    hottest flagged.js | grep -o priceBasket
    profile Burn 2>&1 | grep -o 'Burn.priceBasket\|Compiler.perfmap' | sort -u
}

expected() {
    cat <<'END'
<module> (pyburn.py);handle_order (pyburn.py);price_basket (pyburn.py)
price_basket (pyburn.py)
main.priceBasket
[Node.js code]
node --perf-basic-prof
priceBasket
Burn.priceBasket
Compiler.perfmap
END
}
