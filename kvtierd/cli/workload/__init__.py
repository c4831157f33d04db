"""The verbs that size, load and verify an engine: size, dataset, bench, verify and demo."""
