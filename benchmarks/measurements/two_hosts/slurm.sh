#!/bin/sh
# Starts Slurm on both hosts of a world, then runs a command on host1. Must be started on host1 (see netns.py):
#   slurm.sh FOLDER COMMAND...
# FOLDER is for configuration, state and logs. Slurm ends with the world. Needs root, as slurmd does.
set -eu
folder=$1
shift

cat >"$folder/slurm.conf" <<END
ClusterName=two-hosts
SlurmctldHost=host1
SlurmUser=root
# no munge, as the network is private
AuthType=auth/none
CredType=cred/none
# seconds before a requeued job may start
AuthInfo=cred_expire=5
StateSaveLocation=$folder
SlurmctldPidFile=$folder/slurmctld.pid
SlurmctldLogFile=$folder/slurmctld.log
SlurmdSpoolDir=$folder/%n
SlurmdPidFile=$folder/%n.pid
SlurmdLogFile=$folder/%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
# allow more CPUs than the machine has
SlurmdParameters=config_overrides
# start a job at once, also a requeued one
SchedulerParameters=batch_sched_delay=0,sched_interval=1
NodeName=host[1-2] CPUs=64
PartitionName=all Nodes=ALL Default=YES
END
export SLURM_CONF="$folder/slurm.conf"
slurmctld
slurmd
ssh host2 "PATH=$PATH SLURM_CONF=$SLURM_CONF slurmd"
until [ "$(sinfo --noheader --Node --states=idle | wc -l)" = 2 ]; do sleep 0.1; done
"$@"
