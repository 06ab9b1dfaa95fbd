#!/usr/bin/env bash
# Writes the tarball, the Debian package, the RPM and the SBOM of a binary of this checkout, and updates SHA256SUMS.
# The same inputs and commit give the same bytes.
#
#   package.sh amd64|arm64 BINARY OUTPUT-DIR
#
# COMPRESSION=gzip makes larger packages than xz, in much less time. DEB_COMPRESSION is an alias.
# JAVASCRIPT_ENGINE is the file of javascript-engine.sh. Without it, each user builds the engine.
set -euo pipefail
[ $# -eq 3 ] || { echo "usage: package.sh amd64|arm64 BINARY OUTPUT-DIR" >&2; exit 2; }
arch=$1 binary=$(realpath "$2") output=$(realpath -m "$3")
cd "$(dirname "$0")/.."
. packaging/target.sh

umask 022
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)} || fail "set SOURCE_DATE_EPOCH outside a git checkout"
export LC_ALL=C SOURCE_DATE_EPOCH
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
tree=$work/tree
maintainer='The Coracle maintainers <coracle-dev@users.noreply.github.com>'
# Lets apt and rpm order two builds of one version.
revision=$(date -u -d "@$SOURCE_DATE_EPOCH" +%Y%m%d%H%M%S)

compression=${COMPRESSION:-${DEB_COMPRESSION:-xz}}
case $compression in
    xz) rpm_payload=w6.xzdio ;;
    gzip) rpm_payload=w6.gzdio ;;
    none) rpm_payload=w.ufdio ;;
    *) fail "unknown compression $compression: use xz, gzip or none" ;;
esac

coracle() { env -i QEMU_LD_PREFIX="${QEMU_LD_PREFIX:-}" "${emulator[@]}" "$binary" "$@"; }

