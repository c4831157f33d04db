"""Reserves and releases the kernel's hugepages, with a ledger of kvtierd's share."""
