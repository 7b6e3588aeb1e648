#!/usr/bin/env bash
# Tests the units of this folder in a second systemd, which runs in its own namespaces on a copy-on-write
# layer over this machine's files. Installs the units as README.md says, trains, kills and restarts worker and
# coordinator, stops them, and compares the run's digest with that of an undisturbed one. The machine's own systemd is not affected.
#
#   tests/trials/systemd.sh DATA          DATA: a data folder, such as photographs/train of `m2t data synth photographs`
#
# Needs root, systemd, util-linux, the programs in target/release or M2T_BIN, and libtorch in .libtorch.
# Exit codes: 0 passed; 1 failed; 77 skipped, because something is missing here.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
tried=$root/deploy/systemd
bin=${M2T_BIN:-$root/target/release}
data=$(realpath "${1:?pass a data folder}")
port=${M2T_PORT:-7917}
scratch=$(mktemp -d "${TMPDIR:-/tmp}/m2t-systemd.XXXXXX")
pid=

skip() { echo "skipped: $1"; exit 77; }
[ "$(id -u)" = 0 ] || skip "namespaces need root"
for tool in unshare nsenter systemctl systemd-run; do
    command -v "$tool" >/dev/null || skip "$tool is not installed"
done
systemd=$(command -v /usr/lib/systemd/systemd /lib/systemd/systemd | head -1)
[ -n "$systemd" ] || skip "systemd is not installed"
for program in m2t m2t-coordinator m2t-worker m2t-trainer; do
    [ -x "$bin/$program" ] || { echo "$bin/$program does not exist; build it or set M2T_BIN"; exit 1; }
done

cleanup() {
    if [ -n "$pid" ]; then
        kill -KILL "$pid" 2>/dev/null || true      # process 1 of its namespace: ends all its processes
        wait 2>/dev/null || true
    fi
    umount "$scratch/root" 2>/dev/null || true
    for _ in $(seq 20); do
        find "$cgroup" -depth -type d -exec rmdir {} + 2>/dev/null && break
        sleep 0.1
    done
    [ -n "${M2T_KEEP:-}" ] || rm -rf "$scratch"
}

# --- root file system: this machine's files with a layer for changes ---
mkdir "$scratch/root" "$scratch/above" "$scratch/work"
hierarchy=$(awk '$3 == "cgroup2" { print $2; exit }' /proc/mounts)
[ -n "$hierarchy" ] || skip "cgroup2 is not mounted"
cgroup=$hierarchy/m2t-try-$$
trap cleanup EXIT
mkdir "$cgroup"
mount -t overlay overlay -o "lowerdir=/,upperdir=$scratch/above,workdir=$scratch/work" "$scratch/root" \
    || skip "overlay file systems are not supported"
in=$scratch/root

# --- installation as in README.md ---
mkdir -p "$in/opt/m2t/bin" "$in/etc/m2t" "$in/srv/m2t/runs" "$in/srv/m2t/data"
cp "$bin"/m2t "$bin"/m2t-coordinator "$bin"/m2t-worker "$bin"/m2t-trainer "$in/opt/m2t/bin/"
libtorch=$(realpath "$root/.libtorch")
cp "$tried"/m2t-*.service "$in/etc/systemd/system/"
install -D -m 644 "$tried/m2t.sysusers" "$in/usr/lib/sysusers.d/m2t.conf"
chroot "$in" systemd-sysusers m2t.conf >/dev/null
chroot "$in" chown -R m2t:m2t /srv/m2t/runs
cp "$root/tests/trials/recipe.toml" "$in/srv/m2t/try.toml"
n_steps=${M2T_STEPS:-30}      # of the run that finishes
mkdir -p "$in$data"
cat >"$in/etc/m2t/coordinator.env" <<ENV
M2T_EXPERIMENT=/srv/m2t/try.toml
M2T_DATA=/srv/m2t/data/train
M2T_OUTPUT=/srv/m2t/runs/try
M2T_LISTEN=127.0.0.1:$port
M2T_OPTIONS=--start-devices 1
ENV
cc -shared -fPIC -o "$in/opt/m2t/slow_images.so" "$root/tests/trials/slow_images.c"
cat >"$in/etc/m2t/worker.env" <<ENV
LD_PRELOAD=/opt/m2t/slow_images.so
M2T_COORDINATOR=127.0.0.1:$port
M2T_DEVICES=cpu:2
M2T_OPTIONS=--name first
ENV
cat >"$in/etc/systemd/system/m2t-try.target" <<'UNIT'
[Unit]
Description=Units under test
Requires=basic.target
After=basic.target
UNIT
for unit in systemd-udevd systemd-udev-trigger systemd-timesyncd systemd-networkd systemd-resolved systemd-logind systemd-binfmt \
    systemd-modules-load systemd-sysctl systemd-random-seed systemd-remount-fs systemd-firstboot systemd-update-utmp \
    systemd-repart systemd-pstore systemd-tmpfiles-setup-dev keyboard-setup console-setup ssh; do
    ln -sf /dev/null "$in/etc/systemd/system/$unit.service"
