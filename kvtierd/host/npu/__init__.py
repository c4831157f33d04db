"""Finds the Ascend driver and CANN, and parses what the driver and its tools say about the cards."""
