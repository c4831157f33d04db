"""Following and reading the logs of engines and of the MetaService."""
