"""Changes the release that an emulated driver reports."""

from kvtierd.emulator.build import EmulatedDriver


def set_inner_version(driver: EmulatedDriver, inner_version: str) -> None:
    """Makes the driver report another release to all processes that start from now on. Use a private cache."""
    (driver.home / "driver" / "version.info").write_text(f"Innerversion={inner_version}\n", encoding="ascii")
