"""The cluster's settings as signed revisions. ``docs/design/revisions.md`` has the rules."""