done
find "$in/etc/systemd/system" -name '*.socket' -o -name '*.timer' | while read -r unit; do rm -f "$unit"; done
rm -rf "$in/etc/fstab"
# Stand-ins, so that no module is loaded into this machine's kernel. systemd looks in this folder first.
mkdir -p "$in/usr/local/sbin"
for tool in modprobe nvidia-modprobe nvidia-smi; do
    printf '#!/bin/sh\necho "%s $*" >>/run/gpu-commands\nexit 1\n' $tool >"$in/usr/local/sbin/$tool"
    chmod 755 "$in/usr/local/sbin/$tool"
done

# --- process 1 ---
cat >"$scratch/start" <<'START'
set -e
echo $$ >"$cgroup/cgroup.procs"
exec unshare --cgroup --mount --pid --ipc --uts --net --fork --kill-child --propagation private bash -e -c '
    in=$scratch/root
    mount -t proc proc "$in/proc"
    mount -t sysfs -o ro sysfs "$in/sys"
    mount -t cgroup2 cgroup2 "$in/sys/fs/cgroup"
    mount --rbind /dev "$in/dev"
    for folder in run run/lock tmp; do mkdir -p "$in/$folder"; mount -t tmpfs tmpfs "$in/$folder"; done
    mkdir -p "$in/srv/m2t/data/train"
    mount --bind -o ro "$data" "$in/srv/m2t/data/train"
    # A bind mount, because units cannot see /tmp and /home, where the clone may be.
    mkdir -p "$in/opt/m2t/libtorch"
    mount --bind -o ro "$libtorch" "$in/opt/m2t/libtorch"
    # An installed trainer does not find libtorch where it was built.
    [ ! -d "$in$libtorch" ] || mount -t tmpfs tmpfs "$in$libtorch"
    cd "$in"
    mkdir -p old
    pivot_root . old
    umount -l /old
    # Shared, as on a real machine, so that units see what systemd mounts for them.
    mount --make-rshared /
    exec env -i container=m2t PATH=/usr/sbin:/usr/bin:/sbin:/bin "$systemd" --system --unit=m2t-try.target --log-target=journal
'
START
export scratch cgroup data libtorch systemd
bash "$scratch/start" >"$scratch/console" 2>&1 &
for _ in $(seq 100); do
    unshared=$(pgrep -P $! || true)
    pid=$(for p in $unshared; do [ "$(cat "/proc/$p/comm")" = systemd ] && echo "$p"; done || true)
    [ -n "$pid" ] && nsenter -t "$pid" -a systemctl is-system-running 2>/dev/null | grep -qE 'running|degraded' && break
    sleep 0.2
done
[ -n "$pid" ] || { cat "$scratch/console"; echo "systemd does not start in its namespaces"; exit 1; }
inside() { nsenter -t "$pid" -a "$@"; }
echo "systemd runs as process 1 of its own namespaces: $(inside systemctl is-system-running || true)"

