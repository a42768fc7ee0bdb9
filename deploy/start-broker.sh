# Usage: sh start-broker.sh [--instance] ID HOST
# Copies new/ID to HOST and starts the broker there. Run install-flyq.sh first.
# With --instance, it runs as the service flyq@ID, with its own directories, so that HOST can have several brokers.
# See docs/guides/permanent-broker.md.
set -eu
name=flyq service=flyq
if [ "${1-}" = --instance ]; then
    shift
    name=flyq-${1-} service=flyq@${1-}
fi
[ $# = 2 ] || { echo "usage: sh start-broker.sh [--instance] ID HOST" >&2; exit 2; }
# This directory marks the broker as new. Without it, a broker assumes that it lost its disk, and waits for a controller.
[ -d "new/$1/data" ] || { echo "new/$1/data is missing: cluster init, brokers add and brokers replace create it" >&2; exit 2; }
# An existing unit may have local changes. An empty one would be masked, so a failure must not leave a file.
[ "$service" = flyq ] || ssh "root@$2" sh -e <<'END'
unit=/etc/systemd/system/flyq@.service
if [ ! -e $unit ]; then
    text=$(flyq template flyq@.service)
    printf '%s\n' "$text" > $unit
fi
END
# Without -p, mkdir stops the script if the machine still has an earlier broker's files.
ssh "root@$2" mkdir "/etc/$name" "/var/lib/$name"
scp -rp "new/$1"/* "root@$2:/etc/$name/"
ssh "root@$2" sh -e <<END
mv /etc/$name/data /var/lib/$name/
sed -i 's|^data_dir = .*|data_dir = "/var/lib/$name/data"|' /etc/$name/flyq.toml
chown -R flyq: /etc/$name /var/lib/$name
systemctl enable --now $service
END
