# dpkg says "remove" and rpm "0"; an upgrade leaves the gateway running. It is stopped after its files are gone, since
# the daemon would start it again from them. A gateway that runs from another installation is left alone.
if { [ "$1" = remove ] || [ "$1" = 0 ]; } && systemd_runs; then
    for unit in $(systemctl show --property Id --value 'kvtier-gateway-*.service'); do
        pid=$(systemctl show --property MainPID --value "$unit") || continue
        if grep -aqs '^/usr/lib/kvtierd/bin/python.*/run_smg.py' "/proc/$pid/cmdline"; then
            systemctl stop "$unit" || true
        fi
    done
fi
