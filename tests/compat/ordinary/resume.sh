#!/bin/sh
# `resume.sh TOPIC FILE` loads a file. If the topic refuses its end, the script raises the size limit and continues.
flyq produce "$1" <"$2" 2>errors.txt && exit
line=$(sed -n 's/.*continue from line \([0-9]*\)$/\1/p' errors.txt)
[ -n "$line" ] || exit 1
flyq admin configs alter "$1" -c max.message.bytes=1MiB >&2
tail -n "+$line" "$2" | flyq produce "$1"
