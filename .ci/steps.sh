# The steps of .ci/run and .ci/long, which include this file. Background steps are functions.

# Incremental builds produce slower code, and CI never reuses them.
export CARGO_INCREMENTAL=0
# Both scripts use one build. Clippy replaces the wrapper, so it checks the code as it ships.
export RUSTC_WORKSPACE_WRAPPER="$PWD/tests/rustc"
# Tests fail instead of skipping if a program of the workspace was not built.
export CI=1
PATH="$PATH:$PWD/target/tools/usr/bin:$PWD/target/s3/bin"
target=$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}")
logs=target/ci-logs
mkdir -p "$logs"

step() { printf '== %s (%d s so far)\n' "$1" "$SECONDS"; }

can_install() { command -v apt-get >/dev/null && [ "$(id -u)" = 0 ]; }

# The process group of each background step that is not finished, by the name of its function.
declare -A groups=()

start() {
    set -m
    "$1" >"$logs/$1" 2>&1 </dev/null &
    set +m
    groups[$1]=$!
}

# Limits the calling background step to the CPU time that the other steps leave idle.
yield_cpu() { renice --priority 19 --pid "$BASHPID" >/dev/null; }

# Waits for a background step, prints its output, and fails if it failed.
finish() {
    local status=0
    wait "${groups[$1]}" || status=$?
    unset "groups[$1]"
    cat "$logs/$1"
    [ "$status" = 0 ] || echo "the step $1 failed with exit code $status" >&2
    return "$status"
}

stop_background_steps() {
    # An interrupted installation would leave the package database broken.
    unset "groups[system_packages]"
    for group in "${groups[@]}"; do
        kill -- "-$group" 2>/dev/null || :
    done
    wait
}
trap stop_background_steps EXIT
