#!/usr/bin/env bash
# Runs the README's steps that install the package and deploy a project, and checks their effects. debian.sh runs it inside its system, as an
# ordinary user with sudo, in a directory with the package and app.wasm.
#
#   readme.sh README
set -euo pipefail
# Without job control, a background command would ignore SIGINT.
set -m
readme=$1
output=$(mktemp)

fail() { cat "$output" >&2; echo "FAILED: $*" >&2; exit 1; }

# Prints the commands in the code blocks of a section, without their comments. In a `console` block, they follow a prompt.
commands() {
    awk -v heading="## $1" '/^## / { found = $0 == heading }
        /^```/ { fence = fence ? "" : $0; next }
        found && fence && (fence != "```console" || sub(/^\$ /, "")) { sub(/ +#.*/, ""); print }' "$readme"
}

# Every client command must fail by naming the step, until the user has run it.
expect_errors_to_name() {
    local line
    for line in 'run app.wasm' list 'status app' 'logs app' dashboard 'sql app select' 'kv list' doctor up; do
        # shellcheck disable=SC2086  # The line is split into arguments.
        ! timeout 60 coracle $line >"$output" 2>&1 || fail "coracle $line succeeded without credentials"
        grep -qF -- "$1" "$output" || fail "coracle $line does not name \`$1\`"
        ! grep -q 'stop the process' "$output" || fail "coracle $line advises stopping the cluster"
    done
    [ ! -e coracle-data ] || fail "coracle up left a data directory"
}

# wait_until PID COMMAND...: fails if the process exits first.
wait_until() {
    until "${@:2}"; do
        kill -0 "$1" 2>/dev/null || fail "the command exited before: ${*:2}"
        sleep 0.2
    done
}

responds_with() { [[ $(curl -fsS --max-time 5 "$1" 2>&1) == *"$2"* ]]; }

# run_until_interrupted COMMAND TEXT: the command must print a URL that responds with the text.
run_until_interrupted() {
    local pid url status=0
    : >"$output"
    bash -c "exec $1" >"$output" 2>&1 &
    pid=$!
    wait_until $pid grep -q '^http://' "$output"
    url=$(grep -m 1 '^http://' "$output")
    responds_with "$url" "$2" || fail "$url does not respond with \"$2\""

    if [[ $1 == *--watch* ]]; then
        sed -i 's/Hello from/Edited in/' src/lib.rs
        wait_until $pid responds_with "$url" 'Edited in'
    fi

    kill -INT $pid
    wait $pid || status=$?
    [ $status -eq 0 ] || [ $status -eq 130 ] || fail "$1 exited with $status"
}

[ "$(id -u)" -ne 0 ] || fail "this script must not run as root"
mapfile -t lines < <(commands Install; commands "Deploy a project")
for command in "${lines[@]}"; do
    echo "\$ $command"
    case $command in
        *"coracle kubeconfig"*) expect_errors_to_name "$command"; eval "$command" ;;
        "coracle run"*) run_until_interrupted "$command" "Hello from" ;;
        "coracle dashboard"*) run_until_interrupted "$command" "<title>" ;;
        *) eval "$command" ;;
    esac
done

cd ~
coracle deploy app.wasm >"$output" 2>&1 || fail "coracle deploy app.wasm failed"
[ "$(sudo coracle list | grep -cE '^(hello|app) ')" -eq 2 ] || fail "the apps are not in the system's cluster"
[ ! -e ~/.local/share/coracle ] || fail "coracle run started a second cluster"
[ "$(stat -c '%U %a' ~/.kube/config)" = "$USER 600" ] || fail "the kubeconfig is not private to $USER"
coracle doctor >"$output" || fail "coracle doctor failed"

for line in 'status app' 'logs app' 'scale app 2' 'rollback hello' 'delete app' 'kv list' 'sql app select(1)' 'list --local'; do
    # shellcheck disable=SC2086  # The line is split into arguments.
    coracle $line >"$output" 2>&1 || fail "coracle $line failed"
done
rm "$output"
