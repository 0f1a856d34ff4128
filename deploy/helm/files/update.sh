# Replaces the pods of the StatefulSets $NAME-meta and $NAME-node that are of an old revision, and
# ends when all pods are new and ready. It keeps no state, so it may be cut off and run again.
pods=/api/v1/namespaces/$POD_NAMESPACE/pods
trap 'exit 1' TERM

# Runs the rules $1 of awk on each line of the API server's last answer. There `at` is the line's
# path without indices, such as .items.metadata.name, and `value` is its value without quotes.
scan() {
    awk '{
        depth = match($0, /[^ ]/); key = ""; value = $2; gsub(/[",]/, "", value)
        if ($1 ~ /":$/) key = "." substr($1, 2, length($1) - 3)
        at = path[depth] = path[depth - 2] key
    }'"$1" $work/answer
}

# Runs the rules $1 of awk on each object in the lists that mneme prints. There `field` has the
# object's fields. The other arguments are awk's variables and files.
records() {
    rules=$1
    shift
    awk -v RS='{' '{
        split("", field); gsub(/[]"}\n]/, ""); count = split($0, pairs, ",")
        for (i = 1; i <= count; i++) {
            colon = index(pairs[i], ":")
            field[substr(pairs[i], 1, colon - 1)] = substr(pairs[i], colon + 1)
        }
    }'"$rules" "$@"
}

# Runs a command of mneme, with its JSON to the file $1. Unless that has a list, it prints the error
# and fails. `node stoppable` exits with 1 also when it has an answer.
ask() {
    file=$work/$1
    shift
    mneme "$@" --json >"$file" 2>$work/error
    grep -q '^{.*s":\[' "$file" || { echo "mneme $* fails: $(tail -n 1 $work/error)"; false; }
}

# Calls the API server. Unless that succeeds, it sets $waits and fails.
call() {
    api "$@"
    case $status in
    2??) return ;;
    # The release was uninstalled, or rolled back to a chart without this job.
    401 | 403) echo "the update ends: $(refusal)" >&2 && exit 1 ;;
    esac
    waits="the API server, which answers with $(refusal)"
    false
}

# Prints why the member in the running pod $pod must not stop, if the majority needs it.
meta_is_needed() {
    # A member that is not ready may be the reason why nobody answers.
    error=$(ask members meta list) || { [ "$state" != ready ] || echo "$error"; return; }
    records '
        field["role"] ~ /^(leader|voter)$/ {
            voters++
            if (field["answers"] == "true") {
                answering++
                others += field["id"] != id && field["problem"] == ""
            }
        }
        END {
            has_majority = state == "ready" || 2 * answering > voters
            if (voters != 1 && has_majority && 2 * others <= voters)
                print "only " others + 0 " of " voters + 0 " members would be left: see `mneme meta list`"
        }' id=$((${pod##*-} + 1)) state="$state" $work/members
}

