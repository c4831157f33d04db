case "$1" in
    remove)
        if systemd_runs; then systemctl daemon-reload || true; fi
        ;;
    purge)
        # The users stay: files of theirs may be elsewhere. A directory that is a mount point is only emptied.
        rm -rf --one-file-system /etc/kvtierd /var/lib/kvtierd /var/lib/kvtier-engine /var/log/kvtierd \
            /var/cache/kvtierd /run/kvtierd || true
        # kvtierd.service makes it, but every program that uses MemFabric logs there.
        rmdir /var/log/memfabric_hybrid 2>/dev/null || true
        ;;
esac
