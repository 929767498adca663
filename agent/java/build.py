"""Builds agent.jar from this directory and Debian's ASM. `./dev java` runs it."""

import subprocess
import tempfile
import zipfile
from pathlib import Path
from shutil import which

HERE = Path(__file__).parent
ASM = "/usr/share/java/asm.jar"
MANIFEST = """Manifest-Version: 1.0
Agent-Class: metaflow.java.Agent
Boot-Class-Path: agent.jar
Can-Retransform-Classes: true
"""


def relocated(data):
    """Moves ASM out of the way of an application's own copy. Names of equal length keep class files valid."""
    return data.replace(b"org/objectweb/asm", b"metaflow/java/asm")


def classes(directory):
    # Inline concatenation keeps the hooks from bootstrapping method handles.
    options = ["--release", "17", "-Xlint:all,-path", "-Werror", "-XDstringConcat=inline", "-cp", ASM]
    subprocess.run(["javac", *options, "-d", directory, *sorted(HERE.glob("src/*.java"))], check=True)
    files = {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*.class")}
    with zipfile.ZipFile(ASM) as asm:
        files |= {name: asm.read(name) for name in asm.namelist() if Path(name).match("asm/*.class")}
    return {relocated(name.encode()).decode(): relocated(data) for name, data in files.items()}


def library(directory, architecture):
    include, output = Path(which("javac")).resolve().parent.parent / "include", directory / architecture
    options = ["-O2", "-s", "-shared", "-fPIC", "-ffreestanding", "-nostdlib", "-fcf-protection=none"]
    options += ["-Wl,-Bsymbolic,-z,noexecstack", f"-I{include}", f"-I{include}/linux"]
    subprocess.run([f"{architecture}-linux-gnu-gcc", *options, "-o", output, HERE / "probes.c"], check=True)
    return output.read_bytes()


with tempfile.TemporaryDirectory() as name:
    files = classes(Path(name))
    files["probes-amd64.so"] = library(Path(name), "x86_64")
    files["probes-aarch64.so"] = library(Path(name), "aarch64")
files["META-INF/LICENSE-asm"] = (HERE / "LICENSE-asm").read_bytes()
with zipfile.ZipFile(HERE / "agent.jar", "w") as jar:
    for name, data in [("META-INF/MANIFEST.MF", MANIFEST), *sorted(files.items())]:
        # A `ZipInfo` has a fixed date.
        jar.writestr(zipfile.ZipInfo(name), data, zipfile.ZIP_DEFLATED)
