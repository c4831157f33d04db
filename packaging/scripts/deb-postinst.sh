case "$1" in
    configure)
        make_users_and_directories
        if [ -z "$2" ]; then
            if [ ! -e /etc/kvtierd/kvtierd.toml ] && [ ! -L /etc/kvtierd/kvtierd.toml ]; then
                install -m 0640 /usr/share/kvtierd/kvtierd.toml /etc/kvtierd/kvtierd.toml
                chgrp kvtierd /etc/kvtierd/kvtierd.toml || true
            fi
            apply_presets
            if systemd_runs; then systemctl daemon-reload || true; fi
        else
            restart_daemon
        fi
        ;;
esac
