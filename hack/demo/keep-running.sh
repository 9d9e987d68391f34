#!/usr/bin/env bash
# Starts a command again whenever it ends, as a kubelet would, until SIGTERM: keep-running.sh COMMAND [ARGUMENT ...]
set -u

trap 'kill "$!" 2>/dev/null; wait; exit' TERM
while true; do
    # If this script is killed, the command must not run on unnoticed.
    setpriv --pdeathsig KILL "$@" &
    wait "$!"
    sleep 1
done