# Installs the files that all formats have below their prefix.
build_tree() {
    mkdir -p "$tree"/{bin,share/{man/man1,bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}}
    "$tool_prefix-strip" --remove-section=.comment -o "$tree/bin/coracle" "$binary"
    chmod 755 "$tree/bin/coracle"

    install -D -m 644 -t "$tree/lib/systemd/system" scripts/coracle@.service
    install -D -m 644 -t "$tree/share/coracle" packaging/config.yaml
    [ -z "${JAVASCRIPT_ENGINE:-}" ] || install -m 644 "$JAVASCRIPT_ENGINE" "$tree/share/coracle"
    install -m 755 packaging/configure.sh "$tree/share/coracle/configure"
    coracle completion bash >"$tree/share/bash-completion/completions/coracle"
    coracle completion zsh >"$tree/share/zsh/site-functions/_coracle"
    coracle completion fish >"$tree/share/fish/vendor_completions.d/coracle.fish"
    coracle man "$tree/share/man/man1"
    gzip -9n "$tree"/share/man/man1/*

    local doc=$tree/share/doc/coracle
    install -D -m 644 LICENSE "$doc/copyright"
    install -m 644 NOTICE "$doc"
    packaging/sbom.py --target "$rust_target" --version "$version" --binary "$tree/bin/coracle" \
        --libseccomp "$(sed -n 's/^Version: //p' "$library_dir/pkgconfig/libseccomp.pc")" \
        --gcc "$("$tool_prefix-gcc" -dumpfullversion)" --sbom "$doc/sbom.cdx.json" --licenses "$doc/third-party-licenses" \
        ${JAVASCRIPT_ENGINE:+--javascript-engine}
    gzip -9n "$doc/third-party-licenses"
    cp "$doc/sbom.cdx.json" "$output/$name.cdx.json"
}

build_tarball() {
    local root=$work/$name files
    cp -al "$tree" "$root"
    # `coracle uninstall` deletes these files in this order.
    files=$(cd "$root" && find . -type f -printf '%P\n' | sort -r)
    echo "$files" >"$root/share/coracle/files"

    tar -c -C "$work" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" "$name" |
        gzip -n >"$output/$name.tar.gz"
}

# Copies the tree to ROOT/usr. The copies are hard links, so they must be replaced and not written to.
link_tree_to_usr() {
    mkdir -p "$1"
    cp -al "$tree" "$1/usr"
    sed -i 's|/usr/local/bin/|/usr/bin/|' "$1/usr/lib/systemd/system/coracle@.service"
}

debian_template() {
    sed -e "s/@VERSION@/$version-$revision/; s/@ARCH@/$arch/; s/@MAINTAINER@/$maintainer/" \
        -e "s/@DATE@/$(date -Ru -d "@$SOURCE_DATE_EPOCH")/; s|@COPYRIGHT@|$(sed -n 's/^Copyright //p' LICENSE)|" "packaging/debian/$1"
}

build_deb() {
    local root=$work/deb doc=$work/deb/usr/share/doc/coracle depends library size
    link_tree_to_usr "$root"
    mv "$root"/usr/share/zsh/{site-functions,vendor-completions}
    rm "$doc/copyright"
    debian_template copyright >"$doc/copyright"
    debian_template changelog | gzip -9n >"$doc/changelog.Debian.gz"
    install -D -m 644 packaging/debian/lintian-overrides "$root/usr/share/lintian/overrides/coracle"

    # A binary that build.sh did not build may need more than glibc.
    depends="libc6 (>= $glibc)"
    for library in $(other_libraries "$binary"); do
        library=${library/.so./}
        depends+=", ${library/_/-}"
    done

    mkdir "$root/DEBIAN"
    size=$(find "$root/usr" -type f -printf '%s\n' | awk '{ kb += int($1 / 1024) + 1 } END { print kb }')
    debian_template control | sed "s/@DEPENDS@/$depends/; s/@SIZE@/$size/" >"$root/DEBIAN/control"
    install -m 755 packaging/debian/{postinst,prerm,postrm} "$root/DEBIAN"
    (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)

    find "$root" -exec touch -d "@$SOURCE_DATE_EPOCH" {} +
    dpkg-deb --root-owner-group -Z"$compression" --build "$root" "$output/coracle_${version}_$arch.deb" >/dev/null
}

build_rpm() {
    local root=$work/rpm requirements="glibc >= $glibc" library
    link_tree_to_usr "$root"
    mkdir -p "$root/usr/share/licenses/coracle"
    mv "$root/usr/share/doc/coracle/copyright" "$root/usr/share/licenses/coracle/LICENSE"
    mv "$root"/usr/share/doc/coracle/{NOTICE,third-party-licenses.gz} "$root/usr/share/licenses/coracle"
    for library in $(other_libraries "$binary"); do requirements+=", $library()(64bit)"; done

    # Another HOME keeps the user's macros out, and the database that Debian's rpm creates there.
    find "$root" -exec touch -d "@$SOURCE_DATE_EPOCH" {} +
    HOME=$work rpmbuild -bb --quiet --target "$cpu-linux" --define "_rpmdir $output" \
        --define "_rpmfilename coracle-$version-$revision.$cpu.rpm" --define "_binary_payload $rpm_payload" \
        --define "tree $root" --define "package_version $version" --define "revision $revision" \
        --define "requirements $requirements" --define "maintainer $maintainer" \
        --define "changelog_date $(date -u -d "@$SOURCE_DATE_EPOCH" '+%a %b %d %Y')" packaging/rpm/coracle.spec >/dev/null
}

version=$(coracle --version) || fail "failed to run $binary as an $arch binary"
version=${version#coracle v}
cargo_version=$(packaging/version.sh)
[[ $version == *+coracle.1."$cargo_version" ]] || fail "$binary has version $version, but this checkout has $cargo_version"
name=coracle-$version-linux-$arch
glibc=$(required_glibc "$binary")
mkdir -p "$output"
rm -f "$output"/{coracle-*-linux-"$arch".{tar.gz,cdx.json},coracle_*_"$arch".deb,coracle-*."$cpu".rpm,SHA256SUMS{,.sig}}

build_tree
build_tarball
build_deb
build_rpm
install -m 755 packaging/install.sh "$output"
packaging/checksums.sh "$output"
echo "Packaged Coracle $version for $arch and glibc $glibc or later in $output"
