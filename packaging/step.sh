#!/bin/bash
# step.sh TITLE COMMAND...: runs a slow step of the Makefile, and shows that it is alive.
# Of the command's output it shows the lines that begin with "kvtierd: ", the latest line when nothing was shown for
# STEP_SECONDS, and the last lines after a failure. The exit status is passed on.
shopt -s lastpipe
echo "$1"
shift
held=() latest="" shown_at=0
"$@" 2>&1 | while true; do
    if read -r -t 1 line; then
        if [[ $line == "kvtierd: "* ]]; then
            echo "  ${line#kvtierd: }"
            held=() latest="" shown_at=$SECONDS
        elif [[ -n $line ]]; then
            held+=("$line") latest=$line
        fi
    elif (($? <= 128)); then  # the end of the output, not the time-out
        break
    fi
    if ((SECONDS - shown_at >= ${STEP_SECONDS:-15})); then
        printf '  [%3d s] %.70s\n' "$SECONDS" "${latest:-still working}"
        latest="" shown_at=$SECONDS
    fi
done
status=${PIPESTATUS[0]}
if ((status && ${#held[@]})); then
    printf '%s\n' "${held[@]}" | tail -n 30 >&2
fi
exit "$status"
