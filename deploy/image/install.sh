#!/bin/sh
# Adds the entry point, the data directories, and the launchers and tools of Kafka's images. Runs as root in the build.
set -eu
umask 022
cd "$(dirname "$0")"
python=/opt/flyq/bin/python

# Usage: place MODE SOURCE TARGET... The targets are copies, because a COPY or mount onto a link would follow it.
place() {
    mode=$1 source=$2
    shift 2
    for target; do
        mkdir -p "$(dirname "$target")"
        rm -f "$target"
        cp "$source" "$target"
        chmod "$mode" "$target"
    done
}

install_entry_point() {
    place 755 entrypoint.sh /opt/flyq/entrypoint
    $python -I -c 'from flyq.cli.root import COMMANDS; print(*COMMANDS)' >/opt/flyq/commands
}

# A new volume gets the owner and mode of the directory that it is mounted on, so any user id can write to it.
# All but the first are where Kafka's images keep data.
make_data_directories() {
    set -- /var/lib/flyq /var/lib/kafka /var/lib/kafka/data /bitnami /bitnami/kafka /bitnami/kafka/data /kafka \
        /tmp/kafka-logs /tmp/kraft-combined-logs
    mkdir -p "$@"
    chown 10001:10001 "$@"
    chmod 777 "$@"
}

install_launchers() {
    for directory in /etc/confluent/docker /etc/kafka/docker; do
        place 755 run.sh $directory/run
        place 755 launch.sh $directory/launch
        place 644 bash-config.sh $directory/bash-config
        # Start scripts edit these as the container's user, also with sed -i, which writes to the directory.
        place 777 hook.sh $directory/configure $directory/ensure
        chmod 777 $directory
    done
    place 755 launch.sh /opt/bitnami/scripts/kafka/run.sh /run.sh /usr/bin/start-kafka.sh
    place 755 entrypoint.sh /opt/bitnami/scripts/kafka/entrypoint.sh /entrypoint.sh /__cacert_entrypoint.sh
    place 755 hook.sh /opt/bitnami/scripts/kafka/setup.sh /etc/kafka/docker/configureDefaults
}

install_tools() {
    package=$($python -I -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/kafka_tools
    cp -R kafka_tools/. "$package"
    chmod -R a+rX "$package"
    $python -I -m compileall -q "$package"
    $python -I -m kafka_tools.install /
}

install_entry_point
make_data_directories
install_launchers
install_tools
if [ -x /bin/bash ]; then
    place 755 sh.sh /bin/sh
fi
