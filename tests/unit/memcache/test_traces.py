import os

from kvtierd.memcache.traces import KEPT_TRACES, prune_traces


def test_only_the_oldest_traces_are_removed(tmp_path):
    folder = tmp_path / "log" / "memfabric_hybrid"
    prune_traces(str(tmp_path))  # before the first unit has made it
    folder.mkdir(parents=True)
    others = ["memfabric.log", "ptracer_1.dat.gz", "ptracer_2.dat"]
    traces = [f"ptracer_{1000 - age}.dat" for age in range(KEPT_TRACES + 3)][::-1]
    (folder / "ptracer_2.dat").mkdir()  # it cannot be removed, which stops nothing
    for seconds, name in enumerate([*others, *reversed(traces)]):
        (folder / name).touch()
        os.utime(folder / name, (seconds, seconds))
    prune_traces(str(tmp_path))
    assert {path.name for path in folder.iterdir()} == {*others, *traces[:KEPT_TRACES]}
