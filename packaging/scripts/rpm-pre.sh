refuse_older_programs

# rpm gives the settings file to this group, before %post makes the users.
if ! getent group kvtierd >/dev/null 2>&1; then
    groupadd --system kvtierd 2>/dev/null || systemd-sysusers --inline 'g kvtierd -' || true
fi
