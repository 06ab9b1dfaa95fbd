# shellcheck shell=bash
# Fetches the peers that `make bench` compares Coracle with.

kubernetes_servers() {
    [ -x .tools/kubernetes/bin/kube-apiserver ] || conda_create .tools/kubernetes kubernetes-server=1.34 etcd
}

# is_wasmtime PROGRAM MAJOR: whether PROGRAM is wasmtime of that major version or a newer one.
is_wasmtime() {
    [[ $("$1" --version 2>/dev/null) =~ ^wasmtime\ ([0-9]+)\. ]] && [ "${BASH_REMATCH[1]}" -ge "$2" ]
}

# At least the major version that Coracle embeds. Neither Debian nor conda-forge has it, so it is compiled unless it is
# installed.
wasmtime_cli() {
    local major=48
    is_wasmtime .tools/bin/wasmtime $major && return
    if is_wasmtime wasmtime $major; then
        ln -sf "$(command -v wasmtime)" .tools/bin/wasmtime
        return
    fi
    log "compiling wasmtime $major, which is slow; to skip this, put its official release in PATH"
    cargo install --locked --force --root .tools "wasmtime-cli@^$major"
}

# Cloudflare's JavaScript runtime. Its npm package depends on one package per architecture, which contains the binary.
workerd_binary() {
    local version=1.20261211.1 platform integrity
    case $(uname -m) in
        x86_64) platform=64 integrity=yKgtx8aOxOEKI1M0Oiisq7Yt2EkW6sDOnrATwPi5O+Qo19rPLLLxEEz+8FC8taWOHgjdNbM+QoC1pXtE0TYjYA== ;;
        aarch64) platform=arm64 integrity=drxdKW9jzxRBLEnBkgXoGzDsM/sUQsgyjMtp3IOQzqepqGi4MdHq8Q36kC0Cjfc3NzW7AfpV2C2upUD4n2PrBg== ;;
        *) log "workerd has no build for $(uname -m), so \`bench languages\` cannot measure JavaScript"; return ;;
    esac
    local dir=workerd/$version
    local binary=../$dir/node_modules/@cloudflare/workerd-linux-$platform/bin/workerd
    [ -x .tools/bin/workerd ] && [ "$(readlink .tools/bin/workerd)" = "$binary" ] && return

    log "fetching workerd $version from npm"
    mkdir -p ".tools/$dir"
    npm install --loglevel=error --ignore-scripts --no-audit --no-fund --package-lock --prefix ".tools/$dir" "workerd@$version"
    # npm has verified the download against the checksum that it wrote to the lock file.
    grep -qF "sha512-$integrity" ".tools/$dir/package-lock.json" || fail "failed to verify workerd $version: its checksum differs"
    ln -sf "$binary" .tools/bin/workerd
}
