"""Closes the ports of the pool and of a gateway's workers to other accounts and hosts. See docs/design/closed-ports.md."""
