# Helpers for the scripts in this directory.

fail() {
    echo "FAILED: $1" >&2
    exit 1
}

# Usage: expect EXPECTED_OUTPUT COMMAND...
expect() {
    local output
    output=$("${@:2}") || fail "'${*:2}' exited with $?"
    [ "$output" = "$1" ] || fail "'${*:2}' printed '$output' instead of '$1'"
}

# Usage: start_node LOG CLIENT COMMAND...
# Runs COMMAND in the background, and waits until the program CLIENT can write to the node.
start_node() {
    local log=$1 client=$2 deadline=$((SECONDS + 120))
    "${@:3}" >"$log" 2>&1 &
    node=$!
    until "$client" put ready yes >/dev/null 2>&1; do
        if ! kill -0 "$node" 2>/dev/null || [ "$SECONDS" -gt "$deadline" ]; then
            cat "$log" >&2
            fail "'${*:3}' did not start serving"
        fi
        sleep 0.1
    done
}

stop_node() {
    local pid=$node
    node=""
    kill "$pid"
    wait "$pid" || fail "the node exited with $? after SIGTERM"
}
