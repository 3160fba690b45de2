#!/bin/sh
#SBATCH --nodes 3 --ntasks-per-node 1 --time 30
#SBATCH --no-kill --requeue --signal USR1@60
#SBATCH --output build/slurm-%j.out --open-mode append

# Slurm's SIGTERM would end this shell, and the step with it, before the ranks have saved.
trap : TERM
srun --no-kill --kill-on-bad-exit=0 build/serry run --slurm -n 1 --max-restarts 3 -- build/slurm "build/checkpoint-$SLURM_JOB_ID"
