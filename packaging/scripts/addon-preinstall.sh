# The package manager may unpack this package before kvtierd, and goes on with it after kvtierd was refused.
if [ "$1" != abort-upgrade ]; then
    refuse_older_programs
fi
