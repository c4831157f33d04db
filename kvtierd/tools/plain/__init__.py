"""Turns a plan into a directory of start scripts that run without kvtierd (``kvtierctl plan --scripts``)."""
