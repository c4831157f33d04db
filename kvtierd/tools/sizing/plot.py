"""Plots hit rate against pool size."""

from pathlib import Path
from typing import Final

from kvtierd.base.sanitize import sanitize
from kvtierd.errors import WorkloadError
from kvtierd.quantities import format_size
from kvtierd.tools.optional_imports import import_optional
from kvtierd.tools.sizing.figures import GB
from kvtierd.tools.sizing.hit_rates import KNEE_SHARE, HitRates
from kvtierd.tools.sizing.ssd import SsdCurve

FORMATS: Final = (".png", ".svg")
_LOGARITHMIC_BELOW: Final = 0.05  # a knee this far left of the end could not be seen on a linear scale
_TB: Final = 1000 * GB


def check_plot(path: Path) -> None:
    """Raises, before a long computation, unless the suffix is .png or .svg and directory and matplotlib exist.

    Raises:
        WorkloadError: ``sizing.plot``, ``workload.missing-package``.
    """
    if path.suffix.lower() not in FORMATS:
        raise WorkloadError(
            f"{path}: a plot is written as PNG or SVG",
            hint="name a file that ends in .png or .svg",
            code="sizing.plot",
        )
    if not path.absolute().parent.is_dir():
        raise WorkloadError(
            f"there is no directory {path.absolute().parent} for the plot",
            hint="make it first",
            code="sizing.plot",
        )
    import_optional("matplotlib", "draw plots")


def write_hit_rate_plot(rates: HitRates, path: Path, *, title: str, ssd: SsdCurve | None = None) -> None:
    """Writes a PNG or SVG of hit rate against pool size, with the knee marked. Needs no display.

    Raises:
        WorkloadError: as ``check_plot``, and when the file cannot be written.
    """
    check_plot(path)
    figure_class = import_optional("matplotlib.figure", "draw plots").Figure
    factor = GB
    unit = "GB"
    if rates.all_bytes >= 3 * _TB:
        factor = _TB
        unit = "TB"
    elif rates.all_bytes < GB / 2:
        factor = 1_000_000
        unit = "MB"
    sizes = [point.pool_bytes / factor for point in rates.points]
    shares = [100 * point.hit_rate for point in rates.points]
    knee_at = rates.knee.pool_bytes / factor
    knee_share = 100 * rates.knee.hit_rate
    figure = figure_class(figsize=(8, 4.5), dpi=120, layout="constrained")
    axes = figure.subplots()
    axes.plot(sizes, shares, color="#1f5fa8", linewidth=2, label="DRAM alone" if ssd else "hit rate")
    # The first point of the curve is that without an SSD, and is left out.
    if ssd:
        axes.plot(
            [point.pool_bytes / factor for point in ssd.curve[1:]],
            [100 * point.hit_rate for point in ssd.curve[1:]],
            ".-",
            color="#b86e00",
            linewidth=2,
            label=f"{format_size(ssd.dram_bytes)} of DRAM a host + SSD",
        )
    if rates.error:
        band = 100 * rates.error
        axes.fill_between(
            sizes,
            [max(0, s - band) for s in shares],
            [min(100, s + band) for s in shares],
            color="#1f5fa8",
            alpha=0.15,
            linewidth=0,
            label=f"95 %: within {band:.1f} points (sampled)",
        )
    axes.axhline(
        100 * rates.max_hit_rate,
        color="#777777",
        linewidth=1,
        linestyle="--",
        label=f"endless pool: {rates.max_hit_rate:.1%}",
    )
    axes.plot(
        [knee_at],
        [knee_share],
        "o",
        color="#c0392b",
        markersize=7,
        label=f"knee, {KNEE_SHARE:.0%} of that: {knee_share:.1f} % at {knee_at:,.4g} {unit}",
    )
    axes.axvline(knee_at, color="#c0392b", linewidth=0.8, linestyle=":")
    if knee_at < _LOGARITHMIC_BELOW * sizes[-1]:
        axes.set_xscale("log")
    else:
        axes.set_xlim(left=0)
    # In percent, with 15 % of room above the highest hit rate.
    axes.set_ylim(0, max(5.0, min(100.0, 115 * rates.max_hit_rate)))
    axes.set_xlabel(f"KV cache that the pool holds ({unit})")
    axes.set_ylabel("prompt tokens found (%)")
    axes.set_title(sanitize(title), fontsize=11, parse_math=False)
    axes.grid(visible=True, color="#dddddd", linewidth=0.6)
    axes.legend(loc="lower right", fontsize=9)
    try:
        figure.savefig(path, metadata={"Date": None} if path.suffix.lower() == ".svg" else None)
    except OSError as error:
        raise WorkloadError(
            f"cannot write {path}: {error.strerror}", hint="name another file", code="sizing.plot"
        ) from None
