# Like the system that `./dev bare` tests: Debian, sudo and an ordinary user. ./dev installs the rest.
FROM debian:12

RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates git sudo \
    && useradd --create-home --shell /bin/bash developer \
    && echo 'developer ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/developer
