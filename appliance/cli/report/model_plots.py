"""Renders the plots of a model's result as SVG files, if matplotlib is installed."""

import functools
import importlib.util

from appliance.cli.report.model_result import ModelResult
from appliance.cli.report.plot_content import find_calibrated_groups, find_curves, has_roc
from appliance.system.installation import install_advice

_CURVES_FILE = "curves.svg"
_ROC_FILE = "roc.svg"
_CALIBRATION_FILE = "calibration.svg"
PLOT_FILES = (_CURVES_FILE, _ROC_FILE, _CALIBRATION_FILE)
_WITHHELD_NOTE = (
    f"no {_CURVES_FILE} or {_ROC_FILE}: they would show the pooled figures, which are withheld to protect a site's "
    "small class"
)


def render_plots(result: ModelResult) -> tuple[dict[str, bytes], list[str]]:
    """Return the content of each plot that the result allows by its file's name, and notes for the operator."""
    notes = [_WITHHELD_NOTE] if result.withholds_total else []
    curves = find_curves(result)
    groups = find_calibrated_groups(result.summary)
    if not curves and not groups and not has_roc(result):
        return {}, notes
    if importlib.util.find_spec("matplotlib") is None:
        return {}, [*notes, f"no SVG files: matplotlib is not installed; {install_advice('matplotlib')}"]

    from appliance.analysis.display.plots import render_figure  # noqa: PLC0415 - needs matplotlib
    from appliance.cli.report import plot_drawing  # noqa: PLC0415 - needs matplotlib

    drawings = {}
    if curves:
        drawings[_CURVES_FILE] = functools.partial(plot_drawing.draw_curves, result=result, curves=curves)
    if has_roc(result):
        drawings[_ROC_FILE] = functools.partial(plot_drawing.draw_roc, result=result)
    if groups:
        drawings[_CALIBRATION_FILE] = functools.partial(plot_drawing.draw_calibration, result=result, groups=groups)

    contents = {}
    for name, draw in drawings.items():
        files, _ = render_figure(draw, [".svg"])
        contents[name] = files[".svg"]
    return contents, notes
