#!/usr/bin/env bash
# Run a FlyQ cluster of local broker processes.
#
#   cluster.sh up [--nodes 3] [--dir DIR]     create the cluster if needed, start stopped brokers, wait until ready;
#                                             --no-security creates it without authentication;
#                                             --kafka creates it with a listener for Kafka clients
#   cluster.sh grow --nodes N [--dir DIR]     convert one broker to three; beyond three, add brokers that do not vote
#   cluster.sh down [--dir DIR]               stop the brokers one at a time and keep the data
#   cluster.sh status [--dir DIR]             one line for each node; exit code 10 unless all are ready
#   cluster.sh logs [N] [--dir DIR]           the last lines of every node's log, or all of node N's
#   cluster.sh kill N | stop N | start N      send SIGKILL; shut down gracefully; start and wait until ready
#   cluster.sh restart-rolling                restart one node at a time while the others serve
#
# DIR (default ./flyq-cluster) contains N/flyq.toml, N/data, N/broker.log, N/broker.pid, certificates, cluster.conf
# (the allocated ports) and client.toml (for --config, with the admin password). You can remove it after `down`.
# Set FLYQ to the flyq executable if it is neither in the repository's .venv/bin nor in PATH.
set -uo pipefail

HERE=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd) || exit 1
READY_SECONDS=${FLYQ_READY_SECONDS:-60}
STOP_SECONDS=${FLYQ_STOP_SECONDS:-60}

say() { printf 'cluster.sh: %s\n' "$*" >&2; }
fail() { # CODE TEXT
    local code=$1
    shift
    say "$*"
    exit "$code"
}
usage() { sed -n '3,13s/^# \{0,3\}//p' "${BASH_SOURCE[0]}"; }

# -- programs ---------------------------------------------------------------------------------------------

find_programs() {
    if [ -z "${FLYQ:-}" ]; then
        if [ -x "$HERE/../.venv/bin/flyq" ]; then FLYQ=$HERE/../.venv/bin/flyq; else FLYQ=flyq; fi
    fi
    command -v "$FLYQ" >/dev/null || fail 2 "cannot find '$FLYQ': install FlyQ, or set FLYQ=/path/to/flyq"
    if [ -x "$HERE/../.venv/bin/python" ]; then PYTHON=$HERE/../.venv/bin/python; else PYTHON=python3; fi
    command -v "$PYTHON" >/dev/null || fail 2 "python3 is needed"
    command -v flock >/dev/null || fail 2 "flock (util-linux) is needed"
}

# Use only the generated files: the caller's FLYQ_* variables may be for another cluster.
# The exception affects only a new cluster, whose files cannot be edited before its first start.
clean_environment() {
    local name
    for name in $(compgen -e FLYQ_); do
        unset "$name"
    done
}

# -- cluster directory ------------------------------------------------------------------------------------

# Allow one cluster.sh per directory. Child processes close descriptor 9 so that they do not hold the lock.
lock() {
    exec 9>"$DIR/.lock" || fail 1 "cannot write into $DIR"
    flock -n 9 && return
    say "another cluster.sh is using $DIR; waiting for it"
    flock -w "$((READY_SECONDS + STOP_SECONDS))" 9 || fail 1 "timed out waiting for the other cluster.sh"
}

read_conf() { # FILE into IDS, CLIENT[N], PEER[N], RAFT[N]
    local id client peer raft
    IDS=() CLIENT=() PEER=() RAFT=()
    while read -r id client peer raft; do
        case "$id$client$peer$raft" in
        '' | *[!0-9]*) fail 1 "$1 is damaged; each line is a node's number and its three ports" ;;
        esac
        LAST_ID=$id
        # Skip a decommissioned node once its directory has been deleted.
        if [ "$1" = "$DIR/cluster.conf" ] && [ "$id" -gt 3 ] && [ ! -d "$DIR/$id" ]; then continue; fi
        IDS+=("$id") CLIENT[id]=$client PEER[id]=$peer RAFT[id]=$raft
    done <"$1"
    [ ${#IDS[@]} -gt 0 ] || fail 1 "$1 is empty; remove $DIR if it holds nothing that you need"
}

# cluster.plan is renamed to cluster.conf once all files exist; no broker starts before that.
cluster_exists() { [ -f "$DIR/cluster.conf" ]; }

need_cluster() {
    cluster_exists || fail 4 "there is no cluster in $DIR; create one with cluster.sh up"
    case "$COMMAND" in status | logs) ;; *) lock ;; esac # read-only commands take no lock
    read_conf "$DIR/cluster.conf"
}

