# Parts that the scripts of both formats share; the build puts this text in front of each.

# Whether a systemd runs here: not in a chroot, an image being built, or a container without one.
systemd_runs() { [ -d /run/systemd/system ]; }

# Ends the script while a program runs that is too old for a live upgrade. A check that fails in another way refuses nothing.
refuse_older_programs() {
    [ -x /usr/lib/kvtierd/bin/python ] || return 0
    status=0
    /usr/lib/kvtierd/bin/python -I -B - <<'PYTHON' || status=$?
@CHECK_FLOOR@
PYTHON
    [ "$status" -ne 78 ] || exit 1
}

# The group of the control socket, the users for engines and gateway, and the directories.
make_users_and_directories() {
    if command -v systemd-sysusers >/dev/null 2>&1; then
        systemd-sysusers kvtierd.conf || true
    elif command -v useradd >/dev/null 2>&1; then
        getent group kvtierd >/dev/null 2>&1 || groupadd --system kvtierd || true
        getent passwd kvtier-engine >/dev/null 2>&1 ||
            useradd --system --user-group --home-dir /var/lib/kvtier-engine --shell /usr/sbin/nologin kvtier-engine || true
        getent passwd kvtier-gateway >/dev/null 2>&1 ||
            useradd --system --user-group --home-dir / --shell /usr/sbin/nologin kvtier-gateway || true
    fi
    if command -v systemd-tmpfiles >/dev/null 2>&1; then
        systemd-tmpfiles --create kvtierd.conf || true
    else
        mkdir -p /run/kvtierd /var/lib/kvtierd /var/log/kvtierd
        install -d -m 0750 -o kvtier-engine -g kvtier-engine /var/lib/kvtier-engine || true
    fi
}

# At the first installation only: enabled or not, as the presets of package and administrator say. Not started.
apply_presets() {
    if command -v systemctl >/dev/null 2>&1; then
        systemctl --no-reload preset kvtierd.service || true
    fi
}

# The new version takes over. Only the daemon is restarted, and only if it runs: MetaService, pool and engines go on,
# and the new daemon adopts them. kvtierd-hugepages.service has done its work and is left alone.
restart_daemon() {
    if systemd_runs; then
        systemctl daemon-reload || true
        systemctl try-restart kvtierd.service || true
    fi
}

# Before the files go: the daemon first, so that it starts nothing again, then everything it ran, whose programs go
# too; then the hugepages that kvtierd raised.
stop_everything() {
    if systemd_runs; then
        systemctl stop kvtierd.service || true
        # Clients before what they use: an engine that loses the MetaService while it shuts down waits for it until
        # it is killed. A stop of the slice alone would signal all of them at once.
        for kind in gateway engine door pool meta endpoint; do
            systemctl stop "kvtier-$kind-*.service" || true
        done
        systemctl stop kvtierd.slice kvtierd-hugepages.service || true
        systemctl reset-failed 'kvtier-*.service' 'kvtierd*.service' || true
        # An emulated pool's memory outlives its processes.
        if [ -d /run/kvtierd/emulation ]; then
            /usr/lib/kvtierd/bin/python -I -c 'from pathlib import Path; from kvtierd.emulator.memory import cleanup
cleanup(Path("/run/kvtierd/emulation"))' || true
        fi
    fi
    # The daemon left it to the units. One with other [paths] has another name, and goes with kvtierctl stop --all.
    nft delete table inet kvtierd >/dev/null 2>&1 || true
    if command -v systemctl >/dev/null 2>&1; then
        systemctl --no-reload disable kvtierd.service >/dev/null 2>&1 || true
    fi
    if [ -e /var/lib/kvtierd/hugepages.json ]; then
        kvtierctl hugepages release || true
    fi
}
