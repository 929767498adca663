# shellcheck shell=bash
# ./dev package: builds the release artifacts. Sourced by ./dev. Each component's files are staged once, and
# the packages, tarballs and images are all made from that tree.

ARTIFACTS=(deb rpm tar image chart grafana sbom)
package_usage="usage: ./dev package [--binaries DIR] [--output DIR] [--version X] [--quick] [ARTIFACT ...]
  --binaries  package the metaflow and metaflow-agent in DIR instead of building them
  --output    where to write the artifacts (default: packages/ in the target directory)
  --version   the artifacts' version (default: the one in Cargo.toml)
  --quick     for tests: compress little, and accept binaries that exceed the limits of a release
  ARTIFACT is any of: ${ARTIFACTS[*]} (default: all)"

declare -A PROGRAM=([node]=metaflow [agent]=metaflow-agent)
declare -A SUMMARY=(
    [node]="MetaFlow node, command line and embedded ClickHouse"
    [agent]="MetaFlow agent, which observes a host with eBPF and packet capture"
)
declare -A LICENSES=([node]=Apache-2.0 [agent]="Apache-2.0 AND GPL-2.0-only")
# The oldest supported glibc. The node's is newer because its C++ code is compiled with this host's headers.
declare -A GLIBC=([node]=2.34 [agent]=2.17)
AGENT_BYTES_MAX=40000000
# Debian packages whose files are the base of the images. Only binaries for tests need libstdc++.
IMAGE_PACKAGES=(libc6 libgcc-s1 libstdc++6 busybox-static ca-certificates)
HELM=kubernetes-helm=4.2.0

# --- binaries ---

# build_portable COMPONENT [CARGO OPTION...]: links the binary against an old glibc. If C code uses a function
# that the old glibc lacks, the link fails.
build_portable() {
    local sysroot options=()
    conda_package "sysroot_linux-64=${GLIBC[$1]}"
    sysroot=$CONDA_DIR/x86_64-conda-linux-gnu/sysroot
    options+=("--sysroot=$sysroot" "-B$sysroot/usr/lib64" "-L$sysroot/usr/lib64")
    # This host's libgcc_s needs a newer glibc, but only the target's is ever loaded.
    options+=("-Wl,--allow-shlib-undefined")
    (cd "$ROOT" && cargo rustc --locked "${@:2}" -p "metaflow-$1" --bin "${PROGRAM[$1]}" -- \
        "${options[@]/#/-Clink-arg=}") || fail "the build of the $1" "see the compiler output above"
}

binary_of() { readlink -f "$STAGE/$1/usr/bin/${PROGRAM[$1]}"; }

# glibc_of COMPONENT: prints the oldest glibc that can load the binary.
glibc_of() {
    readelf --version-info "$(binary_of "$1")" | grep -oP 'Name: GLIBC_\K[0-9.]+' | sort -V | tail -n1
}

# Prints one line for each limit of a release that the staged binaries exceed.
exceeded_limits() {
    local component glibc bytes
    for component in node agent; do
        glibc=$(glibc_of $component)
        printf '%s\n' "$glibc" "${GLIBC[$component]}" | sort -V --check=quiet ||
            echo "the $component needs glibc $glibc, but must run on ${GLIBC[$component]}"
        readelf --dynamic "$(binary_of $component)" | grep -oP 'Shared library: \[\K[^]]+' |
            sed -E "/^(ld-linux.*|lib(c|m|dl|rt|util|pthread|gcc_s)\.so\..*)$/d; s/^/the $component needs /"
    done
    bytes=$(stat -c %s "$(binary_of agent)")
    ((bytes <= AGENT_BYTES_MAX)) || echo "the agent has $bytes bytes, more than $AGENT_BYTES_MAX"
}

# --- staging ---

