"""Runs inside an engine, and removes a method from one of its classes, as a later version might."""

import lab_hooks


def install(name):
    """``name`` is ``MODULE.CLASS.METHOD``."""
    module_name, class_name, method = name.rsplit(".", 2)
    lab_hooks.WATCHERS[module_name] = lambda module: delattr(getattr(module, class_name), method)
