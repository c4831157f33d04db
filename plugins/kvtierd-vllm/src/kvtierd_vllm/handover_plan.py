"""Brings the handover guard (``kvtierd_vllm.handover_guard``) to prefill and decode engines.

As with the pool guard, vLLM finds it through an entry point, so an engine whose copy is missing starts all the same.
"""

from typing import Final

from kvtierd.plugin_api import EngineContext, EngineLaunch, EnginePatch, Remarks
from kvtierd_vllm.general_plugins import GeneralPlugin
from kvtierd_vllm.handover_guard.report import REPORT_NAME

PLUGIN_NAME: Final = "kvtierd_handover_guard"
_HARM: Final = "a late handover can give a request the KV of another prompt"
_PATCH: Final = EnginePatch(name="handover guard", marker_name=REPORT_NAME, harm=_HARM)
PLUGIN: Final = GeneralPlugin(PLUGIN_NAME, "kvtierd_vllm.handover_guard")


def with_handover_guard(context: EngineContext, launch: EngineLaunch) -> EngineLaunch:
    """Returns the launch with the guard for a prefill or decode engine; with a note if the settings keep the guard out."""
    if context.role == "both":
        return launch
    if not context.allows_patches:
        remarks = Remarks()
        remarks.note(
            "engine.unpatched", f"it has no handover guard, since [node] patch_engines is off: {_HARM}"
        )
        return launch.model_copy(update={"notes": (*launch.notes, *remarks.notes)})
    # Its own entry of PYTHONPATH: in the one above, vLLM could find the pool guard of an earlier start.
    directory = f"{context.patch_directory}/handover-guard"
    changes = {
        "env": PLUGIN.add_to_env(launch.env, directory),
        "files": (*launch.files, *PLUGIN.list_files(directory)),
        "patches": (*launch.patches, _PATCH),
    }
    return launch.model_copy(update=changes)