# stage_common COMPONENT: the files that both components have.
stage_common() {
    local root=$STAGE/$1
    install -D -m644 -t "$root/etc/metaflow" "$ROOT/deploy/package/etc/$1.toml"
    install -D -m644 -t "$root/usr/share/metaflow" "$ROOT/deploy/$1.toml"
    install -D -m644 -t "$root/usr/lib/systemd/system" "$ROOT/deploy/systemd/metaflow-$1.service"
    install -D -m644 "$ROOT/LICENSE" "$root/usr/share/doc/metaflow-$1/copyright"
    mkdir -p "$root"/usr/{bin,share/man/man1,share/bash-completion/completions}
}

stage_node() {
    local root=$STAGE/node
    local program=$root/usr/lib/metaflow/metaflow share=$root/usr/share
    stage_common node
    install -m644 "$ROOT/deploy/package/etc/store.env" "$root/etc/metaflow"
    install -m644 "$ROOT/deploy/systemd/metaflow-store.service" "$root/usr/lib/systemd/system"
    # The node looks for the engine next to its real path.
    install -D --strip "$BINARIES/metaflow" "$program"
    install -m644 "$METAFLOW_ENGINE" "$root/usr/lib/metaflow/libchdb.so"
    ln -s ../lib/metaflow/metaflow "$root/usr/bin/metaflow"
    install -D -m644 -t "$share/metaflow/plugins" "$ROOT"/plugins/modules/*.wasm
    mkdir -p "$share/zsh/site-functions" "$share/fish/vendor_completions.d"
    "$program" completion bash >"$share/bash-completion/completions/metaflow"
    "$program" completion zsh >"$share/zsh/site-functions/_metaflow"
    "$program" completion fish >"$share/fish/vendor_completions.d/metaflow.fish"
    "$program" man --directory "$share/man/man1"
    gzip -9n "$share"/man/man1/*
}

stage_agent() {
    local root=$STAGE/agent
    stage_common agent
    install --strip "$BINARIES/metaflow-agent" "$root/usr/bin"
    install -m644 "$ROOT/deploy/systemd/metaflow-agent-attach.conf" "$root/usr/share/metaflow"
    install -m644 "$ROOT/agent/nodejs/bundle.js" "$root/usr/share/metaflow/nodejs-agent.cjs"
    install -m644 "$ROOT/deploy/package/agent.bash" \
        "$root/usr/share/bash-completion/completions/metaflow-agent"
    printf '\nThe eBPF programs in the agent (bpf/ in its source) are licensed under GPL-2.0-only.\n' \
        >>"$root/usr/share/doc/metaflow-agent/copyright"
    { printf '\nThe Java agent includes ASM:\n\n' && cat "$JAVA_AGENT/LICENSE-asm"; } \
        >>"$root/usr/share/doc/metaflow-agent/copyright"
    help2man --no-info --name "observe a host's requests and flows" "$root/usr/bin/metaflow-agent" |
        gzip -9n >"$root/usr/share/man/man1/metaflow-agent.1.gz"
}

# service_script COMPONENT LINE...: prints a script that runs these lines with deploy/package/service.sh.
service_script() {
    local units=metaflow-$1.service
    [ "$1" != node ] || units="metaflow-store.service $units"
    printf '#!/bin/sh\nset -e\nACCOUNT=%s\nSTATE=/var/lib/%s\nSERVICE=%s\nUNITS="%s"\n\n' \
        "${PROGRAM[$1]}" "${PROGRAM[$1]}" "metaflow-$1.service" "$units"
    cat "$ROOT/deploy/package/service.sh"
    printf '\n%s\n' "${@:2}"
}

# --- artifacts ---

# shellcheck disable=SC2016 # the maintainer scripts expand their own arguments
package_deb() {
    local tree=$STAGE/deb-$1 depends compression=(-Zxz -z6)
    [ "$QUICK" = 0 ] || compression=(-Zzstd -z1)
    depends="libc6 (>= $(glibc_of "$1")), libgcc-s1 | libgcc1, passwd"
    cp -al "$STAGE/$1" "$tree"
    mkdir "$tree/DEBIAN"
    # A tilde sorts a prerelease before its release.
    cat >"$tree/DEBIAN/control" <<END
Package: metaflow-$1
Version: ${VERSION//-/\~}
Architecture: amd64
Maintainer: The MetaFlow authors
Section: admin
Priority: optional
Installed-Size: $(du -sk "$tree" | cut -f1)
Depends: $depends
Description: ${SUMMARY[$1]}
END
    (cd "$tree" && find etc -type f -printf '/%p\n' | sort >DEBIAN/conffiles)
    (cd "$tree" && find usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)
    service_script "$1" 'if [ -z "${2:-}" ] && [ "$1" = configure ]; then' '    after_install first' \
        'else' '    after_install upgrade' 'fi' >"$tree/DEBIAN/postinst"
    service_script "$1" '[ "$1" != remove ] || before_remove' >"$tree/DEBIAN/prerm"
    service_script "$1" 'case $1 in remove | purge) after_remove "$1" ;; esac' >"$tree/DEBIAN/postrm"
    chmod 755 "$tree"/DEBIAN/{postinst,prerm,postrm}
    dpkg-deb --root-owner-group "${compression[@]}" --build "$tree" \
        "$OUTPUT/metaflow-$1_${VERSION}_amd64.deb" >/dev/null
}

# shellcheck disable=SC2016 # the scriptlets expand their own arguments
package_rpm() {
    local top=$STAGE/rpm-$1 payload=w6T0.xzdio
    [ "$QUICK" = 0 ] || payload=w1.zstdio
    mkdir "$top"
    cat >"$top/spec" <<END
Name: metaflow-$1
Version: ${VERSION//-/\~}
Release: 1
Summary: ${SUMMARY[$1]}
License: ${LICENSES[$1]}
AutoReqProv: no
Requires: libc.so.6(GLIBC_$(glibc_of "$1"))(64bit), libgcc_s.so.1()(64bit)
Requires(post): /usr/sbin/useradd

%description
${SUMMARY[$1]}.

%install
mkdir -p %{buildroot}
cp -al "$STAGE/$1/." %{buildroot}

%post
$(service_script "$1" 'if [ "$1" = 1 ]; then after_install first; else after_install upgrade; fi')

%preun
$(service_script "$1" '[ "$1" != 0 ] || before_remove')

%postun
$(service_script "$1" '[ "$1" != 0 ] || after_remove purge')

%files
$(cd "$STAGE/$1" && find . -type d -path '*metaflow*' -printf '%%dir /%P\n' -o \
    -path './etc/*' -printf '%%config(noreplace) /%P\n' -o ! -type d -printf '/%P\n' | sort)
END
    rpmbuild -bb --quiet --define "_topdir $top" --define "_rpmdir $OUTPUT" --define "_dbpath $top/db" \
        --define "_build_name_fmt metaflow-$1-$VERSION-1.x86_64.rpm" --define "_binary_payload $payload" \
        --define "_buildhost localhost" --define "_build_id_links none" \
        --define "__os_install_post %{nil}" "$top/spec"
}

# write_installer COMPONENT DIRECTORY: adds the script that installs a staged tree.
write_installer() {
    service_script "$1" "$(cat "$ROOT/deploy/package/install.sh")" >"$2/install.sh"
    chmod 755 "$2/install.sh"
}

package_tar() {
    local name=metaflow-$1-$VERSION-linux-x86_64 level=6
    [ "$QUICK" = 0 ] || level=1
    cp -al "$STAGE/$1" "$STAGE/$name"
    write_installer "$1" "$STAGE/$name"
    tar -C "$STAGE" --sort=name --owner=0 --group=0 -I "pigz -n -$level" -cf "$OUTPUT/$name.tar.gz" "$name"
}

# Unpacks IMAGE_PACKAGES, and records them where vulnerability scanners look.
stage_image_base() {
    local root=$STAGE/base deb name
    [ ! -d "$root" ] || return 0
    mkdir -p "$STAGE/debs" "$root"/{usr/{bin,lib,lib64},etc/ssl/certs,tmp,var/lib/dpkg/status.d}
    for name in bin lib lib64; do ln -s "usr/$name" "$root/$name"; done
    (cd "$STAGE/debs" && apt-get download -qq -o APT::Sandbox::User= "${IMAGE_PACKAGES[@]}") ||
        fail "downloading ${IMAGE_PACKAGES[*]}" "run 'apt-get update' as root and retry"
    for deb in "$STAGE"/debs/*.deb; do
        dpkg-deb --fsys-tarfile "$deb" | tar -x -C "$root" --keep-directory-symlink --exclude=gconv
        dpkg-deb --field "$deb" >"$root/var/lib/dpkg/status.d/$(dpkg-deb --field "$deb" Package)"
    done
    cat "$root"/usr/share/ca-certificates/*/*.crt >"$root/etc/ssl/certs/ca-certificates.crt"
    cp -L /etc/os-release "$root/etc"
    for name in $("$root/bin/busybox" --list); do
        [ -e "$root/bin/$name" ] || ln -s busybox "$root/bin/$name"
    done
    chmod 1777 "$root/tmp"
    printf '%s\n' root:x:0:0::/:/bin/sh metaflow:x:10001:10001::/var/lib/metaflow:/bin/sh >"$root/etc/passwd"
    printf '%s\n' root:x:0: metaflow:x:10001: >"$root/etc/group"
}

