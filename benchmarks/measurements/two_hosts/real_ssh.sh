# Sourced by world.sh: starts sshd on each host, and writes an `ssh` that connects to it. Needs root. In this world root's
# home is the scratch folder, so that the real one is neither read nor written.
keys=$scratch/ssh
mkdir "$keys"
ssh-keygen -q -t ed25519 -N '' -f "$keys/host" && ssh-keygen -q -t ed25519 -N '' -f "$keys/user"
sed "s|^root:.*|root:x:0:0:root:$HOME:/bin/sh|" /etc/passwd >"$keys/passwd"
echo 'root:*:19000:0:99999:7:::' >"$keys/shadow" && chmod 600 "$keys/shadow"

serve() { # NAME PID CORES
    cat >"$keys/$1.conf" <<END
HostKey $keys/host
AuthorizedKeysFile $keys/user.pub
StrictModes no
UsePAM no
# The post-quantum default takes most of a login's time
KexAlgorithms curve25519-sha256
PidFile none
PermitRootLogin prohibit-password
# The second variable lets the tests count the CPU time of ranks behind ssh
SetEnv TMPDIR=$scratch/$1 "FORK_SERVER_CPU_LOG=${FORK_SERVER_CPU_LOG:-}"
END
    # Without PAM, and with its own /run, so that the files of the machine's sshd are not touched.
    taskset --cpu-list "$3" nsenter --target "$2" --mount --uts --ipc --net -- sh -c "mount --bind '$keys/passwd' /etc/passwd &&
        mount --bind '$keys/shadow' /etc/shadow && mount -t tmpfs tmpfs /run && mkdir /run/sshd &&
        exec '$sshd' -D -E '$keys/$1.log' -f '$keys/$1.conf'" &
}
while read -r name pid own; do serve "$name" "$pid" "$own"; done <"$scratch/started"

cat >"$keys/config" <<END
IdentityFile $keys/user
IdentitiesOnly yes
StrictHostKeyChecking no
UserKnownHostsFile /dev/null
LogLevel ERROR
END
printf '#!/bin/sh\nexec %s -F %s "$@"\n' "$(command -v ssh)" "$keys/config" >"$scratch/bin/ssh"
chmod +x "$scratch/bin/ssh"
read -r _ first _ <"$scratch/started"
while read -r host _; do
    tries=0
    until nsenter --target "$first" --mount --uts --net -- "$scratch/bin/ssh" -n "$host" true 2>"$keys/try"; do
        tries=$((tries + 1))
        [ $tries -lt 100 ] || { echo "two hosts: no ssh to $host: $(tail -n 1 "$keys/try")" >&2; exit 91; }
        sleep 0.05
    done
done <"$scratch/started"
