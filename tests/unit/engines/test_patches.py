from kvtierd.engines.patches import describe_missing_patches, remove_markers
from kvtierd.plan.model import EnginePatch
from tests.support.node_lab import make_node, unit_spec

PATCH = EnginePatch(name="patch", marker_name="loaded", harm="requests fail")


def test_only_a_marker_of_this_run_counts(tmp_path):
    spec = unit_spec("engine-a", uses_pool=True, patches=(PATCH,))
    node = make_node(tmp_path, spec, unit_spec("engine-without-pool", patches=(PATCH,)))
    marker = node.state_dir / "engines" / spec.name / PATCH.marker_name
    marker.parent.mkdir(parents=True)
    marker.touch()
    assert describe_missing_patches(node) == []

    remove_markers(node.state_dir, spec)
    node.supervisor.show(spec.id, "starting")
    assert describe_missing_patches(node) == []

    node.supervisor.show(spec.id, "ready")
    (note,) = describe_missing_patches(node)
    assert note.startswith("engine-a has not loaded kvtierd's patch, so requests fail")