# An OCI archive. containerd needs its name to have a registry. The engine has its own layer, which stays
# the same across most releases.
package_image() {
    local layout=$STAGE/oci-$1 name=localhost/metaflow-$1:$VERSION options=(--config.cmd run)
    local image=(--image "$layout:$name") tar=(tar --sort=name --owner=0 --group=0 --mtime=@0 -c)
    stage_image_base
    umoci init --layout "$layout"
    umoci new "${image[@]}"
    "${tar[@]}" -C "$STAGE/base" -f "$STAGE/layer" .
    umoci raw add-layer "${image[@]}" "$STAGE/layer"
    if [ "$1" = node ]; then
        "${tar[@]}" -C "$STAGE/node" -f "$STAGE/layer" usr/lib/metaflow/libchdb.so
        umoci raw add-layer "${image[@]}" "$STAGE/layer"
        # A new volume takes its owner from this directory.
        mkdir -p "$STAGE/state/var/lib/metaflow"
        "${tar[@]}" --owner=10001 --group=10001 -C "$STAGE/state" -f "$STAGE/layer" var/lib/metaflow
        umoci raw add-layer "${image[@]}" "$STAGE/layer"
        options=(--config.cmd node --config.user 10001:10001)
    fi
    "${tar[@]}" -C "$STAGE/$1" -f "$STAGE/layer" --exclude={libchdb.so,systemd,man} usr
    umoci raw add-layer "${image[@]}" "$STAGE/layer"
    umoci config "${image[@]}" "${options[@]}" --config.entrypoint "${PROGRAM[$1]}" \
        --config.env PATH=/usr/bin --config.label "org.opencontainers.image.version=$VERSION" \
        --config.label "org.opencontainers.image.licenses=${LICENSES[$1]}"
    umoci gc --layout "$layout"
    "${tar[@]}" -C "$layout" -f "$OUTPUT/metaflow-$1-$VERSION-amd64.oci.tar" oci-layout index.json blobs
    rm -r "$layout" "$STAGE/layer"
}