need_node() { # N
    case "${1:-}" in '' | *[!0-9]*) fail 2 "specify a node: ${IDS[*]}" ;; esac
    [ -n "${CLIENT[$1]:-}" ] || fail 4 "there is no node $1; nodes: ${IDS[*]}"
}

create_cluster() { # COUNT
    local count=$1 ports id brokers=() options=()
    if [ -f "$DIR/cluster.plan" ]; then
        say "an earlier attempt to create the cluster was interrupted; starting over"
        while read -r id _; do
            case "$id" in '' | *[!0-9]*) ;; *) rm -rf "${DIR:?}/$id" ;; esac
        done <"$DIR/cluster.plan"
        rm -rf "$DIR/.new-cluster" "$DIR/authority.pem" "$DIR/authority.key" "$DIR/client.toml" "$DIR/cluster.plan"
    fi
    if [ -n "$(find "$DIR" -mindepth 1 -maxdepth 1 ! -name .lock ! -name cluster.tmp -print -quit)" ]; then
        fail 2 "$DIR is not empty and was not created by cluster.sh; choose another --dir"
    fi
    ports=$("$PYTHON" "$HERE/cluster_help.py" ports $((4 * count))) || exit 1
    # shellcheck disable=SC2086
    set -- $ports
    for id in $(seq "$count"); do
        printf '%s %s %s %s\n' "$id" "$1" "$2" "$3"
        shift 3
    done >"$DIR/cluster.tmp" && mv "$DIR/cluster.tmp" "$DIR/cluster.plan" || fail 1 "cannot write into $DIR"
    read_conf "$DIR/cluster.plan"
    for id in "${IDS[@]}"; do brokers+=("$id@127.0.0.1:${CLIENT[id]}:${PEER[id]}:${RAFT[id]}"); done
    [ -z "$KAFKA" ] || options=("${@/#/--kafka-port=}") # the remaining ports
    # shellcheck disable=SC2086
    "$FLYQ" admin cluster init $NO_SECURITY "${options[@]}" --format json --brokers "$(IFS=,; echo "${brokers[*]}")" --dir "$DIR" >/dev/null 9>&- ||
        fail 1 "the cluster was not created"
    mv "$DIR/cluster.plan" "$DIR/cluster.conf" || fail 1 "cannot write into $DIR"
}

# -- processes --------------------------------------------------------------------------------------------

# Start time in clock ticks since boot (field 22 of /proc/PID/stat). The name in parentheses can contain any character.
start_time_of() { # PID
    local stat
    { read -r stat <"/proc/$1/stat"; } 2>/dev/null || return 1
    # shellcheck disable=SC2086
    set -- ${stat##*)}
    [ "$1" != Z ] && printf '%s' "${20}"
}

# Print node N's PID if the process has the recorded start time and the node's configuration file.
pid_of() { # N
    local pid start
    { read -r pid start <"$DIR/$1/broker.pid"; } 2>/dev/null || return 1
    case "$pid" in '' | *[!0-9]*) return 1 ;; esac
    [ "$(start_time_of "$pid")" = "$start" ] || return 1
    tr '\0' '\n' 2>/dev/null <"/proc/$pid/cmdline" | grep -qxF -- "$DIR/$1/flyq.toml" || return 1
    printf '%s' "$pid"
}