# Prints why the node in the running pod $pod must not stop, if it has the last copy of a shard.
# Tables with one copy do not count, because no wait would help them.
node_is_needed() {
    ask nodes node list || return
    # A certificate that the chart has not issued may give the node another name than its pod's.
    # Of the brackets around an IPv6 address, `records` leaves the first.
    node=$(records '
        field["name"] == pod { named = pod }
        field["address"] == address || field["address"] == "[" address { found = field["name"] }
        END { print named ? named : found }' pod="$pod" address="$ip:7401" $work/nodes)
    [ -n "$node" ] || { [ "$state" != ready ] || echo "it is not in \`mneme node list\`"; return; }
    ask obstacles node stoppable "$node" && ask tables table list || return
    records '
        field["replicas"] + 0 > 1 { replicated[field["tenant"], field["name"]] }
        field["unserved_shards"] + 0 && (field["tenant"], field["table"]) in replicated {
            print "it has the last copy of shards of " field["table"] ": see `mneme status`"
            exit
        }' $work/tables $work/obstacles
}

# Reads the component $1 into $replicas, $available, $revision and the file `pods`. Its lines are
# NAME UID RESOURCE_VERSION REVISION ADDRESS STATE, with the state ending, down, unready or ready.
look() {
    call GET "/apis/apps/v1/namespaces/$POD_NAMESPACE/statefulsets/$NAME-$1?pretty=true" || return
    scan '{ set[at] = value } END {
        is_seen = set[".status.observedGeneration"] == set[".metadata.generation"]
        print is_seen, set[".spec.replicas"], set[".status.availableReplicas"] + 0,
            set[".status.updateRevision"]
    }' >$work/set
    read -r is_seen replicas available revision <$work/set
    [ "$is_seen" = 1 ] || { waits="the controller of $NAME-$1"; return 1; }
    labels=app.kubernetes.io/name=mneme,app.kubernetes.io/instance=$RELEASE
    call GET "$pods?pretty=true&labelSelector=$labels,app.kubernetes.io/component=$1" || return
    scan '
        { pod[at] = value }
        at == ".items.status.conditions.status" { pod[pod[".items.status.conditions.type"]] = value }
        at == ".items.status.containerStatuses.state.running" {
            if (pod[".items.status.containerStatuses.name"] == "'"$1"'") pod["runs"] = 1
        }
        /^    }/ && at == ".items" {
            state = !pod["runs"] ? "down" : pod["Ready"] == "True" ? "ready" : "unready"
            if (".items.metadata.deletionTimestamp" in pod) state = "ending"
            print pod[".items.metadata.name"], pod[".items.metadata.uid"],
                pod[".items.metadata.resourceVersion"],
                pod[".items.metadata.labels.controller-revision-hash"],
                pod[".items.status.podIP"] ? pod[".items.status.podIP"] : "none", state
            split("", pod)
        }' | sort -rV >$work/pods
}

# Stops $pod, unless it has changed since the look. The disruption budget may refuse to evict a pod
# that is not ready, so only ready pods are evicted.
stop() {
    options="{\"preconditions\": {\"uid\": \"$uid\", \"resourceVersion\": \"$version\"}}"
    if [ "$state" = ready ]; then
        call POST "$pods/$pod/eviction" --data "{\"apiVersion\": \"policy/v1\",
            \"kind\": \"Eviction\", \"metadata\": {\"name\": \"$pod\"}, \"deleteOptions\": $options}"
    else
        call DELETE "$pods/$pod" --data "$options"
    fi || return
    echo "replacing $pod, which is $state"
    waits="$pod (ending)"
}

# Stops one old pod of the component $1 in the state $2, if the cluster can do without it. It sets
# $waits if there is any such pod. Pods beyond $replicas are left to the controller.
replace_one() {
    while read -r pod uid version its_revision ip state; do
        [ "$state" = "$2" ] && [ "$its_revision" != "$revision" ] || continue
        [ "${pod##*-}" -lt "$replicas" ] || continue
        # A pod without a process holds nothing that its stop could lose. One that is only not ready
        # may: no node is ready without the catalogue, and a node serves while it awaits copies.
        reason=$([ "$state" = down ] || "$1_is_needed" </dev/null)
        [ -n "$reason" ] || { stop; return; }
        waits="$pod, which cannot stop yet: $reason"
    done <$work/pods
}

# Takes the next step for the component $1, and sets $waits unless all its pods are new and ready.
step() {
    look "$1" || return
    replace_one "$1" down
    [ -n "$waits" ] || grep -q ' ending$' $work/pods || replace_one "$1" unready
    [ -z "$waits" ] || return
    waits=$(awk '$6 != "ready" { printf "%s%s (%s)", n++ ? ", " : "", $1, $6 }' $work/pods)
    [ -z "$waits" ] || return
    # Only the count of available pods includes minReadySeconds.
    if [ "$available" = "$replicas" ] && [ "$(wc -l <$work/pods)" = "$replicas" ]; then
        replace_one "$1" ready
    else
        waits="all $replicas pods of $NAME-$1 to be available"
    fi
}

said=
while :; do
    waits=
    step meta || :
    # While the members wait, this only replaces nodes that are down.
    step node || :
    [ -n "$waits" ] || break
    [ "$waits" = "$said" ] || echo "waiting for $waits"
    said=$waits
    sleep 2
done
echo "all pods are up to date and ready"
