case "$1" in
    remove) stop_everything ;;
    upgrade)
        # Versions before 0.3.0 take a plan with other command lines for changed settings, and refuse their own.
        if dpkg --compare-versions "$2" lt 0.3.0; then rm -f /var/lib/kvtierd/plan.json; fi
        ;;
esac
