#!/bin/bash
# 16 ranks on 2 hosts, from the root of the clone: sbatch hostfiles/slurm.sbatch [cv|nlp|asr] [train.py's arguments]
# With --output FOLDER --resume auto a run is saved, queued again and continued, at the time limit or at a preemption.
#SBATCH --job-name=dpsgd
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=8
#SBATCH --cpus-per-task=4
# For GPUs, remove one # below. With --gpus-per-task a rank cannot see the others' GPUs, and NCCL may fail.
##SBATCH --gpus-per-node=8
#SBATCH --time=04:00:00
# The notice, in seconds, must cover two steps, an evaluation and a save, and must be well below the time limit.
#SBATCH --signal=B:USR2@600
#SBATCH --requeue
#SBATCH --output=dpsgd-%j.log
#SBATCH --open-mode=append

set -euo pipefail
cd "${SLURM_SUBMIT_DIR:-.}"
. .venv/bin/activate
export OMP_NUM_THREADS=${SLURM_CPUS_PER_TASK:-1}

program=cv
case ${1:-} in cv | nlp | asr) program=$1 && shift ;; esac
[ $# -gt 0 ] || set -- --algo dpsgd --topology matching

# Open MPI's and MPICH's mpirun read the node list from Slurm, so neither -H nor a hostfile is needed.
# --bind-to none: the threads of a learner may use all cores of its node, as with horovodrun.
launch=(mpirun -np "$SLURM_NTASKS" --bind-to none)
# srun works too, if `srun --mpi=list` shows pmix (for Open MPI) or pmi2 (for MPICH; then write --mpi=pmi2). It does not
# inherit --cpus-per-task from sbatch.
# launch=(srun --mpi=pmix --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}")

# This signal tells the learners to save and end before the time limit. Open MPI's mpirun and srun forward
# SIGUSR2, and kill the learners at SIGTERM. MPICH's mpirun (HYDRA) forwards SIGTERM, and dies at SIGUSR2.
signal=USR2
if [ "${launch[0]}" = mpirun ] && [[ "$(mpirun --version)" == *HYDRA* ]]; then signal=TERM; fi

# A preemption sends SIGTERM to the job's steps. Open MPI's daemons are one, and would kill the learners at once.
spared="python -m horovod_dpsgd.system.spared_daemon"
export PRTE_MCA_prte_launch_agent=${PRTE_MCA_prte_launch_agent:-$spared prted}
export SLURM_OVERLAP=1 # the step below must not hold up the learners'

"${launch[@]}" python "benchmarks/$program/train.py" "$@" &
job=$!
trap 'kill -s "$signal" "$job"' USR2
# This script hears nothing of a preemption until its grace time is over. So a step waits for it, and gives notice.
srun --quiet --nodes=1 --ntasks=1 --ntasks-per-node=1 --mem=0 --mpi=none --output=none \
    sh -c "trap '' USR1 USR2; trap 'scancel --batch --signal=USR2 $SLURM_JOB_ID' TERM; sleep infinity & wait; :" &
status=0
while wait "$job" || status=$?; kill -0 "$job" 2>/dev/null; do status=0; done # a trap also ends `wait`
if [ "$status" = 143 ] && [[ " $* " == *" --resume"[\ =]"auto "* ]]; then # ended by the signal
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$status"
