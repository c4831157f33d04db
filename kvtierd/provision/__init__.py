"""Plans for this host and applies the plan's files, directories and hugepages. Used by the daemon and kvtierctl."""
