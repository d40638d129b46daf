#!/bin/sh
# Runs a command on host1 of emulated hosts: host1 (10.77.0.1), host2 (10.77.0.2) and so on.
# netns.py starts it as process 1 of new pid, mount and net namespaces, so that nothing is visible outside, and everything
# ends with this script.
#   world.sh SCRATCH RATE SSHD "CORES1 CORES2 ..." COMMAND...
#       RATE: for `tc`, such as 1gbit; "-" for no limit; 2mbit+50ms adds a one-way latency between hosts.
#           Rates with commas between them make several networks: eth0, then eth1 with 10.78.0.1 and so on.
#       SSHD: the ssh server for all hosts; "-" for fake_ssh.sh.
#       CORES1 ...: the cores of each host, for `taskset --cpu-list`
set -eu
here=$(dirname "$0")
scratch=$1 links=$2 sshd=$3 cores=$4
shift 4

echo '127.0.0.1 localhost' >"$scratch/hosts"
number=0
for _ in $cores; do
    number=$((number + 1))
    echo "10.77.0.$number host$number" >>"$scratch/hosts"
done

start_host() { # NAME; sets $pid to a process that holds the host's namespaces
    # also its own /dev/shm and IPC objects, as learners of different hosts must not share memory
    unshare --net --uts --ipc --mount sh -c '
        hostname "$1" && mount --bind "$2/hosts" /etc/hosts && mount -t tmpfs tmpfs /dev/shm && ip link set lo up &&
        touch "$2/$1.up" && exec sleep infinity' sh "$1" "$scratch" &
    pid=$!
    until [ -e "$scratch/$1.up" ]; do
        kill -0 $pid 2>/dev/null || { echo "two hosts: cannot start $1" >&2; exit 90; }
        sleep 0.02
    done
}
on() { nsenter --target "$1" --net -- sh -c "$2"; }
limit() { [ "$rate" = - ] || echo "tc qdisc add dev $1 root tbf rate $rate $queue"; }
cable() { # PORT DEVICE PID
    if [ ! "$latency" ] && [ "$speed" = 10e3 ]; then # a macvlan counts as a network card, with its veth pair's speed
        ip link add "$1" type veth peer name "$1-end" && ip link set "$1-end" up
        ip link add link "$1-end" name "$2" netns "$3" type macvlan
        return
    fi
    [ "$latency" ] || { ip link add "$1" type veth peer name "$2" netns "$3"; return; }
    python3 "$here/cable.py" "$1" "$2" "$((5 * latency))e-1" "$speed" & # half of it on each of the two cables
    until ip link show "$2" >/dev/null 2>&1; do
        kill -0 $! 2>/dev/null || { echo "two hosts: a latency needs /dev/net/tun" >&2; exit 90; }
        sleep 0.02
    done
    for end in "$1" "$2"; do ip link set "$end" mtu "$mtu" txqueuelen 20000; done # or bursts would lose frames
    ip link set "$2" netns "$3"
}

# A switch with a cable to each host. The hosts' ends have the same name, because Horovod needs an interface name that
# all have. Both ends have the limit, or a host could receive from several others at more than the rate.
network() { # INDEX LINK
    rate=${2%+*} latency=$(echo "$2" | sed -n 's/.*+\([0-9]*\)ms$/\1/p')
    # MPI chooses among several networks by the speeds that they report. A veth pair always reports 10 Gbit/s
    if [ "$2" = "$links" ]; then speed=; else speed=$(echo "$rate" | sed -n 's/gbit$/e3/p; s/mbit$//p'); fi
    # Jumbo frames from 10 Gbit/s on, where the time that cable.py takes for a frame is the real limit
    case $rate in *[0-9][0-9]gbit) mtu=9000 burst=256k ;; *) mtu=1500 burst=4k ;; esac
    # A veth pair passes packets of up to 64 kB, and needs a large burst. With a latency, TCP needs a longer queue
    if [ "$latency" ]; then queue="burst $burst latency $((4 * latency))ms"; else queue="burst 256k latency 50ms"; fi
    switch=switch${1#0}
    ip link add "$switch" type bridge && ip link set "$switch" up
    while read -r name pid _; do
        number=${name#host} port=port$((100 * $1 + ${name#host}))
        cable "$port" "eth$1" "$pid"
        ip link set "$port" master "$switch" up
        on "$pid" "ip addr add 10.$((77 + $1)).0.$number/24 dev eth$1 && ip link set eth$1 up; $(limit "eth$1")"
        sh -c "$(limit "$port")"
    done <"$scratch/started"
    # the state changes a moment after "up"; until then UCX finds no network
    while read -r _ pid _; do
        until on "$pid" "ip link show eth$1" | grep -Eq "state (UP|UNKNOWN)"; do sleep 0.05; done
    done <"$scratch/started"
}

number=0
for own in $cores; do
    number=$((number + 1))
    start_host "host$number"
    echo "host$number $pid $own" >>"$scratch/started"
done
index=0
for link in $(echo "$links" | tr , ' '); do
    network $index "$link"
    index=$((index + 1))
done

# Launchers name their session folders in TMPDIR by process id. Process ids begin with 1 in every world, so in a common
# /tmp Open MPI would find the folder of a killed world, and stop.
mkdir "$scratch/bin"
while read -r name _; do mkdir "$scratch/$name"; done <"$scratch/started"
if [ "$sshd" != - ]; then
    # shellcheck source=benchmarks/measurements/two_hosts/real_ssh.sh
    . "$here/real_ssh.sh"
else
    sed -e "s|@HOME@|$HOME|; s|@SCRATCH@|$scratch|" "$here/fake_ssh.sh" >"$scratch/bin/ssh"
fi
chmod +x "$scratch/bin/ssh"
export PATH="$scratch/bin:$PATH" HOSTNAME=host1 TMPDIR="$scratch/host1"

# not exec: process 1 must remain, to reap orphans and to end the world after the command
read -r _ pid own <"$scratch/started"
status=0
taskset --cpu-list "$own" nsenter --target "$pid" --mount --uts --ipc --net --wd="$PWD" -- "$@" || status=$?
exit $status
