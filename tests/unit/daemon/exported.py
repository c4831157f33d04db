"""Reads the metrics that the daemon exports."""

from kvtierd.daemon.export.families import metric_families


def samples(shown):
    return {
        (s.name, tuple(sorted(s.labels.items()))): s.value for f in metric_families(shown) for s in f.samples
    }


def value(shown, metric, **labels):
    return samples(shown).get((metric, tuple(sorted(labels.items()))))
