"""Operations on engines: readiness by a generated token, draining, L3 attach and detach, and ordered restarts."""
