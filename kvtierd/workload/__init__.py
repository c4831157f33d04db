"""The demo and the proof of a handover, which send requests to running nodes."""
