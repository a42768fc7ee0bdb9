# Start scripts for Confluent's and Apache's images source this file, and then expect a failed command to stop them.
set -e
