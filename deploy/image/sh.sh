#!/bin/bash
# The image's /bin/sh. In Confluent's image that is bash, and dash misreads the commands written for it: a health check
# that ends in `&>/dev/null` would always pass. The options keep dash's behaviour where bash's default differs.
exec /bin/bash -O xpg_echo -O expand_aliases -O inherit_errexit "$@"
