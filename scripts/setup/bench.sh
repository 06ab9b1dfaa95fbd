# shellcheck shell=bash
# Fetches the peers that `make bench` compares Coracle with.

# Kubernetes' control plane and node. runwasi needs containerd 1.7 for Wasm layers, and Debian 12 has 1.6.
# shellcheck disable=SC2154  # private_apt sets `work`.
kubernetes_servers() {
    local dir=.tools/kubernetes program
    [ -x $dir/bin/kubelet ] || { rm -rf $dir && conda_create $dir kubernetes-{server,node}=1.34 etcd runc cni-plugins; }
    [ ! -x $dir/bin/containerd ] || return 0
    if [ -z "$(debian_mirror)" ]; then
        command -v containerd >/dev/null || log "install containerd 1.7 or later to compare Coracle with a Kubernetes node"
        return
    fi

    log "fetching containerd 1.7"
    private_apt trixie "$(dpkg --print-architecture)"
    extract "$work/containerd" containerd
    for program in containerd-shim-runc-v2 containerd; do install -t $dir/bin "$work/containerd/usr/bin/$program"; done
}

# is_wasmtime PROGRAM MAJOR: whether PROGRAM is wasmtime of that major version or a newer one.
is_wasmtime() {
    [[ $("$1" --version 2>/dev/null) =~ ^wasmtime\ ([0-9]+)\. ]] && [ "${BASH_REMATCH[1]}" -ge "$2" ]
}

# At least the major version that Coracle embeds. Neither Debian nor conda-forge has it, so it is compiled unless it is
# installed.
wasmtime_cli() {
    local major=52
    is_wasmtime .tools/bin/wasmtime $major && return
    if is_wasmtime wasmtime $major; then
        ln -sf "$(command -v wasmtime)" .tools/bin/wasmtime
        return
    fi
    log "compiling wasmtime $major, which is slow; to skip this, put its official release in PATH"
    cargo install --locked --force --root .tools "wasmtime-cli@^$major"
}

# npm_binary NAME VERSION PLATFORM-PACKAGE SHA512: links the binary of an npm package that depends on one package per
# architecture.
npm_binary() {
    local dir=$1/$2
    local binary=../$dir/node_modules/$3/bin/$1
    [ -x ".tools/bin/$1" ] && [ "$(readlink ".tools/bin/$1")" = "$binary" ] && return

    log "fetching $1 $2 from npm"
    mkdir -p ".tools/$dir"
    npm install --loglevel=error --ignore-scripts --no-audit --no-fund --package-lock \
        --prefix "$(realpath ".tools/$dir")" "$1@$2"
    # npm has verified the download against the checksum that it wrote to the lock file.
    grep -qF "sha512-$4" ".tools/$dir/package-lock.json" || fail "failed to verify $1 $2: its checksum differs"
    ln -sf "$binary" ".tools/bin/$1"
}

# Cloudflare's JavaScript runtime, and the bundler of its input.
workerd_and_esbuild() {
    local workerd=1.20261211.1 esbuild=0.28.2
    case $(uname -m) in
        x86_64)
            npm_binary workerd $workerd @cloudflare/workerd-linux-64 \
                yKgtx8aOxOEKI1M0Oiisq7Yt2EkW6sDOnrATwPi5O+Qo19rPLLLxEEz+8FC8taWOHgjdNbM+QoC1pXtE0TYjYA==
            npm_binary esbuild $esbuild @esbuild/linux-x64 \
                4xTZr1FUmSoQW4XIWmit3tzQrUTZM+N3P0XV8xROKYF50XfI7xeO90+1bZvNwxIufQ9hDQVRJH5YhgPVF8A/HQ==
            ;;
        aarch64)
            npm_binary workerd $workerd @cloudflare/workerd-linux-arm64 \
                drxdKW9jzxRBLEnBkgXoGzDsM/sUQsgyjMtp3IOQzqepqGi4MdHq8Q36kC0Cjfc3NzW7AfpV2C2upUD4n2PrBg==
            npm_binary esbuild $esbuild @esbuild/linux-arm64 \
                pW4AC0P3it8c7do9MVM4p51FzHzdM/TZrerurgRcHJ2WTa1VQ1CIq18xncfpBJw4ojkiZZrKW2yIBWBP92j6Ug==
            ;;
        *) log "workerd has no build for $(uname -m), so \`bench languages\` cannot measure JavaScript" ;;
    esac
}

python_servers() {
    cmp -s {scripts/tools,.tools/gunicorn}/bench.txt && return
    log "fetching gunicorn, uvicorn, Flask and FastAPI from PyPI"
    python3 -m venv --clear --without-pip .tools/gunicorn
    pip --python .tools/gunicorn/bin/python install --only-binary :all: -r scripts/tools/bench.txt
    cp scripts/tools/bench.txt .tools/gunicorn
}