security=/srv/m2t/runs/try/state/security
status() { inside /opt/m2t/bin/m2t status --json --coordinator "127.0.0.1:$port" --token-file "$security/viewer.token" 2>/dev/null; }
step() { status | grep -oE '"progress":\{"step":[0-9]+' | cut -d: -f3; }
generation() { status | grep -oE '"generation":[0-9]+' | head -1 | cut -d: -f2; }
past() {
    for _ in $(seq 300); do
        local now; now=$(step || true)
        [ -n "$now" ] && [ "$now" -gt "$1" ] && { echo "$now"; return; }
        sleep 0.2
    done
    echo "the run did not pass step $1 in time" >&2
    inside journalctl --no-pager -n 40 >&2 || true
    return 1
}
fail() { echo "$1"; inside journalctl --no-pager -n 40 || true; exit 1; }
until_inactive() {
    for _ in $(seq 600); do
        [ "$(inside systemctl show -p ActiveState --value "$1")" = inactive ] && return
        sleep 0.2
    done
    fail "$1 did not stop in time"
}
# Reads the journal, because systemd does not keep the exit code of a unit that succeeded.
said_to_end_well() {
    for words in "stopped; the same command continues" "Deactivated successfully"; do
        inside journalctl --no-pager -o cat -u "$1" | grep -F "$words" >/dev/null || fail "the journal of $1 lacks: $words"
    done
}
exit_of() { inside systemctl show -p ExecMainStatus --value "$1"; }
main_pid() { inside systemctl show -p MainPID --value "$1"; }
until_restarted() {
    for _ in $(seq 300); do
        new=$(main_pid "$1")
        [ "$new" != 0 ] && [ "$new" != "$2" ] && return
        sleep 0.2
    done
    fail "$1 was not restarted"
}
operator() { inside /opt/m2t/bin/m2t "$@" --coordinator "127.0.0.1:$port" --token-file "$security/operator.token"; }
start_both() {
    inside systemctl start m2t-coordinator
    for _ in $(seq 100); do inside test -s "$security/worker.token" && break; sleep 0.2; done
    inside install -m 600 "$security/worker.token" /etc/m2t/worker.token
    inside systemctl start m2t-worker
}

start_both
[ "$(inside grep -cE 'nvidia_uvm|unified-memory|list-gpus' /run/gpu-commands)" = 3 ] || fail "the GPUs were not prepared before the worker"
now=$(past 5)
echo "training: step $now, generation $(generation)"

for unit in m2t-worker m2t-coordinator; do
    old=$(main_pid $unit)
    at=$(step); of=$(generation)
    inside kill -KILL "$old"
    until_restarted $unit "$old"
    now=$(past "$at")
    echo "$unit killed at step $at (process $old): restarted (process $new); the run is at step $now, generation $of became $(generation)"
done

old=$(main_pid m2t-worker)
inside systemctl kill --kill-whom=main --signal=SIGTERM m2t-worker
until_restarted m2t-worker "$old"
past "$(step)" >/dev/null
echo "drained by SIGTERM, and restarted"

operator stop
for unit in m2t-coordinator m2t-worker; do
    until_inactive $unit
    said_to_end_well $unit
done
sleep 3      # longer than RestartSec
for unit in m2t-coordinator m2t-worker; do
    [ "$(inside systemctl show -p ActiveState --value $unit)" = inactive ] || fail "$unit was restarted after m2t stop"
done
echo "m2t stop leaves all down, at checkpoint $(find "$scratch/above/srv/m2t/runs/try/checkpoints" -maxdepth 1 -name 'step-*' -printf '%f\n' | sort | tail -1)"

# A run with an end.
sed -i -e "s|^M2T_OUTPUT=.*|M2T_OUTPUT=/srv/m2t/runs/short|" \
    -e "s|^M2T_OPTIONS=.*|& --state /srv/m2t/runs/short-state --set steps=$n_steps|" "$in/etc/m2t/coordinator.env"
security=/srv/m2t/runs/short-state/security
start_both
past 2 >/dev/null
old=$(main_pid m2t-worker)
inside systemctl restart m2t-coordinator
at=$(past 0)
past "$at" >/dev/null
[ "$(main_pid m2t-worker)" = "$old" ] || fail "the worker did not outlive the coordinator"
inside systemctl restart m2t-worker
echo "restarted the coordinator at step $at, and the worker at step $(step)"
until_inactive m2t-coordinator
until_inactive m2t-worker
digest_of() { grep -oE '"state_digest": *"[0-9a-f]+"' "$1/checkpoints/step-$(printf %09d "$n_steps")/manifest.json"; }
M2T_TOKENS=$scratch/tokens "$bin/m2t" train -f "$root/tests/trials/recipe.toml" -d cpu:1 --data "$data" --set "steps=$n_steps" \
    --output "$scratch/undisturbed" >"$scratch/undisturbed.log" 2>&1 || fail "$(cat "$scratch/undisturbed.log")"
