#!/bin/sh
# Runs `flyq` with the arguments. If the first is a program and not one of flyq's commands, runs that program instead.

is_program() (
    # Compose files keep a container idle with this. It is not valid for `flyq tail`, because no topic has a slash.
    case "$*" in "tail -"[fF]" /dev/null") return 0 ;; esac
    read -r commands </opt/flyq/commands
    case " $commands " in *" ${1-} "*) return 1 ;; esac
    case "${1-}" in
        "" | -*) return 1 ;;
        */*) return 0 ;;
    esac
    # Not `command -v`, which also finds the shell's own commands, such as help.
    set -f
    IFS=:
    for directory in $PATH; do
        [ -f "$directory/$1" ] && [ -x "$directory/$1" ] && return 0
    done
    return 1
)

if is_program "$@"; then
    exec "$@"
fi
exec flyq "$@"
