#!/bin/bash
# step.sh TITLE COMMAND...: runs a slow step of the Makefile, and shows that it is alive.
# Of the command's stdout it shows the lines that begin with "kvtierd: ", the latest line when nothing was shown for
# STEP_SECONDS, and the last lines after a failure. Its stderr and exit status are passed on.
shopt -s lastpipe
echo "$1"
shift
held=() shown_at=0
"$@" | while true; do
    if read -r -t 1 line; then
        if [[ $line == "kvtierd: "* ]]; then
            echo "  ${line#kvtierd: }"
            held=() shown_at=$SECONDS
        elif [[ -n $line ]]; then
            held+=("$line")
        fi
    elif (($? <= 128)); then  # the end of the output, not the time-out
        break
    fi
    if ((SECONDS - shown_at >= ${STEP_SECONDS:-15})); then
        printf '  [%3d s] %.70s\n' "$SECONDS" "${held[${#held[@]} ? -1 : 0]:-still working}"
        shown_at=$SECONDS
    fi
done
status=${PIPESTATUS[0]}
if ((status && ${#held[@]})); then
    printf '%s\n' "${held[@]}" | tail -n 20 >&2
fi
exit "$status"
