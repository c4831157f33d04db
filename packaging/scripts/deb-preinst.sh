case "$1" in
    install | upgrade) refuse_older_programs ;;
esac
