#!/bin/sh
# Installs bash and nc, which health checks and start scripts for Kafka's images use, unless the base image has them.
# Usage: packages.sh DIRECTORY [WHEELS]. With WHEELS the build is offline, and installs the .deb files in DIRECTORY.
set -eu

missing() {
    command -v bash >/dev/null || echo bash
    command -v nc >/dev/null || echo netcat-openbsd
}

if [ -n "$(ls "$1")" ]; then
    dpkg --install "$1"/*.deb
elif [ -n "$(missing)" ] && [ -z "${2-}" ] && command -v apt-get >/dev/null; then
    # A build may reach only a Python package index, so a failure ends in the warning below.
    { apt-get update && apt-get install --yes --no-install-recommends $(missing); } || true
    rm -rf /var/lib/apt/lists/*
fi
for package in $(missing); do
    echo "warning: the image lacks $package, which only scripts for Kafka's images need; add it to the base image" >&2
done
