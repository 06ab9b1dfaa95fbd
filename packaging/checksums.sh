#!/usr/bin/env bash
# Writes SHA256SUMS for the release files in a directory, and with a key also its signature, SHA256SUMS.sig.
#
#   checksums.sh DIR [PRIVATE-KEY]
#
# The key is ECDSA P-256 or RSA, in PEM format. The signature is in Base64, as `cosign sign-blob` writes it.
set -euo pipefail
export LC_ALL=C
dir=${1:?usage: checksums.sh DIR [PRIVATE-KEY]} key=${2:-}

fail() { echo "checksums.sh: $*" >&2; exit 1; }

# OpenSSL signs with more kinds of keys than `coracle upgrade` verifies.
check_key() {
    local description
    description=$(openssl pkey -in "$key" -text_pub -noout) || fail "failed to read the private key $key"
    [[ $description != *"NIST CURVE: P-256"* ]] || return 0
    [[ $description =~ \(([0-9]+)\ bit\).Modulus: ]] && ((BASH_REMATCH[1] >= 2048 && BASH_REMATCH[1] <= 8192)) && return
    fail "$key is neither an ECDSA P-256 key nor an RSA key of 2048 to 8192 bits"
}

rm -f "$dir/SHA256SUMS.sig"
(cd "$dir" && sha256sum coracle[-_]* install.sh >SHA256SUMS)
[ -n "$key" ] || exit 0

check_key
signature=$(openssl dgst -sha256 -sign "$key" "$dir/SHA256SUMS" | base64 --wrap=0)
printf %s "$signature" >"$dir/SHA256SUMS.sig"
echo "Signed $dir/SHA256SUMS"