# The child writes its own PID before exec, so the file is correct even if this script is killed.
start_node() { # N
    local pid
    if pid=$(pid_of "$1"); then
        say "node $1 is already running (process $pid)"
        return
    fi
    rm -f "$DIR/$1/broker.pid"
    (
        clean_environment
        exec setsid bash -c '
            node_dir=$1; shift
            read -r stat </proc/$$/stat; pid=$$; program=("$@")
            set -- ${stat##*)}
            echo "$pid ${20}" >"$node_dir/broker.pid.tmp" && mv "$node_dir/broker.pid.tmp" "$node_dir/broker.pid" &&
                exec "${program[@]}"
        ' cluster.sh "$DIR/$1" "$FLYQ" serve -c "$DIR/$1/flyq.toml"
    ) </dev/null >>"$DIR/$1/broker.log" 2>&1 9>&- &
    disown
    for _ in $(seq 100); do
        [ -f "$DIR/$1/broker.pid" ] && return
        sleep 0.05
    done
    fail 1 "node $1 could not be started; see $DIR/$1/broker.log"
}

# Wait for the process to exit; return 1 after STOP_SECONDS.
wait_for_exit() { # N
    local end=$((SECONDS + STOP_SECONDS))
    while pid_of "$1" >/dev/null; do
        [ "$SECONDS" -lt "$end" ] || return 1
        sleep 0.05
    done
    rm -f "$DIR/$1/broker.pid"
}

stop_node() { # N
    local pid
    if ! pid=$(pid_of "$1"); then
        say "node $1 is not running"
        return
    fi
    kill -TERM "$pid" && kill -CONT "$pid"
    wait_for_exit "$1" && return
    say "node $1 (process $pid) did not stop within $STOP_SECONDS s; use cluster.sh kill $1"
    return 1
}

wait_ready() { # N ...
    local id nodes=() code
    for id in "$@"; do nodes+=("$id@127.0.0.1:${CLIENT[id]}=$DIR/$id/broker.pid"); done
    find_authority
    "$PYTHON" "$HERE/cluster_help.py" wait "$READY_SECONDS" "${nodes[@]}" 9>&- && return
    code=$?
    for id in "$@"; do
        pid_of "$id" >/dev/null && continue
        say "the last lines of $DIR/$id/broker.log:"
        tail -n 5 "$DIR/$id/broker.log" >&2
    done
    return "$code"
}

# Read every node's file, because a lost node has none.
find_authority() {
    local id
    for id in "${IDS[@]}"; do
        if sed -n '/^\[listen\]/,/^\[/p' "$DIR/$id/flyq.toml" 2>/dev/null | grep '^certificate *=' >/dev/null; then
            export CLUSTER_AUTHORITY=$DIR/authority.pem
        fi
    done
}

# Recreate a missing client.toml. Its password cannot be recovered.
write_client() {
    [ -f "$DIR/client.toml" ] && return
    printf '[client]\nbootstrap_servers = "%s"\n' "$(bootstrap)" >"$DIR/client.toml"
    [ -n "${CLUSTER_AUTHORITY:-}" ] || return
    printf 'authority = "authority.pem"\n' >>"$DIR/client.toml"
    say "client.toml was missing and the admin password is lost; run flyq admin users reset-password, then add the user and password to the new file"
}

bootstrap() {
    local id found=()
    for id in "${IDS[@]}"; do found+=("127.0.0.1:${CLIENT[id]}"); done
    (IFS=,; echo "${found[*]}")
}

kafka_bootstrap() {
    local id
    for id in "${IDS[@]}"; do
        sed -n '/^\[kafka\]/,/^\[/s/^port *= *\([0-9]*\).*/127.0.0.1:\1/p' "$DIR/$id/flyq.toml" 2>/dev/null
    done | paste -sd,
}

# Wait until `flyq admin cluster health` reports every replica in sync.
wait_healthy() {
    local end=$((SECONDS + READY_SECONDS)) why
    until why=$(clean_environment; "$FLYQ" admin cluster health --config "$DIR/client.toml" 2>&1 9>&-); do
        if [ "$SECONDS" -ge "$end" ]; then
            printf '%s\n' "$why" >&2
            return 10
        fi
        sleep 0.2
    done
}

# -- commands ---------------------------------------------------------------------------------------------

up() {
    case "$NODES" in 1 | 3 | 5) ;; *) cluster_exists || fail 2 "--nodes must be 1, 3 or 5, not '$NODES'" ;; esac
    mkdir -p "$DIR" || exit 1
    DIR=$(cd "$DIR" && pwd) || exit 1
    lock
    if cluster_exists; then
        read_conf "$DIR/cluster.conf"
        if [ -n "$NODES_GIVEN" ] && [ "$NODES" != ${#IDS[@]} ]; then
            fail 2 "the cluster in $DIR has ${#IDS[@]} nodes, not $NODES; use cluster.sh grow, or choose another --dir"
        fi
        if [ -n "$KAFKA" ] && [ -z "$(kafka_bootstrap)" ]; then
            fail 2 "the cluster in $DIR was created without --kafka; add [kafka] to each flyq.toml, or choose another --dir"
        fi
    else
        create_cluster "$NODES"
    fi
    start_all
    show_clients
}

start_all() {
    local id
    for id in "${IDS[@]}"; do pid_of "$id" >/dev/null && [ "$COMMAND" = grow ] || start_node "$id"; done
    wait_ready "${IDS[@]}" || exit
    write_client
}

show_clients() {
    echo "bootstrap: $(bootstrap)"
    [ -z "$(kafka_bootstrap)" ] || echo "kafka: $(kafka_bootstrap)"
    echo "clients: --config $DIR/client.toml"
}

# Set PORTS to free ports that no stopped or planned node has.
new_ports() { # COUNT FILE
    while PORTS=$("$PYTHON" "$HERE/cluster_help.py" ports "$1") || exit 1; do
        grep -qwE "${PORTS// /|}" "$2" "$DIR"/*/flyq.toml || break
    done
}

# Write cluster.grow, the next cluster.conf. Reuse one left by an interrupted run: its ports may be in use.
plan_nodes() { # COUNT
    local i
    [ -f "$DIR/cluster.grow" ] && return
    cp "$DIR/cluster.conf" "$DIR/cluster.tmp" || exit 1
    for ((i = 1; i <= $1; i++)); do
        new_ports 3 "$DIR/cluster.tmp"
        echo "$((LAST_ID + i)) $PORTS" >>"$DIR/cluster.tmp" || exit 1
    done
    mv "$DIR/cluster.tmp" "$DIR/cluster.grow" || exit 1
}

# Run `flyq admin` with the last COUNT planned nodes as its last argument.
write_nodes() { # COUNT ARGUMENT ...
    local nodes port options=()
    nodes=$(tail -n "$1" "$DIR/cluster.grow" | sed 's/ /@127.0.0.1:/; s/ /:/g' | paste -sd,)
    if [ -n "$(kafka_bootstrap)" ]; then
        new_ports "$1" "$DIR/cluster.grow"
        for port in $PORTS; do options+=("--kafka-port=$port"); done
    fi
    (clean_environment; "$FLYQ" admin "${@:2}" "$nodes" "${options[@]}" --dir "$DIR" --format json >/dev/null 9>&-) ||
        fail $? "the cluster has not reached $NODES nodes; correct the cause and run this command again"
}

grow() {
    case "$NODES_GIVEN$NODES" in
    yes[3-9] | yes[12][0-9] | yes3[0-2]) ;;
    *) fail 2 "grow needs --nodes with a number from 3 to 32" ;;
    esac
    [ "$NODES" -ge ${#IDS[@]} ] || fail 2 "the cluster has ${#IDS[@]} nodes; use flyq admin brokers decommission to remove one"
    while [ ${#IDS[@]} -lt "$NODES" ]; do
        if [ ${#IDS[@]} -eq 1 ]; then
            [ -f "$DIR/cluster.grow" ] || start_all # only a broker that has run can be converted
            plan_nodes 2
            down || exit
            write_nodes 2 cluster grow --yes --brokers
            say "existing topics keep one replica; see flyq admin topics alter --replication-factor"
        else
            start_all
            plan_nodes 1
            [ -d "$DIR/$((LAST_ID + 1))" ] || write_nodes 1 brokers add --config "$DIR/client.toml"
        fi
        mv "$DIR/cluster.grow" "$DIR/cluster.conf" || exit 1
        read_conf "$DIR/cluster.conf"
    done
    start_all
    sed -i "s/^bootstrap_servers = .*/bootstrap_servers = \"$(bootstrap)\"/" "$DIR/client.toml"
    show_clients
}

down() {
    local i code=0
    for ((i = ${#IDS[@]} - 1; i >= 0; i--)); do
        if pid_of "${IDS[i]}" >/dev/null; then stop_node "${IDS[i]}" || code=1; fi
    done
    return "$code"
}

status() {
    local id pid found code=0
    find_authority
    for id in "${IDS[@]}"; do
        if pid=$(pid_of "$id"); then
            found=$("$PYTHON" "$HERE/cluster_help.py" state "127.0.0.1:${CLIENT[id]}")
        else
            pid=- found=stopped
        fi
        [ "$found" = ready ] || code=10
        printf 'node %s  127.0.0.1:%s  process %s  %s\n' "$id" "${CLIENT[id]}" "$pid" "$found"
    done
    return "$code"
}

logs() {
    local id
    if [ -n "$NODE" ]; then
        need_node "$NODE"
        cat "$DIR/$NODE/broker.log"
        return
    fi
    for id in "${IDS[@]}"; do
        echo "== node $id: $DIR/$id/broker.log"
        tail -n 20 "$DIR/$id/broker.log" 2>/dev/null
    done
}

kill_node() { # N
    local pid
    pid=$(pid_of "$1") || fail 4 "node $1 is not running"
    kill -KILL "$pid" && wait_for_exit "$1"
}

restart_rolling() {
    local id
    for id in "${IDS[@]}"; do
        wait_healthy || fail $? "the cluster is not healthy: node $id was not stopped"
        stop_node "$id" || exit
        start_node "$id"
        wait_ready "$id" || exit
        echo "node $id is back"
    done
    wait_healthy || fail $? "the cluster is not healthy after the restart"
}

DIR=flyq-cluster NODES=3 NODES_GIVEN='' COMMAND='' NODE='' NO_SECURITY='' KAFKA=''
while [ $# -gt 0 ]; do
    case "$1" in
    --dir | --nodes)
        [ $# -ge 2 ] && [ -n "$2" ] || fail 2 "$1 requires a value"
        if [ "$1" = --dir ]; then DIR=$2; else NODES=$2 NODES_GIVEN=yes; fi
        shift
        ;;
    --no-security) NO_SECURITY=$1 ;;
    --kafka) KAFKA=yes ;;
    --dir=*) DIR=${1#*=} ;;
    --nodes=*) NODES=${1#*=} NODES_GIVEN=yes ;;
    -h | --help)
        usage
        exit 0
        ;;
    -*) fail 2 "unknown option $1; see cluster.sh --help" ;;
    *)
        if [ -z "$COMMAND" ]; then COMMAND=$1; elif [ -z "$NODE" ]; then NODE=$1; else fail 2 "unexpected argument '$1'"; fi
        ;;
    esac
    shift
done

case "$COMMAND" in
up | grow | down | status | restart-rolling) [ -z "$NODE" ] || fail 2 "$COMMAND applies to the whole cluster: unexpected argument '$NODE'" ;;
logs | kill | stop | start) ;;
'')
    usage >&2
    exit 2
    ;;
*) fail 2 "unknown command '$COMMAND'; see cluster.sh --help" ;;
esac
find_programs
if [ "$COMMAND" = up ]; then
    up
    exit
fi
[ -d "$DIR" ] && DIR=$(cd "$DIR" && pwd)
need_cluster
case "$COMMAND" in
grow) grow ;;
down) down ;;
status) status ;;
logs) logs ;;
restart-rolling) restart_rolling ;;
kill)
    need_node "$NODE"
    kill_node "$NODE"
    ;;
stop)
    need_node "$NODE"
    stop_node "$NODE"
    ;;
start)
    need_node "$NODE"
    start_node "$NODE"
    wait_ready "$NODE"
    ;;
esac
