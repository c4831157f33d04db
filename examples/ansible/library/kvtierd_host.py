"""An Ansible module with the steps of rollout.yml and rollback.yml on one host. ``step`` names a method of ``Host``."""

from __future__ import annotations

import argparse
import json
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.kvtierd_record import Record, RolloutError, read_file, read_link, switch_links

MAX_RESTART_SECONDS = 3600  # the limit of restart --wait
GATEWAY_KEY_SETTINGS = {"gateway.api_key_file", "gateway.tls_key_file"}
ONLY_READINESS = ["--window", "0"]


class Host:
    """Each public method is a step. It takes the task's ``given``, and returns the task's result."""

    def __init__(self, module: AnsibleModule) -> None:
        self._module = module
        self._settings = Path(module.params["settings"])
        self._wait_args = module.params["wait_args"]
        self._record = Record(self._settings)

    def survey_rollout(self, weights: dict[str, str]) -> dict:
        """Checks that the host can be changed, and describes it."""
        marker = self._record.marker
        if marker.exists():
            undo = f"copy {marker} over {self._settings}, run kvtierctl apply and remove the copy"
            if self._record.unfinished:
                undo = "run rollback.yml"
            raise RolloutError(
                f"An earlier rollout did not finish here. To undo it, {undo}."
                f" To keep the host as it is, remove {marker}."
            )
        file = read_file(self._settings)
        if file is None:
            raise RolloutError(
                f"{self._settings} does not exist. Set the host up first, as cluster.yml does."
            )
        planned = self._planned_engines() if weights else []
        used_links = [link for link in weights if any(_loads(engine, [link]) for engine in planned)]
        old_links = {}
        for link in used_links:
            if read_link(link) is None:
                raise RolloutError(f"{link} is not a symlink. Make it one, or change model in the settings.")
            new_weights = Path(link).parent / weights[link]
            if not new_weights.exists():
                raise RolloutError(f"{new_weights} does not exist. Copy the weights to this host first.")
            if new_weights.resolve() != Path(link).resolve():
                old_links[link] = read_link(link)
        # The engines whose weights change, each with its weights_id or "".
        engines = {engine["id"]: _weights_id(engine) for engine in planned if _loads(engine, old_links)}
        return {
            "used_links": used_links,
            "old_links": old_links,
            "engines": engines,
            "ties": self._ties(engines),
            "drop_ins": [path.name for path in self._settings.parent.glob("conf.d/*.toml")],
            "access": {"owner": str(file["uid"]), "group": str(file["gid"]), "mode": f"{file['mode']:04o}"},
        }

    def survey_rollback(self) -> dict:
        """Describes the host's latest change."""
        record = self._record
        change = record.latest
        times = {"taken_back": record.taken_back, "revised": self._time_of_last_revision()}
        if change is None:
            return {"rollout": 0.0, **times}
        units = self._kvtierctl("status")["units"]
        return {
            "rollout": change.rollout,
            **times,
            "paths": [*record.changed_files(), *change.old_links],
            "obstacles": record.obstacles(),
            "ties": self._ties(change.old_pids),
            "urgent": any(unit["state"] not in {"ready", "stopped"} for unit in units),
        }

    def pull(self, client: str, image: str) -> dict:
        """Leaves an image that the host has, since moving its tag could not be taken back."""
        code, _, _ = self._module.run_command([client, "image", "inspect", image])
        if code == 0:
            return {}
        code, _, errors = self._module.run_command([client, "pull", image])
        if code != 0:
            raise RolloutError(f"{image} cannot be pulled: {errors.strip()}")
        return {"changed": True}

    def begin(self, rollout: float, survey: dict, weights: dict[str, str]) -> dict:
        # The old targets are those of the survey: on a shared mount, an earlier host has switched the links by now.
        new_links = {link: weights[link] for link in survey["old_links"]}
        pids = self._pids(survey["engines"])
        settings_id = self._good_settings_id()
        if not self._files_match(settings_id):
            settings_id = None  # kvtierctl would also take back an edit that waits in the files
        self._record.begin(float(rollout), survey["old_links"], new_links, pids, settings_id)
        return {}

    def check(self, engines: dict[str, str]) -> dict:
        """Fails if the new settings are refused, or do not fit the new weights."""
        self._record.seal()
        self._kvtierctl("apply", "--dry-run")
        planned = self._planned_engines() if any(engines.values()) else []
        for engine in planned:
            weights_id = _weights_id(engine)
            if weights_id and weights_id == engines.get(engine["id"]):
                raise RolloutError(
                    f"{engine['id']} would keep weights_id {weights_id!r}, so old blocks would give wrong answers."
                    " Change weights_id in the same rollout, with kvtierd_template or the drop-in that has it."
                )
        return {}

    def switch(self, engines: dict[str, str]) -> dict:
        """Switches the links. ``pids`` in the result are the runs that have the wrong weights now."""
        switch_links(self._record.latest.new_links)
        return {"changed": True, "pids": self._pids(engines)}

    def restart(self, pids: dict[str, int | None]) -> dict:
        """Restarts these runs, since apply does not see what is behind a link."""
        preview = self._kvtierctl("apply", "--dry-run")
        left_to_apply = {*preview["stale_units"], *preview["changed_down_units"], *preview["removed_units"]}
        restarted = []
        # Engines that are down go first, because the others would wait for them.
        for engine in sorted(pids.keys() - left_to_apply, key=lambda name: (bool(pids[name]), name)):
            unit = self._units()[engine]
            has_followed_partner = unit["pid"] != pids[engine] and unit["state"] not in {"failed", "backoff"}
            if has_followed_partner or unit["state"] == "stopped":
                continue
            unit = self._restart_and_wait(engine)
            if unit["state"] not in {"ready", "degraded"}:  # apply waits for a degraded one
                raise RolloutError(f"{engine} does not start: {unit['reason'] or unit['state']}")
            restarted.append(engine)
        return {"changed": bool(restarted), "restarted": restarted}

    def apply(self, accept: list[str], alone: bool) -> dict:
        """Applies the settings, and fails unless the verdict is accepted."""
        self._record.seal()
        new_files = self._record.changed_files()
        # kvtierctl would put a file in place of a symlink, and leave the new settings in its target.
        has_symlink = any(Path(path).is_symlink() for path in new_files)
        change = self._record.latest
        can_roll_back = bool(new_files and change.old_settings_id) and not has_symlink
        options = []
        if change.new_links:
            # The engines have left the old weights, so there is no traffic to compare with.
            # Nor may kvtierctl roll back: that would pair the old weights_id with the new weights.
            options = ONLY_READINESS
            accept = [*accept, "ready", "unchanged"]
        elif alone and can_roll_back and "bad" not in accept:
            # Only the head of an engine sees its traffic, so its hosts must not decide this each for itself.
            options = ["--rollback"]
        report = self._apply(options)
        result = {"changed": report["verdict"] != "unchanged", "report": report}
        result["replaced_keys"] = [
            setting["key"]
            for setting in report.get("changed_settings", [])
            if setting["key"] in GATEWAY_KEY_SETTINGS and setting["old"] and setting["new"]
        ]
        if report["verdict"] not in accept:
            result.update(failed=True, msg=f"The verdict is {report['verdict']}. {report['why']}")
        elif new_files and report.get("pool_pending"):
            result.update(failed=True, msg=f"The pool cannot be resized while it runs: {report['notes'][0]}")
        return result

    def finish(self) -> dict:
        self._record.finish()
        return {}

    def mark_reached_all_hosts(self) -> dict:
        self._record.mark_reached_all_hosts()
        return {}

    def restore(self, replaced_keys: list[str]) -> dict:
        """Restores files and links. ``pids`` in the result are the runs that have the wrong weights now."""
        if replaced_keys:  # whoever replaces a key may be locking somebody out
            raise RolloutError(
                f"The change has failed, and nothing was taken back: that would restore {' and '.join(replaced_keys)}."
                " If the old key may be valid again, run rollback.yml."
                f" Or correct the settings, apply them, and remove {self._record.marker}."
            )
        self._record.restore()
        old_pids = self._record.latest.old_pids
        pids = {unit: pid for unit, pid in self._pids(old_pids).items() if not pid or pid != old_pids[unit]}
        return {"changed": True, "pids": pids}

    def apply_restored(self) -> dict:
        """Puts the restored files in force, and waits until the units are ready."""
        settings_id = self._record.latest.old_settings_id
        if self._files_match(settings_id):
            # After a mere apply, a later kvtierctl rollback would return to the change that was taken back.
            timeout_seconds = self._timeout_seconds()
            timeout = [] if timeout_seconds is None else ["--timeout", str(timeout_seconds)]
            report = self._kvtierctl("rollback", "--to", str(settings_id), "--wait", *timeout)
        else:
            # The way back may remove a model that the rollout has brought.
            lost_names = self._kvtierctl("apply", "--dry-run").get("lost_names", [])
            report = self._apply([*ONLY_READINESS, *(f"--retire={name}" for name in lost_names)])
        if report["verdict"] in {"bad", "unproven"}:
            raise RolloutError(
                f"The old settings and weights are back, but the host is not ready: {report['why']}."
                " Remove the cause, then run rollback.yml."
            )
        self._record.forget()
        return {"changed": report["verdict"] != "unchanged"}

    def _apply(self, options: list[str]) -> dict:
        return self._kvtierctl("apply", "--wait", *self._wait_args, *options)

    def _time_of_last_revision(self) -> float:
        """When the last revision that changed a setting was signed, or 0. One that only follows a rollout changes none."""
        revisions = self._kvtierctl("history")["revisions"]
        return max((revision["at"] for revision in revisions if revision["changes"]), default=0.0)

    def _good_settings_id(self) -> int | None:
        """The id under which kvtierd keeps the settings in force."""
        try:
            return self._kvtierctl("rollback", "--list")["in_force"]
        except RolloutError:
            return None

    def _files_match(self, settings_id: int | None) -> bool:
        """Whether kvtierd still keeps these settings, and returning to them would overwrite no file."""
        if settings_id is None:
            return False
        try:
            return not self._kvtierctl("rollback", "--to", str(settings_id), "--dry-run")["settings_files"]
        except RolloutError:
            return False

    def _ties(self, engines_with_new_weights: dict) -> list[str]:
        """Names the engines that this host cannot change alone. Their other hosts arrive at the same names."""
        status = self._kvtierctl("status")
        ties = []
        for unit in status["units"]:
            other_nodes = [part["node"] for part in unit.get("other_parts", [])]
            if other_nodes:
                ties.append(f"{unit['id']} on {', '.join(sorted([status['node'], *other_nodes]))}")
        for worker in status["gateway"]["workers"]:
            gets_new_weights = worker["node"] == status["node"] and worker["unit"] in engines_with_new_weights
            if gets_new_weights and worker["role"] in {"prefill", "decode"}:
                ties.append(f"prefill and decode of {worker['model']}")
        return ties

    def _planned_engines(self) -> list[dict]:
        return [unit for unit in self._kvtierctl("plan")["units"] if unit["kind"] == "engine"]

    def _units(self) -> dict[str, dict]:
        return {unit["id"]: unit for unit in self._kvtierctl("status")["units"]}

    def _pids(self, engines: dict) -> dict[str, int | None]:
        units = self._units() if engines else {}
        return {engine: units[engine]["pid"] for engine in engines if engine in units}

    def _restart_and_wait(self, engine: str) -> dict:
        """Restarts an engine, and returns its unit once the start has ended or the operator's time is over."""
        timeout_seconds = self._timeout_seconds()
        limit = [] if timeout_seconds is None else [str(min(timeout_seconds, MAX_RESTART_SECONDS))]
        return self._kvtierctl("restart", engine, "--wait", *limit)

    def _timeout_seconds(self) -> float | None:
        """Returns the --timeout that the operator has given, if any."""
        parser = argparse.ArgumentParser()
        parser.add_argument("--timeout", type=float)
        options, _ = parser.parse_known_args(self._wait_args)
        return options.timeout

    def _kvtierctl(self, *words: str) -> dict:
        """The verb's JSON. Its exit code is ignored, since problems in the status and bad verdicts set it too."""
        argv = [*self._module.params["ctl"], "--settings", str(self._settings), *words, "--json"]
        _, output, errors = self._module.run_command(argv)
        try:
            answer = json.loads(output)
        except ValueError:
            raise RolloutError(f"kvtierctl {words[0]} gave no answer: {errors.strip()}") from None
        if error := answer.get("error"):
            parts = [error.get(key) for key in ("message", "why", "hint")]
            raise RolloutError(f"kvtierctl {words[0]}: {'; '.join(filter(None, parts))}")
        return answer


def _loads(engine: dict, links: list[str] | dict[str, str]) -> bool:
    """Whether a planned engine reads one of the links, or a file below one."""
    words = [*engine.get("kv_keys", {}).get("weights", []), *engine["argv"]]
    paths = [Path(word.rpartition("=")[2]) for word in words]
    return any(Path(link) in {path, *path.parents} for link in links for path in paths)


def _weights_id(engine: dict) -> str:
    return engine.get("kv_keys", {}).get("stated", "")


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            "step": {"required": True, "choices": [name for name in vars(Host) if not name.startswith("_")]},
            "given": {"type": "dict", "default": {}},
            "settings": {"type": "path", "required": True},
            "ctl": {"type": "list", "elements": "str", "required": True},
            "wait_args": {"type": "list", "elements": "str", "required": True},
        }
    )
    try:
        step = getattr(Host(module), module.params["step"])
        module.exit_json(**step(**module.params["given"]))
    except (RolloutError, OSError) as error:
        module.fail_json(msg=str(error))


if __name__ == "__main__":
    main()
