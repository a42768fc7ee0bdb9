#!/bin/sh
# The default command of Confluent's and Apache's images. Its arguments are variables, as NAME=VALUE.
set -e
directory=$(dirname "$0")
for variable; do
    export "$variable"
done
"$directory/configure"
"$directory/ensure"
exec "$directory/launch"