package_chart() {
    conda_tool $HELM
    helm package "$ROOT/deploy/kubernetes/metaflow" --version "$VERSION" --app-version "$VERSION" \
        --destination "$OUTPUT" >/dev/null
}

package_grafana() {
    build_grafana_plugin
    cp "$CARGO_TARGET_DIR/grafana/$GRAFANA_PLUGIN.zip" "$OUTPUT/$GRAFANA_PLUGIN-$VERSION.zip"
}

# One SPDX document with the locked crates and npm packages, the engine, and the images' Debian packages.
package_sbom() {
    local dir=$STAGE/sbom
    conda_tool syft=1.44.0
    stage_image_base
    mkdir -p "$dir/engine"
    (cd "$ROOT" && cp --parents Cargo.lock ui/package-lock.json ui/grafana/package-lock.json "$dir")
    (cd "$STAGE/base" && cp -R --parents etc/os-release var/lib/dpkg "$dir")
    printf '{"name": "%s", "version": "%s", "license": "Apache-2.0"}\n' "$ENGINE_PACKAGE" "$ENGINE_VERSION" \
        >"$dir/engine/package.json"
    SYFT_CHECK_FOR_APP_UPDATE=false syft scan --quiet "dir:$dir" --source-name metaflow \
        --source-version "$VERSION" --select-catalogers +javascript-package-cataloger \
        --output "spdx-json=$OUTPUT/metaflow-$VERSION.spdx.json"
}

