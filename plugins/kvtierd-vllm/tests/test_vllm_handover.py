"""Which connectors a gateway may ask to hand a request over from prefill to decode."""

import pytest
from kvtierd_vllm.ascend import VllmAscendDriver
from vllm_contexts import context, refused

SIDES = {"prefill": {"tp_size": 2}, "decode": {"tp_size": 2}}


def connector(name, **options):
    return {"kv_connector": name, "kv_connector_extra_config": options}


def several(*connectors):
    return connector("MultiConnector", connectors=list(connectors))


PULL = connector("MooncakeConnectorV2")
PUSH = connector("MooncakeConnectorV2", use_layerwise=True)


def handover(options, role, **args):
    args = {"tensor-parallel-size": 2, "enforce-eager": True, "kv-transfer": SIDES | options, **args}
    made = VllmAscendDriver().launch(context(args=args, version="0.35.0rc1", role=role))
    assert refused(made) == []
    return made.handover


@pytest.mark.parametrize("role", ["prefill", "decode"])
@pytest.mark.parametrize(
    "options",
    [
        {},
        PULL,
        connector("MooncakeConnectorV2", use_layerwise=False),
        PULL | {"use_layerwise": True},  # the pool's option
        several(PULL, connector("AscendStoreConnector", use_layerwise=True)),
        several({"kv_connector": "MooncakeConnectorV2", "kv_connector_extra_config": "no table"}, "no table"),
        connector("MooncakePullConnector", use_layerwise=True),
        connector("MooncakeConnectorV1", use_layerwise=True),
    ],
)
def test_a_connector_that_pulls_hands_over(options, role):
    assert handover(options, role) == "transfer-params"


@pytest.mark.parametrize("role", ["prefill", "decode"])
@pytest.mark.parametrize("l3", ["on", "off"])
@pytest.mark.parametrize(
    "options",
    [
        PUSH,
        connector("MooncakeConnectorV2", use_layerwise=1),
        connector("MooncakeSFACompatibleConnector", use_layerwise=True),
        several(connector("OffloadingConnector"), PUSH),
        several(several(PUSH)),
        connector("MooncakeLayerwiseConnector"),
        connector("MooncakePushConnector"),
        several(connector("SfaRemoteD2HConnector")),
    ],
)
def test_a_connector_that_begins_at_decode_is_not_asked_to(options, l3, role):
    assert handover(options, role, l3=l3) == ""


def test_an_engine_without_a_role_hands_nothing_over():
    assert handover(PULL, "both") == ""
