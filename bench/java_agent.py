"""CPU time that the Java agent adds to a saturated Tomcat: java_agent.py METAFLOW_AGENT.

Two equal JVMs run under one agent, which loads the Java agent into one of them. wrk saturates them in turns.
A JVM's CPU time includes the probes and eBPF programs that run on its threads."""

import contextlib
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROUNDS, SECONDS, WARM_UP_SECONDS = 9, 2, 15
CLASS_PATH = ".:/usr/share/java/tomcat10-embed-core.jar:/usr/share/java/tomcat10-annotations-api.jar"
PORTS = {"Plain": 28900, "Attached": 28910}
SOURCE = """
import jakarta.servlet.http.*;
import org.apache.catalina.connector.Connector;
import org.apache.catalina.startup.Tomcat;
import org.apache.tomcat.util.net.*;

class Plain {
    public static void main(String[] arguments) throws Exception {
        int port = Integer.parseInt(arguments[0]);
        var tomcat = new Tomcat();
        tomcat.setPort(port);
        tomcat.getConnector().setProperty("address", "127.0.0.1");
        var encrypted = new Connector();
        var host = new SSLHostConfig();
        var certificate = new SSLHostConfigCertificate(host, SSLHostConfigCertificate.Type.UNDEFINED);
        certificate.setCertificateKeystoreFile(new java.io.File("keys.p12").getAbsolutePath());
        host.addCertificate(certificate);
        encrypted.addSslHostConfig(host);
        encrypted.setPort(port + 1);
        encrypted.setProperty("SSLEnabled", "true");
        encrypted.setProperty("address", "127.0.0.1");
        tomcat.getService().addConnector(encrypted);
        var backend = java.net.URI.create("http://127.0.0.1:" + port).toURL();
        var context = tomcat.addContext("", null);
        Tomcat.addServlet(context, "hello", new HttpServlet() {
            protected void doGet(HttpServletRequest request, HttpServletResponse response)
                    throws java.io.IOException {
                if (request.getRequestURI().equals("/call")) {
                    try (var body = backend.openStream()) { body.readAllBytes(); }
                }
                response.getWriter().print("hello");
            }
        });
        context.addServletMappingDecoded("/*", "hello");
        tomcat.start();
    }
}

class Attached extends Plain {}
"""
SETTINGS = """
servers = []
data_dir = "data"
ebpf = { enabled = "required", java_agent = ["Attached"] }
limits.cpu_percent_max = 400
"""


def start(stack, *command):
    process = subprocess.Popen(command, stderr=open("log", "a"))
    stack.callback(process.wait)
    stack.callback(process.terminate)
    return process


def cpu_seconds(process):
    fields = Path(f"/proc/{process.pid}/stat").read_text().rsplit(")")[-1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def microseconds_per_request(process, url, seconds):
    before = cpu_seconds(process)
    report = subprocess.check_output(["wrk", "-t1", "-c8", f"-d{seconds}", url], text=True)
    assert "Non-2xx" not in report, report
    return 1e6 * (cpu_seconds(process) - before) / int(re.search(r"(\d+) requests in", report)[1])


def compare(jvms, title, scheme, path):
    def measure(name, seconds):
        url = f"{scheme}://127.0.0.1:{PORTS[name] + (scheme == 'https')}{path}"
        return microseconds_per_request(jvms[name], url, seconds)

    for name in jvms:
        measure(name, WARM_UP_SECONDS)
    rounds = [[measure(name, SECONDS) for name in jvms] for _ in range(ROUNDS)]
    plain, attached = map(statistics.median, zip(*rounds))
    low, median, high = statistics.quantiles(100 * (after / before - 1) for before, after in rounds)
    change = f"{median:+.1f} % ({low:+.1f} to {high:+.1f})"
    print(f"| {title} | {plain:.1f} | {attached:.1f} | {change} |", flush=True)


with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
    os.chdir(directory)
    Path("Plain.java").write_text(SOURCE)
    Path("agent.toml").write_text(SETTINGS)
    subprocess.run(["javac", "-proc:none", "-XDsuppressNotes", "-cp", CLASS_PATH, "Plain.java"], check=True)
    keys = "-genkeypair -keyalg EC -dname CN=shop -keystore keys.p12 -storepass changeit".split()
    subprocess.run(["keytool", *keys], check=True, capture_output=True)
    start(stack, sys.argv[1], "--config", "agent.toml")
    jvms = {name: start(stack, "java", "-cp", CLASS_PATH, name, str(port)) for name, port in PORTS.items()}
    deadline = time.monotonic() + 120
    while "libmetaflow-java.so" not in Path("log").read_text():
        assert time.monotonic() < deadline, Path("log").read_text()
        time.sleep(0.5)
    print("| request | µs without | µs with | median change (quartiles) |\n|---|---|---|---|")
    compare(jvms, "hello", "http", "/")
    compare(jvms, "with a call to itself", "http", "/call")
    compare(jvms, "hello over TLS", "https", "/")
