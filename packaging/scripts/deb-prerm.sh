case "$1" in
    remove) stop_everything ;;
    upgrade)
        # Versions before 0.3.0 take a plan with other command lines for changed settings, and refuse their own.
        if dpkg --compare-versions "$2" lt 0.3.0; then rm -f /var/lib/kvtierd/plan.json; fi
        # So does 0.3.0 if it has started the MetaService itself, which this version plans differently only in emulation.
        if dpkg --compare-versions "$2" lt 0.4.0 && grep -qs '"emulated": true.*"earlier_digest"' /var/lib/kvtierd/plan.json; then
            rm -f /var/lib/kvtierd/plan.json
        fi
        ;;
esac
