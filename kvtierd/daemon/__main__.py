"""``python -m kvtierd.daemon`` runs kvtierd."""

from kvtierd.daemon import main

main()
