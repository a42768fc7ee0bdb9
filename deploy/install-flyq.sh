# Usage: sh install-flyq.sh [--cloud] HOST
# Installs the wheel from the current directory in /opt/flyq on HOST, with a user and a systemd unit.
# --cloud adds the extra of that name, which a bucket for tiered topics or backups needs.
# See docs/guides/permanent-broker.md.
set -eu
extras=schema
if [ "${1-}" = --cloud ]; then extras=$extras,cloud; shift; fi
[ $# = 1 ] || { echo "usage: sh install-flyq.sh [--cloud] HOST" >&2; exit 2; }
wheel=$(echo flyq-*.whl)
[ -f "$wheel" ] || { echo "the current directory must have exactly one flyq-*.whl" >&2; exit 2; }
scp "$wheel" "root@$1:"
ssh "root@$1" sh -e <<END
python3 -m venv /opt/flyq
/opt/flyq/bin/pip install --quiet "./${wheel}[$extras]"
ln -sf /opt/flyq/bin/flyq /usr/local/bin/flyq
getent passwd flyq || useradd --system --user-group flyq
flyq template flyq.service > /etc/systemd/system/flyq.service
END
