#!/bin/bash
# An elastic job as a job array: each task is one learner, and trains as soon as Slurm has room for it.
#   sbatch [--array=0-15] hostfiles/slurm-elastic.sbatch train.py [its arguments]
# The script can be your own, or benchmarks/cv/train.py, benchmarks/nlp/train.py or benchmarks/asr/train.py.
# A task that is preempted or reaches its time limit is requeued, and joins again on whichever node it gets.
# The working directory must be shared by all nodes. See docs/elastic-cluster.md.
#SBATCH --job-name=dpsgd-elastic
#SBATCH --array=0-7
#SBATCH --cpus-per-task=4
##SBATCH --gres=gpu:1
#SBATCH --time=04:00:00
#SBATCH --signal=B:USR2@120
#SBATCH --requeue
#SBATCH --output=dpsgd-%A_%a.log
#SBATCH --open-mode=append

set -euo pipefail
cd "${SLURM_SUBMIT_DIR:-.}"
. .venv/bin/activate
export OMP_NUM_THREADS=${SLURM_CPUS_PER_TASK:-1}

task=$SLURM_ARRAY_TASK_ID
folder=dpsgd-$SLURM_ARRAY_JOB_ID
port=$((20000 + SLURM_ARRAY_JOB_ID % 10000)) # jobs that share a node need different ports
read -r address _ < <(hostname -I)           # change this if the first address is not on the fast network

(umask 077 && mkdir -p "$folder/hosts")
export DPSGD_DONE=$folder/done # created when the job ends. A task that is still starting then does not train it again
if [ -e "$DPSGD_DONE" ]; then exit 0; fi

# All tasks use the secret of the first: a link is atomic, and does not replace a file
(umask 077 && head -c 32 /dev/urandom | base64 >"$folder/new.$task")
ln "$folder/new.$task" "$folder/secret" 2>/dev/null || [ -s "$folder/secret" ]

# Nodes are not known in advance. Each task adds its own, and calls those that are listed; later tasks call it
rm "$folder/new.$task"
echo "[$address]:$port" >"$folder/new.$task"
mv "$folder/new.$task" "$folder/hosts/$task"
trap 'rm -f "$folder/hosts/$task"' EXIT
meet=$( (cat "$folder"/hosts/* || true) | sort -u | paste -s -d ,) # a task may have just removed its file

horovod-dpsgd elastic --learners 1 --places "$SLURM_ARRAY_TASK_COUNT" --job "$folder" --meet "$meet" \
    --listen "$address" --secret-file "$folder/secret" "$@" &
learner=$!

# USR2 comes two minutes before the time limit. TERM comes with scancel, and when a preemption's grace time is over
is_out_of_time=false
trap 'is_out_of_time=true; kill "$learner"' USR2
trap 'kill "$learner"' TERM
# When the grace time begins, Slurm signals only the task's steps. So a step waits for that, and gives notice
srun --quiet --nodes=1 --ntasks=1 --ntasks-per-node=1 --mem=0 --mpi=none --output=none \
    sh -c "trap '' USR1 USR2; trap 'scancel --batch --signal=USR2 ${SLURM_ARRAY_JOB_ID}_$task' TERM; sleep infinity & wait; :" &
while kill -0 "$learner" 2>/dev/null; do wait "$learner" || true; done # a trap also ends `wait`
status=0
wait "$learner" || status=$?

if [ "$status" != 0 ] && [ "$status" != 4 ] && $is_out_of_time; then # 4: the run has diverged
    scontrol requeue "${SLURM_ARRAY_JOB_ID}_$task" # one task's SLURM_JOB_ID names the whole array
fi
exit "$status"
