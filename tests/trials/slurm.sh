#!/usr/bin/env bash
# Tests m2t.sbatch on a temporary Slurm installation: slurmctld and two slurmd on this machine, with their
# state in a temporary folder. A job of two tasks trains, is requeued, resumes at its step, is cancelled and
# submitted again, is preempted, and fails to start. Removes everything afterwards.
#
#   apt-get install slurmctld slurmd slurm-client munge        (without starting their services)
#   tests/trials/slurm.sh DATA          DATA: a data folder, such as photographs/train of `m2t data synth photographs`
#
# Needs root, and the programs in target/release or M2T_BIN.
# Exit codes: 0 passed; 1 failed; 77 skipped, because something is missing here.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
tried=$root/deploy/slurm
bin=${M2T_BIN:-$root/target/release}
data=$(realpath "${1:?pass a data folder}")
pixels=${M2T_PIXELS:-16}
n_steps=30     # of the run that finishes
scratch=$(mktemp -d "${TMPDIR:-/tmp}/m2t-slurm.XXXXXX")
chmod 755 "$scratch"
host=$(hostname -s)
daemons=()

skip() { echo "skipped: $1"; exit 77; }
[ "$(id -u)" = 0 ] || skip "slurmd needs root"
for tool in curl munged slurmctld slurmd sbatch srun scontrol squeue scancel; do
    command -v "$tool" >/dev/null || skip "$tool is not installed (apt-get install slurmctld slurmd slurm-client munge)"
done

cleanup() {
    # Only a running slurmd can end its jobs, so cancel them first.
    for _ in $(seq 60); do
        scancel --state=PENDING,RUNNING --user=root 2>/dev/null || true
        [ -z "$(squeue -h 2>/dev/null)" ] && break
        sleep 1
    done
    for daemon in "${daemons[@]}"; do kill "$daemon" 2>/dev/null || true; done
    wait 2>/dev/null || true
    [ -n "${M2T_KEEP:-}" ] || rm -rf "$scratch"
}
trap cleanup EXIT

# --- munge, with its own key ---
mkdir -m 700 "$scratch/munge" && mkdir -m 755 "$scratch/run"
(umask 077 && head -c 1024 /dev/urandom >"$scratch/munge/key")
munged --foreground --force --key-file="$scratch/munge/key" --socket="$scratch/run/munge.socket" \
    --pid-file="$scratch/run/munged.pid" --log-file="$scratch/munge/log" --seed-file="$scratch/munge/seed" \
    >"$scratch/munged.out" 2>&1 &
daemons+=($!)

# --- Slurm: two nodes of one CPU each, on one host ---
# A requeued job waits until its old credentials have expired, so cred_expire is short.
mkdir "$scratch/state" "$scratch/log" "$scratch/spool"
export SLURM_CONF=$scratch/slurm.conf
cat >"$SLURM_CONF" <<CONF
ClusterName=m2ttry
SlurmctldHost=$host(127.0.0.1)
SlurmctldPort=17002
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
AuthInfo=socket=$scratch/run/munge.socket,cred_expire=5
CredType=cred/munge
StateSaveLocation=$scratch/state
SlurmdSpoolDir=$scratch/spool/%n
SlurmctldPidFile=$scratch/run/slurmctld.pid
SlurmdPidFile=$scratch/run/slurmd-%n.pid
SlurmctldLogFile=$scratch/log/slurmctld
SlurmdLogFile=$scratch/log/slurmd-%n
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerCPU=10
SchedulerParameters=batch_sched_delay=0
SchedulerType=sched/backfill
MpiDefault=none
JobRequeue=1
# A high id, from which the job must still derive a low port.
FirstJobId=19000
ReturnToService=2
KillWait=30
MinJobAge=3600
AccountingStorageType=accounting_storage/none
JobCompType=jobcomp/none
NodeName=try[1-2] NodeHostname=$host NodeAddr=127.0.0.1 Port=[17003-17004] CPUs=1 RealMemory=1000 State=UNKNOWN
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP
PartitionName=gentle Nodes=ALL GraceTime=120 MaxTime=INFINITE State=UP
PartitionName=urgent Nodes=ALL PriorityTier=2 MaxTime=INFINITE State=UP
CONF
for _ in $(seq 50); do [ -S "$scratch/run/munge.socket" ] && break; sleep 0.1; done
slurmctld -D >"$scratch/slurmctld.out" 2>&1 &
daemons+=($!)
for node in try1 try2; do
    mkdir -p "$scratch/spool/$node"
    slurmd -D -N "$node" >"$scratch/slurmd-$node.out" 2>&1 &
    daemons+=($!)
done
for _ in $(seq 150); do
    [ "$(sinfo -h -t idle -o %D 2>/dev/null)" = 2 ] && break
    sleep 0.2