digest=$(digest_of "$scratch/undisturbed")
[ "$(digest_of "$scratch/above/srv/m2t/runs/short")" = "$digest" ] || fail "the restarts changed the result"
echo "finished with the digest of an undisturbed run: $digest"

# Two runs on a worker that is set up once.
sed -i -e "s|^M2T_OUTPUT=.*|M2T_OUTPUT=/srv/m2t/runs/one|" \
    -e "s|^M2T_OPTIONS=.*|M2T_OPTIONS=--start-devices 1 --credentials /var/lib/m2t --set steps=2|" "$in/etc/m2t/coordinator.env"
sed -i "s|^M2T_OPTIONS=.*|& --stay|" "$in/etc/m2t/worker.env"
security=/var/lib/m2t/security
start_both
worker=$(main_pid m2t-worker)
until_inactive m2t-coordinator
sed -i -e "s|/runs/one|/runs/two|" -e "s|steps=2|steps=3|" "$in/etc/m2t/coordinator.env"
inside systemctl start m2t-coordinator
until_inactive m2t-coordinator
for last in one/checkpoints/step-000000002 two/checkpoints/step-000000003; do
    inside test -s "/srv/m2t/runs/$last/manifest.json" || fail "there is no $last"
done
[ "$(main_pid m2t-worker)" = "$worker" ] || fail "the worker did not stay"
inside systemctl stop m2t-worker
echo "--stay: one worker has served two runs"

# A run from pretrained weights, which the coordinator imports with a trainer of its own.
"$bin/m2t" export "$scratch/undisturbed" --to "$scratch/weights.safetensors" >"$scratch/export.log" 2>&1 || fail "$(cat "$scratch/export.log")"
install -m 644 "$scratch/weights.safetensors" "$in/srv/m2t/"
sed -i -e "s|^M2T_OUTPUT=.*|M2T_OUTPUT=/srv/m2t/runs/warm|" \
    -e "s|^M2T_OPTIONS=.*|M2T_OPTIONS=--init /srv/m2t/weights.safetensors|" "$in/etc/m2t/coordinator.env"
inside systemctl start m2t-coordinator
first=/srv/m2t/runs/warm/checkpoints/step-000000000/manifest.json
for _ in $(seq 300); do
    if inside test -s $first || [ "$(main_pid m2t-coordinator)" = 0 ]; then break; fi
    sleep 0.2
done
inside test -s $first || fail "the coordinator did not import the weights"
coordinator=$(main_pid m2t-coordinator)
hub_cache=$(inside grep -z ^HF_HOME= "/proc/$coordinator/environ" | tr -d '\0' | cut -d= -f2) || fail "the coordinator has no HF_HOME"
inside nsenter -t "$coordinator" --mount --setuid 7117 --setgid 7117 mkdir -p "$hub_cache/hub" || fail "the coordinator cannot write to $hub_cache"
inside systemctl stop m2t-coordinator
echo "--init: the weights are imported, and the hub's cache can be written"

sed -i 's/^M2T_EXPERIMENT=.*/M2T_EXPERIMENT=no-such-run/' "$in/etc/m2t/coordinator.env"
inside systemctl start m2t-coordinator || true
for _ in $(seq 300); do [ "$(exit_of m2t-coordinator)" = 2 ] && break; sleep 0.2; done
sleep 3      # longer than RestartSec
[ "$(exit_of m2t-coordinator) $(inside systemctl show -p NRestarts --value m2t-coordinator)" = "2 0" ] || fail "the coordinator was restarted after invalid input"
echo "invalid input: exit code 2 and no restart"
for unit in m2t-coordinator m2t-worker; do
    inside systemd-analyze security --no-pager $unit.service 2>/dev/null | tail -1
done
echo "all as it should be"
