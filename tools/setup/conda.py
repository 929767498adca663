"""Fetches packages from conda-forge, so that ./dev needs no conda installation.

conda.py unpack DIRECTORY FILE SHA256    unpacks one pinned package, without its dependencies
conda.py install DIRECTORY SPEC...       installs packages with their dependencies

METAFLOW_CONDA_CHANNEL is the URL of a mirror."""

import asyncio
import hashlib
import os
import sys
import tempfile
from pathlib import Path

import rattler
from rattler.package_streaming import download_to_path, extract

CHANNEL = rattler.Channel(os.environ.get("METAFLOW_CONDA_CHANNEL", "conda-forge"))


async def unpack(directory, file, sha256):
    with tempfile.TemporaryDirectory() as downloads:
        archive = Path(downloads, Path(file).name)
        await download_to_path(rattler.Client(), CHANNEL.base_url + file, archive)
        # rattler's `download_and_extract` takes a hash, but does not verify it.
        if hashlib.sha256(archive.read_bytes()).hexdigest() != sha256:
            sys.exit(f"{file} does not match the pinned hash")
        extract(archive, directory)


async def install(directory, *specs):
    cache = directory.parent / "downloads"
    gateway, host = rattler.Gateway(cache_dir=cache), rattler.VirtualPackage.detect()
    packages = await rattler.solve([CHANNEL], specs, gateway=gateway, virtual_packages=host)
    await rattler.install(packages, directory, cache_dir=cache, show_progress=False)


command = {"unpack": unpack, "install": install}[sys.argv[1]]
asyncio.run(command(Path(sys.argv[2]), *sys.argv[3:]))
# rattler's threads may still call into the interpreter while it shuts down, which would abort the process.
os._exit(0)
