# Rolls out changes of the StatefulSet, in place of its controller. With the Parallel policy, the
# controller deletes a healthy pod while a lower one is down, and ignores the disruption budget.
#
# The updater evicts an outdated pod only after all other pods have been ready for minReadySeconds.
# The API server checks the disruption budget again at that moment. The updater keeps no state, so
# it can restart at any time, and 2 of them can run at once. It never finalizes an upgrade, because
# that ends the way back.
#
# It must run in the image of every release, which has bash, curl and awk but no JSON parser. The
# API server's pretty output has one field per line, and the indentation identifies the field.
set -uo pipefail

readonly account=/var/run/secrets/kubernetes.io/serviceaccount
readonly stateful_set=/apis/apps/v1/namespaces/$NAMESPACE/statefulsets/$STATEFUL_SET
readonly pods=/api/v1/namespaces/$NAMESPACE/pods
# The readiness probe passes while this file exists.
readonly marker=/run/updater/complete

# Calls the API. Takes a path and further arguments of curl.
api() {
    local host=$KUBERNETES_SERVICE_HOST
    [[ $host != *:* ]] || host=[$host]
    echo "Authorization: Bearer $(<"$account/token")" |
        curl --silent --show-error --fail-with-body --max-time 30 --cacert "$account/ca.crt" \
            --header @- "https://$host:$KUBERNETES_SERVICE_PORT$1" "${@:2}"
}

# Prints the state of the rollout (stale, complete or incomplete), the replica count,
# minReadySeconds and the revision that the pods should have.
read_stateful_set() {
    api "$stateful_set?pretty=true" | awk -F '[ ":,]+' '
        /^  "/ { section = $2 }
        /^    "/ { field[section "." $2] = $3 }
        END {
            count = field["spec.replicas"] + 0
            if (field["status.observedGeneration"] != field["metadata.generation"]) state = "stale"
            else if (field["status.updatedReplicas"] + 0 < count) state = "incomplete"
            else if (field["status.readyReplicas"] + 0 < count) state = "incomplete"
            else state = "complete"
            print state, count, field["spec.minReadySeconds"] + 0, field["status.updateRevision"]
        }'
}

# Prints a line for each pod, by ascending ordinal: its name, UID, revision, state (ready, unready
# or terminating), and the time at which its readiness last changed.
read_pods() {
    api "$pods?pretty=true&labelSelector=$SELECTOR" | awk -F '"' '
        /^      "/ { section = $2 }
        section == "metadata" && /^        "/ { pod[$2] = $4 }
        section == "metadata" && /^          "controller-revision-hash"/ { pod["revision"] = $4 }
        section == "status" && /^            "/ { condition[$2] = $4 }
        /^          }/ {
            if (condition["type"] == "Ready") {
                pod["ready"] = condition["status"]
                pod["since"] = condition["lastTransitionTime"]
            }
            split("", condition)
        }
        /^    }/ {
            state = pod["ready"] == "True" ? "ready" : "unready"
            if ("deletionTimestamp" in pod) state = "terminating"
            print pod["name"], pod["uid"], pod["revision"], state, pod["since"]
            split("", pod)
        }' | sort --version-sort
}

# Reads the output of read_pods, and takes the replica count and the revision. Prints `wait REASON`
# or `evict NAME UID HISTORY`. HISTORY changes with the UID or the readiness of any other pod.
choose_step() {
    awk -v count="$1" -v revision="$2" '
        { name[NR] = $1; uid[NR] = $2; since[NR] = $5 }
        $3 != revision && $4 != "terminating" { is_outdated[NR]; target = NR }
        $4 != "ready" { down_count++; down = NR; down_names = down_names " " $1 }
        END {
            if (down_count) target = down_count == 1 && (down in is_outdated) ? down : 0
            if (NR != count) print "wait for " count " pods; found " NR
            else if (down_count && !target) print "wait for unready pods:" down_names
            else if (!target) print "wait for the status of the StatefulSet"
            else {
                for (i = 1; i <= NR; i++) if (i != target) history = history uid[i] since[i]
                print "evict", name[target], uid[target], revision history
            }
        }'
}

# Evicts a pod, unless it has been replaced. Takes its name and UID.
evict() {
    local body response
    printf -v body '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%s"},
        "deleteOptions": {"preconditions": {"uid": "%s"}}}' "$1" "$2"
    if response=$(api "$pods/$1/eviction" --header 'Content-Type: application/json' --data "$body")
    then
        echo "evicted $1"
    else
        echo "cannot evict $1, retrying: ${response//$'\n'/}"
    fi
}

roll_out() {
    local summary state count min_ready_seconds revision step verb name uid
    local previous='' since=0 completed=''
    trap 'exit 0' TERM
    while :; do
        # A request that fails part-way still prints a prefix, so its output is discarded.
        summary=$(read_stateful_set) || summary=failed
        read -r state count min_ready_seconds revision <<<"$summary"
        # A rollback can reuse this pod, so an earlier rollout must not keep it ready.
        [[ -z $revision || $revision == "$completed" ]] || rm -f "$marker"
        case $state in
            complete) step=idle completed=$revision && touch "$marker" ;;
            stale) step="wait for the status of the StatefulSet" ;;
            incomplete) step=$(read_pods | choose_step "$count" "$revision") || step=failed ;;
            *) step=failed ;;
        esac
        read -r verb name uid _ <<<"$step"
        # The delay is measured here, because the clocks of the machines may differ.
        if [[ $step != "$previous" ]]; then
            previous=$step since=$SECONDS
            case $verb in
                idle) echo "all pods are updated and ready${NEXT_STEPS:+$'\n'}${NEXT_STEPS-}" ;;
                wait) echo "waiting ${step#wait }" ;;
                evict) echo "$name is next, if the others stay ready for $min_ready_seconds s" ;;
                *) echo "cannot read the StatefulSet or its pods, retrying" ;;
            esac
        elif [[ $verb == evict ]] && ((SECONDS - since > min_ready_seconds)); then
            evict "$name" "$uid"
        fi
        sleep 2
    done
}

set_strategy() {
    api "$stateful_set" --request PATCH --header 'Content-Type: application/merge-patch+json' \
        --data '{"spec": {"updateStrategy": {"type": "OnDelete", "rollingUpdate": null}}}'
}

# The argument is roll_out or set_strategy.
"$1"
