"""Computes a NodePlan from settings and inventory. Pure: no I/O, no clock.

Start at ``planner``. Its input (``inventory``) is collected by ``kvtierd.host``; its output (``model``) is applied by
``kvtierd.node`` and ``kvtierd.units``.
"""