workspace_version() { sed -n 's/^version = "\(.*\)"$/\1/p' "$ROOT/Cargo.toml"; }

# Sets BINARIES, OUTPUT, VERSION, QUICK and WANTED.
package_options() {
    BINARIES="" OUTPUT=$CARGO_TARGET_DIR/packages VERSION=$(workspace_version) QUICK=0 WANTED=()
    while [ $# -gt 0 ]; do
        case $1 in
            --binaries) BINARIES=$(realpath "${2:?$package_usage}") && shift ;;
            --output) OUTPUT=$(realpath -m "${2:?$package_usage}") && shift ;;
            --version) VERSION=${2:?$package_usage} && shift ;;
            --quick) QUICK=1 ;;
            *)
                [[ " ${ARTIFACTS[*]} " == *" $1 "* ]] || fail "unknown argument '$1'" "$package_usage"
                WANTED+=("$1")
                ;;
        esac
        shift
    done
    [[ $VERSION =~ ^[0-9]+\.[0-9]+\.[0-9]+(-[a-z0-9.]+)?$ ]] ||
        fail "invalid version '$VERSION'" "use a version such as 0.1.0 or 0.2.0-rc.1"
    [ ${#WANTED[@]} != 0 ] || WANTED=("${ARTIFACTS[@]}")
}

cmd_package() {
    local artifact component exceeded
    package_options "$@"
    [ "$(uname -m)" = x86_64 ] || fail "packages are only built for x86_64" "use ./dev build"
    setup_packages "${BUILD_PACKAGES[@]}" help2man pigz rpm umoci
    cmd_engine
    if [ -z "$BINARIES" ]; then
        setup_build
        for component in node agent; do build_portable $component --profile dist; done
        BINARIES=$CARGO_TARGET_DIR/dist
    fi
    umask 022
    STAGE=$(mktemp -d "$CACHE/package.XXXXXX")
    trap 'rm -rf "$STAGE"' EXIT
    stage_node
    stage_agent
    exceeded=$(exceeded_limits)
    if [ -n "$exceeded" ]; then
        [ "$QUICK" = 1 ] || fail "$exceeded" "'./dev package' without --binaries links portable binaries"
        say "not fit for a release: ${exceeded//$'\n'/; }"
    fi
    mkdir -p "$OUTPUT"
    for artifact in "${WANTED[@]}"; do
        say "package: $artifact"
        case $artifact in
            chart | grafana | sbom) "package_$artifact" ;;
            *) for component in node agent; do "package_$artifact" $component; done ;;
        esac
    done
    (cd "$OUTPUT" && sha256sum metaflow*"$VERSION"* >SHA256SUMS && du -h metaflow*"$VERSION"*)
    say "the artifacts and their SHA256SUMS are in $OUTPUT"
}
