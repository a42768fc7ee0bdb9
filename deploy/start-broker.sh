# Usage: sh start-broker.sh ID HOST
# Copies new/ID to HOST and starts the broker there. Run install-flyq.sh first.
# See docs/guides/permanent-broker.md.
set -eu
[ $# = 2 ] || { echo "usage: sh start-broker.sh ID HOST" >&2; exit 2; }
# This directory marks the broker as new. Without it, a broker assumes that it lost its disk, and waits for a controller.
[ -d "new/$1/data" ] || { echo "new/$1/data is missing: cluster init, brokers add and brokers replace create it" >&2; exit 2; }
# Without -p, mkdir stops the script if the machine still has an earlier broker's files.
ssh "root@$2" mkdir /etc/flyq /var/lib/flyq
scp -rp "new/$1"/* "root@$2:/etc/flyq/"
ssh "root@$2" sh -e <<'END'
mv /etc/flyq/data /var/lib/flyq/
sed -i 's|^data_dir = .*|data_dir = "/var/lib/flyq/data"|' /etc/flyq/flyq.toml
chown -R flyq: /etc/flyq /var/lib/flyq
systemctl enable --now flyq
END
