"""Makes the error of a failed rollback say which settings are in force, whichever step has failed."""

import dataclasses
from typing import Final

from kvtierd.errors import KvtierError

# After these, it is not known or not wanted that the settings are taken back.
_CODES_WITHOUT_NOTICE: Final = frozenset({"rollback.declined", "rollback.superseded"})


@dataclasses.dataclass(slots=True)
class FailureNotice:
    """A context that adds to a ``KvtierError`` what remains, by how far the rollback has come.

    Attributes:
        remains: What is true until the earlier settings are applied; "" leaves errors as they are.
        retry_command: Finishes the rollback.
    """

    remains: str
    retry_command: str = "kvtierctl rollback"
    are_files_restored: bool = False
    is_applied: bool = False

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if (
            not isinstance(error, KvtierError)
            or not self.remains
            or error.stable_code in _CODES_WITHOUT_NOTICE
        ):
            return
        if self.is_applied:
            error.message = (
                f"the earlier settings are applied, but the rollback is not finished: {error.message}"
            )
        elif self.are_files_restored:
            error.message = (
                f"the files are restored, but the rollback is not finished: {error.message}; {self.remains}"
            )
        else:
            error.message = f"{error.message}; {self.remains}"
        # The rollback's own errors have their own advice.
        if not error.stable_code.startswith("rollback."):
            error.hint = "; ".join(filter(None, (error.hint, f"then run {self.retry_command}")))
