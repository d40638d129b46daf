#!/bin/sh
# Replaces ssh between the hosts of world.sh, which fills in the @...@ and puts this script first on PATH.
# Like sshd it starts the command in the home folder with a minimal environment, so launchers must pass on the rest.
host=
while [ $# -gt 0 ]; do
    case $1 in
        -[BbcDEeFIiJLlmOopQRSWw]) shift 2 ;;            # options with a value in the next word
        -*) shift ;;
        *) [ -z "$host" ] || break; host=${1#*@}; shift ;; # options may also follow the host name
    esac
done
problem="Could not resolve hostname $host"
case $host in 10.77.0.*) problem="connect to host $host port 22: No route to host" host=host${host##*.} ;; esac
# shellcheck disable=SC2046  # three words
set -- $(grep "^$host " "@SCRATCH@/started" || echo unknown) -- "$@"
[ "$1" != unknown ] || { echo "ssh: $problem" >&2; exit 255; }
name=$1 pid=$2 cores=$3
shift 4
exec taskset --cpu-list "$cores" nsenter --target "$pid" --mount --uts --ipc --net --wd="@HOME@" -- \
    env -i HOME="@HOME@" USER="${USER:-root}" LOGNAME="${USER:-root}" SHELL=/bin/sh TMPDIR="@SCRATCH@/$name" \
    PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin sh -c "$*"