done
[ "$(sinfo -h -t idle -o %D)" = 2 ] || { sinfo; tail -n 20 "$scratch"/*.out "$scratch"/log/*; exit 1; }
sinfo --version
sinfo -N -p all -h -o '%N %T %c CPU'

# --- the run ---
# Uses the default heartbeat timeout, as on a real cluster.
sed -e "s/^pixels = .*/pixels = $pixels/" -e "s/^steps = .*/steps = ${M2T_STEPS:-100000}/" \
    -e 's/^checkpoint_every = .*/checkpoint_every = 50/' -e '/^heartbeat_timeout/d' "$root/tests/trials/recipe.toml" >"$scratch/try.toml"
output="$scratch/run of try"
metrics=$output/metrics.jsonl
cc -shared -fPIC -o "$scratch/slow_images.so" "$root/tests/trials/slow_images.c"
export LD_PRELOAD=$scratch/slow_images.so
export M2T_EXPERIMENT=$scratch/try.toml M2T_DATA=$data M2T_OUTPUT=$output M2T_BIN=$bin M2T_DEVICES=cpu:1
export M2T_OPTIONS="--start-devices 1" M2T_SECURITY=${M2T_SECURITY-} M2T_TOKENS=$scratch/tokens

submit() { sbatch --parsable --nodes=2 --output="$scratch/job-%j.log" "$@" "$tried/m2t.sbatch"; }
steps() { if [ -f "$metrics" ]; then wc -l <"$metrics"; else echo 0; fi; }
newest() { find "$output" -maxdepth 2 -path '*/checkpoints/step-*' -printf '%f\n' | sort | tail -1 | sed 's/step-0*//'; }
state() { scontrol show job "$1" | grep -oE 'JobState=[A-Z]+' | cut -d= -f2; }
restarts() { scontrol show job "$1" | grep -oE 'Restarts=[0-9]+' | cut -d= -f2; }
port_of_job() { grep -m1 -oP 'coordinator at .*:\K[0-9]+$' "$scratch/job-$job.log"; }
fail() { echo "$1"; scontrol show job "$job" || true; tail -n 40 "$scratch"/job-*.log; exit 1; }
past() {
    for _ in $(seq 600); do [ "$(steps)" -gt "$1" ] && return; sleep 0.2; done
    fail "the run did not pass step $1 in time"
}
until_state() {
    for _ in $(seq 600); do [[ "$(state "$job")" =~ ^($1)$ ]] && return; sleep 0.2; done
    fail "the job did not reach state $1 in time"
}
# Cancels the job. Repeats it, because the job may requeue itself at the same moment.
cancel() {
    for _ in $(seq 60); do
        scancel "$job"
        for _ in $(seq 50); do [[ "$(state "$job")" =~ ^(CANCELLED|COMPLETED|FAILED)$ ]] && return; sleep 0.2; done
    done
    fail "the job could not be cancelled"
}

job=$(M2T_HTTP=127.0.0.1:17005 submit --time=60)
echo "submitted: job $job on two nodes"
past 20
echo "training: step $(steps), state $(state "$job")"
[ "$(sinfo -h -N -p all -O AllocMem | xargs)" = "1000 1000" ] || fail "the job lacks some of its nodes' memory"
[ "$(port_of_job)" -lt 32768 ] || fail "the port may be taken by an outgoing connection"
curl --silent --fail --noproxy '*' --header "Authorization: Bearer $(cat "$output/state/security/viewer.token")" \
    --output "$scratch/metrics" http://127.0.0.1:17005/metrics || fail "the job serves no metrics"

scontrol requeue "$job"
for _ in $(seq 300); do [ "$(restarts "$job")" = 1 ] && [ "$(state "$job")" = RUNNING ] && break; sleep 0.2; done
[ "$(restarts "$job")" = 1 ] || fail "the job was not requeued"
left=$(newest)
past "$left"
echo "requeued: stopped at checkpoint $left, restarted (restart $(restarts "$job")), now at step $(steps)"
grep -E 'm2t: job|heckpoint|esum' "$scratch/job-$job.log" | tail -12

cancel
left=$(newest)
echo "cancelled: state $(state "$job"), checkpoint at step $left of $(steps) steps in metrics.jsonl"
[ "$left" = "$(steps)" ] || fail "steps were lost"

# Near the time limit, a signal makes the script stop the run and requeue the job.
job=$(submit --time=3 --signal=B:USR1@120)
past $((left + 5))
for _ in $(seq 600); do [ "$(restarts "$job")" = 1 ] && [ "$(state "$job")" = RUNNING ] && break; sleep 0.2; done
[ "$(restarts "$job")" = 1 ] || fail "the job was not requeued by its script"
left=$(newest)
past "$left"
echo "out of time: job $job stopped at checkpoint $left, requeued itself, now at step $(steps)"
cancel

# Jobs that cannot go on end by themselves, and stay ended.
ends_with() {
    until_state 'COMPLETED|FAILED'
    [[ $(scontrol show job "$job") == *"Restarts=0 "*"ExitCode=$1:0"* ]] || fail "the job did not end with exit code $1"
    grep -E "$2" "$scratch/job-$job.log" || fail "the log lacks: $2"
}
left=$(steps)
job=$(M2T_MOST_RESTARTS=0 submit --time=60)
past $((left + 2))
scancel --batch --signal=USR1 "$job"
ends_with 3 'M2T_MOST_RESTARTS is reached'
rm -rf "$output"
began=$SECONDS
job=$(M2T_DEVICES=gpu:63,62 submit --time=60)
ends_with 2 'refused: --devices'
echo "workers that cannot start: the job ended after $((SECONDS - began)) s"
job=$(M2T_DEVICE_WAIT=1 M2T_OPTIONS="--world 4" submit --time=60)
ends_with 3 'not requeued'

# A run that diverges has written a checkpoint, but frees its nodes and is not requeued.
job=$(LD_PRELOAD='' M2T_OUTPUT=$scratch/diverged M2T_OPTIONS="--start-devices 1 --lr 1000000 --set weight_decay=0.01 --set run.pause_limit=1s" submit --time=60)
ends_with 3 'not requeued, because the run needs a person'

# srun fails while the coordinator is still starting. The folder has the address of an earlier one on the same port.
mkdir "$scratch/slow"
printf '#!/bin/sh\nsleep 3\nexec "%s/m2t-coordinator" "$@"\n' "$bin" >"$scratch/slow/m2t-coordinator"
chmod +x "$scratch/slow/m2t-coordinator"
ln -s "$bin/m2t" "$scratch/slow/m2t"
echo '{"listening":["127.0.0.1:17006"]}' >"$output/coordinator.json"
job=$(M2T_BIN=$scratch/slow M2T_PORT=17006 M2T_OPTIONS="--world 4" submit --time=60)
ends_with 3 'no worker is left'

# The tasks of srun train one run together.
MACHINE_TOTAL=auto timeout 200 srun --nodes=2 --ntasks-per-node=1 "$bin/m2t" train -f "$M2T_EXPERIMENT" -d cpu:1 --data "$data" \
    --set steps=2 --listen 127.0.0.1:0 --output "$scratch/together" >"$scratch/job-srun.log" 2>&1 || fail "srun m2t train failed"
grep -F 'from the beginning on 2 devices' "$scratch/together/events.jsonl" >/dev/null || fail "the tasks of srun did not train together"

# Without an experiment, the recipe is chosen for the devices of all nodes.
job=$(LD_PRELOAD='' M2T_EXPERIMENT='' M2T_OUTPUT=$scratch/chosen M2T_OPTIONS="--set steps=2 --set channels=8 --set pixels=32 --set run.evaluate=off" submit --time=60)
ends_with 0 '^batch .* on 2 devices'

# A task ends soon after another has been refused, although srun would wait for it.
code=0
MACHINE_TOTAL=auto timeout 100 srun --nodes=2 --ntasks-per-node=1 --no-kill "$bin/m2t" train -f "$M2T_EXPERIMENT" -d cpu:1 \
    --data "$data" --set epoch=2 --output "$scratch/refused" >"$scratch/job-srun.log" 2>&1 || code=$?
[ "$code" = 2 ] || fail "srun ended with $code after a mistyped key"

# Preemption: first with a grace time, in which only the daemons are signalled, then without.
rm -rf "$output"
sed -i "s/^steps = .*/steps = $n_steps/" "$M2T_EXPERIMENT"
job=$(submit --time=60 --partition=gentle)
left=0
for n_restarts in 1 2; do
    past $((left + 2))
    # Slurm may take seconds to preempt, in which the run must not finish. It sends SIGCONT before SIGTERM.
    pkill -STOP -P "$(pgrep -d, -f "m2t-worker --name try[12] --coordinator [^ ]*:$(port_of_job) ")"
    sbatch --parsable --partition=urgent --nodes=2 --exclusive --output=/dev/null --wrap=true >/dev/null
    for _ in $(seq 900); do [ "$(restarts "$job") $(state "$job")" = "$n_restarts PENDING" ] && break; sleep 0.2; done
    [ "$(restarts "$job")" = $n_restarts ] || fail "the preempted job was not requeued"
    left=$(newest)
    [ "$left" = "$(steps)" ] || fail "steps were lost"
    echo "preempted: job $job stopped at checkpoint $left"
    scontrol update job "$job" Partition=all
done
until_state 'COMPLETED|FAILED'
[ "$(state "$job") $(steps)" = "COMPLETED $n_steps" ] || fail "the run did not finish"
"$bin/m2t" audit "$output" | tail -3
digest_of() { grep -oE '"state_digest": *"[0-9a-f]+"' "$1/checkpoints/step-$(printf %09d "$n_steps")/manifest.json"; }
"$bin/m2t" train -f "$M2T_EXPERIMENT" -d cpu:1 --data "$data" --output "$scratch/undisturbed" >"$scratch/undisturbed.log" 2>&1 \
    || fail "$(cat "$scratch/undisturbed.log")"
digest=$(digest_of "$scratch/undisturbed")
[ "$(digest_of "$output")" = "$digest" ] || fail "the preemptions changed the result"
echo "finished: job $job is COMPLETED with the digest of an undisturbed run: $digest"
pgrep -f "$output" >/dev/null && fail "some processes are still running"
echo "all as it should be"
