"""The network interface of an engine over several hosts."""

from kvtierd_sglang.plugin import SglangDriver
from sglang_contexts import context


def launch(hosts=2, **changes):
    nodes = {"node": "a", "nodes": ("a", "b"), "addresses": {"a": "10.0.0.1", "b": "10.0.0.2"}}
    return SglangDriver().launch(context(args={"nnodes": hosts}, **nodes, **changes))


def interfaces(made):
    return made.env.get("GLOO_SOCKET_IFNAME"), made.env.get("HCCL_SOCKET_IFNAME")


def test_parts_get_the_node_s_interface_and_replicas_none():
    assert interfaces(launch(nic="enp1s0")) == ("enp1s0", "enp1s0")
    assert interfaces(launch(hosts=1, nic="enp1s0")) == (None, None)


def test_the_operator_s_interface_wins():
    made = launch(nic="enp1s0", env={"HCCL_SOCKET_IFNAME": "bond0"})
    assert interfaces(made) == ("enp1s0", "bond0")
    assert "HCCL_IF_IP" not in made.env, "HCCL would prefer it to the interface"


def test_an_unknown_interface_is_noted():
    assert "engine.nic-unknown" in {note.code for note in launch(nic=None).notes}
